"""Compares the resident processes in docs/contributing/process-privileges.md with a node."""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import NamedTuple

from tests.support.privileges import CAPABILITIES, Privileges, read_privileges

PAGE = Path(__file__).resolve().parents[2] / "docs/contributing/process-privileges.md"
HEADER = "| Process | Command contains | User | Capabilities | `no_new_privs` | Runs |"
# A server for the router and the probes. It responds only while it can resolve its own name.
SERVER = """\
import http.server, socket
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        socket.gethostbyname("site_app")
        self.send_response(204)
        self.end_headers()
http.server.ThreadingHTTPServer(("", 8000), Handler).serve_forever()
"""
SERVER_COMMAND = ("/usr/bin/python3", "/srv/server.py")
HOST = "site.example.org"
# A service that needs each kind of helper process.
_APP = {
    "command": SERVER_COMMAND,
    "healthcheck": {"x-probe": {"http": "8000"}, "interval": "1s"},
    "x-http": {"host": HOST, "port": 8000},
    "ports": [{"target": 8000, "published": 8000, "x-proxy-protocol": "v2"}],
    "x-on-disconnect": "stop-after 10m",
}
STACK = {"name": "site", "x-engine": "process", "services": {"app": _APP}}


class Row(NamedTuple):
    """A documented process. Each field is the text of its cell."""

    name: str
    command: str
    user: str
    capabilities: str
    no_new_privs: str
    runs: str

    def to_privileges(self, users: dict[str, int], available: frozenset[str]) -> Privileges:
        """Return the documented privileges, on a machine with these users and capabilities."""
        user = self.user.strip("`")
        names = frozenset(re.findall(r"`(\w+)`", self.capabilities))
        assert names <= set(CAPABILITIES), self
        assert names or self.capabilities == "None", self
        if self.capabilities.startswith("All except"):
            names = available - names
        privileges = Privileges.confined(int(user) if user.isdecimal() else users[user], *names)
        return privileges._replace(has_no_new_privs={"Yes": True, "No": False}[self.no_new_privs])


class Process(NamedTuple):
    """A process on the node."""

    command: str
    privileges: Privileges


def read_table() -> list[Row]:
    """Return the rows of the table."""
    lines = PAGE.read_text().partition(HEADER)[2].partition("\n\n")[0].splitlines()[2:]
    assert lines, f"{PAGE} has no table with the header {HEADER}"
    rows = [Row(*(cell.strip() for cell in line.strip("|").split("|"))) for line in lines]
    shared = {f"Same as {row.name}": row.capabilities for row in rows}
    return [
        row._replace(capabilities=shared.get(row.capabilities, row.capabilities)) for row in rows
    ]


def list_processes(init_pid: int) -> Iterator[Process]:
    """Yield the processes of the machine with this init process, except the operating system's.

    Skep's processes are in the cgroups of its units, or in cgroups that it creates for tasks.
    """
    root = os.stat(f"/proc/{init_pid}/root/etc/skep")
    for pid in filter(str.isdecimal, os.listdir("/proc")):
        with contextlib.suppress(OSError):  # It has exited, or belongs to another machine.
            if not os.path.samestat(os.stat(f"/proc/{pid}/root/etc/skep"), root):
                continue
            cgroups = Path(f"/proc/{pid}/cgroup").read_text()
            unit = re.search(r"(?m)^0::.*/([^/]+)\.(?:service|scope)$", cgroups)
            command = Path(f"/proc/{pid}/cmdline").read_text().replace("\0", " ").strip()
            if command and (unit is None or unit[1].startswith("skep")):
                yield Process(command, read_privileges(int(pid)))


def find_differences(init_pid: int, tasks: Collection[str], absent: Collection[str]) -> list[str]:
    """Return every difference between the table and a machine.

    Args:
        init_pid: The machine's init process.
        tasks: The command lines of the tasks on the machine, which are not Skep's processes.
        absent: The names of the rows that cannot run on this machine.
    """
    passwd = Path(f"/proc/{init_pid}/root/etc/passwd").read_text().splitlines()
    entries = [line.split(":") for line in passwd]
    users, groups = ({entry[0]: int(entry[index]) for entry in entries} for index in (2, 3))
    available = read_privileges(init_pid).bounding
    rows, seen, differences = read_table(), set(absent), []
    for command, privileges in list_processes(init_pid):
        if command in tasks:
            continue
        row = next((row for row in rows if _matches(row, command)), None)
        if row is None:
            differences.append(f"not documented: {command}")
            continue
        seen.add(row.name)
        expected = row.to_privileges(users, available)
        if (group := groups.get(row.user.strip("`"))) is not None:
            expected = expected._replace(gids=frozenset((group,)))
        if privileges != expected:
            differences.append(f"{row.name}: documented as {expected}, but has {privileges}")
    return differences + [f"not running: {row.name}" for row in rows if row.name not in seen]


def _matches(row: Row, command: str) -> bool:
    return any(text in command for text in re.findall(r"`([^`]+)`", row.command))
