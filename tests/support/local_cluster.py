"""A real local cluster, controlled by the `skep` command as a user would.

Tests inspect it through the Python client in this process, because each command starts a Python
interpreter, whose processor time the cluster needs.
"""

from __future__ import annotations

import contextlib
import http.client
import os
import signal
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, TypeVar
from unittest import mock

from skep.client import ClientError, sync
from skep.discovery.local import core, processes
from skep.discovery.local.home import Home
from skep.listing import fields, nodes, tasks
from skep.localcluster import cluster as local
from tests.support import forked
from tests.support.commands import Commands

T = TypeVar("T")

ROOT = Path(__file__).resolve().parents[2]
EXAMPLE = ROOT / "examples" / "timecheck.yaml"
WEB = "web"
CLOCK = "timecheck"
POLL_S = 0.05
# Long waits poll less often: the interval is this share of the elapsed time.
LATER = 0.1
LONGEST_POLL_S = 1.0
# An election takes about a second, and longer on a busy machine.
CALL_S = 10.0
# The number of log lines of each process in the report of a failed test.
LOG_LINES = 15


class LocalCluster(Commands):
    """One cluster with its own home folder."""

    def __init__(self, home: Path, prefix: tuple[str, ...] = ()) -> None:
        own = {"SKEP_HOME": str(home), "XDG_CACHE_HOME": f"{home}-cache", "NO_COLOR": "1"}
        super().__init__({**os.environ, **own}, prefix)
        self.home = home
        self._clients: dict[tuple[str, ...], sync.Cluster] = {}

    # --------------------------------------------------------------------------- looking

    @property
    def identity(self) -> str:
        """The folder of its admin's identity."""
        return str(self.home / "default/identity")

    @property
    def sdk(self) -> sync.Cluster:
        """A client of its current managers."""
        of, plan = self._plan()
        addresses = plan.control_addresses()
        if addresses not in self._clients:
            self._clients[addresses] = sync.connect(
                addresses, identity=str(of.identity), deadline_s=CALL_S
            )
        return self._clients[addresses]

    def nodes(self) -> list[dict[str, Any]]:
        """The rows of `skep node ls`."""
        managers = self.sdk.managers.snapshot()
        found = self.sdk.nodes.list()
        return fields.rows(found, nodes.fields(managers))

    def tasks(self, service: str = WEB) -> list[dict[str, Any]]:
        """The rows of `skep service ps`, including ended tasks, without columns that come from
        specs."""
        found = tasks.sort_tasks(self.sdk.tasks.list(service=service, all=True))
        return fields.rows(found, tasks.fields(found, self.sdk.nodes.list()))

    def running(self, service: str = WEB) -> list[dict[str, Any]]:
        """The running, wanted tasks."""
        return [
            task
            for task in self.tasks(service)
            if task["state"] == "running" and task["desired_state"] == "running"
        ]

    def is_led(self) -> bool:
        """Whether a leader answers."""
        try:
            return bool(self.sdk.info().leader_id)
        except ClientError:
            return False

    def leader(self) -> str:
        """The name of the leading manager; "" during an election."""
        return next((str(node["name"]) for node in self.nodes() if node["leader"]), "")

    def workers(self) -> list[dict[str, Any]]:
        """The rows of the workers."""
        return [node for node in self.nodes() if node["role"] == "worker"]

    def processes(self) -> list[dict[str, Any]]:
        """Its own processes, as `skep local ls` lists them. Stopped ones have no pid."""
        of, plan = self._plan()
        return [
            {
                "name": process.name,
                "kind": process.kind.name.lower(),
                "pid": found.pid if found else None,
                "address": core.address_of(plan, process),
                "metrics": core.metrics_address(plan, process),
                "log": str(of.log_path(process)),
            }
            for process, found in processes.states(of, plan)
        ]

    def pid_of(self, name: str) -> int:
        """The pid of one of the cluster's own processes."""
        row = next(row for row in self.processes() if row["name"] == name)
        return int(row["pid"])

    def _plan(self) -> tuple[Home, core.LocalCluster]:
        """Its folder, and the files of its nodes there."""
        of = Home("default")
        of.directory = self.home / of.name
        of.logs, of.identity = of.directory / "logs", of.directory / "identity"
        return of, of.require()

    def story(self) -> str:
        """Its processes and nodes, and the last log lines of each process, for a failed test.
        Stopped processes come first."""
        parts = [self.run("local", "ls").stdout, self.run("node", "ls").stdout]
        running = {row["name"] for row in self.processes() if row["pid"]}
        logs = sorted(self.home.glob("*/logs/*.log"), key=lambda log: (log.stem in running, log))
        for log in logs:
            lines = log.read_text(errors="replace").splitlines()[-LOG_LINES:]
            parts.append("\n".join((f"{log.stem}:", *lines, "")))
        return "\n".join(parts)

    # -------------------------------------------------------------------------- breaking

    def kill(self, *names: str) -> None:
        """SIGKILL processes, or all of a node's own processes."""
        of, plan = self._plan()
        wanted = processes.choose(plan, [*names])
        found = [state.running for state in processes.states(of, plan) if state.process in wanted]
        assert any(found), f"{names} don't run"
        local.kill(each for each in found if each)

    def start(self, *names: str) -> None:
        """Restart processes, or all of a node's. This avoids a command, because an agent that is
        away for 6 s loses its tasks."""
        if self._prefix:
            self.skep("local", "start", *names)
            return
        of, plan = self._plan()
        with mock.patch.dict(os.environ, self.environ, clear=True), forked.forking():
            local.start(of, plan, processes.choose(plan, [*names]), print)

    def down(self) -> None:
        """Run `skep down`. An error is only printed."""
        for client in self._clients.values():
            client.close()
        self._clients.clear()
        if (done := self.run("down", within_s=120.0)).returncode:
            print(f"skep down has ended with {done.returncode}: {done.stderr}", file=sys.stderr)


@contextmanager
def local_cluster(
    home: Path, *flags: str, stack: Path | None = EXAMPLE, prefix: tuple[str, ...] = ()
) -> Iterator[LocalCluster]:
    """A cluster that runs during the block. `prefix` is put before command lines, for instance
    to drop privileges."""
    cluster = LocalCluster(home, prefix)
    try:
        cluster.skep("up", *(() if stack is None else (str(stack),)), *flags, within_s=120.0)
        yield cluster
    finally:
        cluster.down()


def eventually(look: Callable[[], T], within_s: float, what: str = "") -> T:
    """Poll until `look` returns a true value, and return it; fails after `within_s`."""
    first = time.monotonic()
    while True:
        begun = time.monotonic()
        found = look()
        if found:
            return found
        now = time.monotonic()
        if now > first + within_s:
            raise AssertionError(f"not within {within_s} s: {what or look}")
        # Polling takes processor time, here and in the cluster, that the awaited event may need.
        pause_s = max(POLL_S, 2 * (now - begun), LATER * (now - first))
        time.sleep(min(pause_s, LONGEST_POLL_S))


def contents(folder: Path) -> dict[Path, bytes]:
    """All files below a folder. They are read again if one has gone meanwhile: programs write to
    another file first, and rename it."""
    while True:
        with contextlib.suppress(FileNotFoundError):
            return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def get(address: str, port: int = 8080, timeout_s: float = 5.0, path: str = "/") -> tuple[int, str]:
    """One GET over a new connection: status and body."""
    connection = http.client.HTTPConnection(address, port, timeout=timeout_s)
    try:
        connection.request("GET", path)
        answer = connection.getresponse()
        return answer.status, answer.read().decode()
    finally:
        connection.close()


def is_alive(pid: int) -> bool:
    """Whether a process exists and isn't a zombie."""
    try:
        state = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
    except (FileNotFoundError, ProcessLookupError):
        return False
    return state not in ("Z", "X")


def kill_pid(pid: int) -> None:
    """SIGKILL."""
    os.kill(pid, signal.SIGKILL)
