"""A real local cluster, driven with the `skep` command as a user would.

Tests inspect it through the Python client in this process, because each command starts a Python
interpreter and takes CPU time away from the cluster.
"""

from __future__ import annotations

import contextlib
import http.client
import os
import signal
import subprocess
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
from tests.support.suspended import suspend

T = TypeVar("T")

ROOT = Path(__file__).resolve().parents[2]
EXAMPLE = ROOT / "examples" / "timecheck.yaml"
WEB = "web"
CLOCK = "timecheck"
POLL_S = 0.05
# Long waits poll less often: the interval is this fraction of the elapsed time.
POLL_FRACTION = 0.1
MAX_POLL_S = 1.0
# An election takes about a second, and longer on a busy machine.
CALL_S = 10.0
# The number of log lines per process in the report of a failed test.
LOG_LINES = 15


class LocalCluster(Commands):
    """A local cluster with a private home directory."""

    def __init__(self, home: Path, prefix: tuple[str, ...] = ()) -> None:
        overrides = {
            "SKEP_HOME": str(home),
            "SKEP_CONFIG": f"{home}-config/config.json",
            "XDG_CACHE_HOME": f"{home}-cache",
            "NO_COLOR": "1",
        }
        # The developer's own settings would send the test's commands to a real cluster.
        selectors = ("SKEP_ADDRESS", "SKEP_CONTEXT", "SKEP_IDENTITY")
        inherited = {name: value for name, value in os.environ.items() if name not in selectors}
        super().__init__({**inherited, **overrides}, prefix)
        self.home = home
        self._clients: dict[tuple[str, ...], sync.Cluster] = {}

    # Inspecting the cluster

    @property
    def identity(self) -> str:
        """The directory of the admin identity."""
        return str(self.home / "default/identity")

    @property
    def sdk(self) -> sync.Cluster:
        """A client for the cluster's current managers."""
        home, plan = self._plan()
        addresses = plan.control_addresses()
        if addresses not in self._clients:
            self._clients[addresses] = sync.connect(
                addresses, identity=str(home.identity), deadline_s=CALL_S
            )
        return self._clients[addresses]

    def nodes(self) -> list[dict[str, Any]]:
        """Return the rows of `skep node ls`."""
        managers = self.sdk.managers.snapshot()
        node_list = self.sdk.nodes.list()
        return fields.rows(node_list, nodes.fields(managers))

    def tasks(self, service: str = WEB) -> list[dict[str, Any]]:
        """Return the rows of `skep service ps`, including terminated tasks.

        Columns that come from the service spec are omitted.
        """
        task_list = tasks.sort_tasks(self.sdk.tasks.list(service=service, all=True))
        return fields.rows(task_list, tasks.fields(task_list, self.sdk.nodes.list()))

    def running(self, service: str = WEB) -> list[dict[str, Any]]:
        """Return the tasks whose actual and desired states are both running."""
        return [
            task
            for task in self.tasks(service)
            if task["state"] == "running" and task["desired_state"] == "running"
        ]

    def has_leader(self) -> bool:
        """Return whether the cluster responds and has a leader."""
        try:
            return bool(self.sdk.info().leader_id)
        except ClientError:
            return False

    def leader(self) -> str:
        """Return the name of the leader, or "" during an election."""
        return next((str(node["name"]) for node in self.nodes() if node["leader"]), "")

    def workers(self) -> list[dict[str, Any]]:
        """Return the rows of `skep node ls` for workers."""
        return [node for node in self.nodes() if node["role"] == "worker"]

    def processes(self) -> list[dict[str, Any]]:
        """Return the cluster's processes as `skep local ls` lists them. Stopped ones have no
        PID.
        """
        home, plan = self._plan()
        return [
            {
                "name": process.name,
                "kind": process.kind.name.lower(),
                "pid": running.pid if running else None,
                "address": core.address_of(plan, process),
                "metrics": core.metrics_address(plan, process),
                "log": str(home.log_path(process)),
            }
            for process, running in processes.states(home, plan)
        ]

    def pid_of(self, name: str) -> int:
        """Return the PID of one of the cluster's processes."""
        row = next(row for row in self.processes() if row["name"] == name)
        return int(row["pid"])

    def _plan(self) -> tuple[Home, core.LocalCluster]:
        """Return the cluster's home directory and the node layout stored there."""
        home = Home("default")
        home.directory = self.home / home.name
        home.logs, home.identity = home.directory / "logs", home.directory / "identity"
        return home, home.require()

    def diagnostics(self) -> str:
        """Return a report for a failed test: processes, nodes, and the end of each log.

        The logs of stopped processes come first.
        """
        parts = [self.run("local", "ls").stdout, self.run("node", "ls").stdout]
        running = {row["name"] for row in self.processes() if row["pid"]}
        logs = sorted(self.home.glob("*/logs/*.log"), key=lambda log: (log.stem in running, log))
        for log in logs:
            lines = log.read_text(errors="replace").splitlines()[-LOG_LINES:]
            parts.append("\n".join((f"{log.stem}:", *lines, "")))
        return "\n".join(parts)

    # Injecting faults

    def kill(self, *names: str) -> None:
        """Send SIGKILL to the named processes. A node name selects all of the node's daemons."""
        home, plan = self._plan()
        selected = processes.choose(plan, [*names])
        running = [
            state.running for state in processes.states(home, plan) if state.process in selected
        ]
        assert any(running), f"{names} not running"
        local.kill(process for process in running if process)

    def start(self, *names: str) -> None:
        """Restart the named processes. A node name selects all of the node's daemons.

        This avoids the slower CLI where possible, because an agent that is down for 6 s loses its
        tasks.
        """
        if self._prefix:
            self.skep("local", "start", *names)
            return
        home, plan = self._plan()
        with mock.patch.dict(os.environ, self.environ, clear=True), forked.forking():
            local.start(home, plan, processes.choose(plan, [*names]), print)

    def down(self) -> None:
        """Run `skep local down`. Errors are printed, not raised."""
        for client in self._clients.values():
            client.close()
        self._clients.clear()
        if (result := self.run("local", "down", within_s=120.0)).returncode:
            print(
                f"skep local down exited with code {result.returncode}: {result.stderr}",
                file=sys.stderr,
            )


@contextmanager
def local_cluster(
    home: Path, *flags: str, stack: Path | None = EXAMPLE, prefix: tuple[str, ...] = ()
) -> Iterator[LocalCluster]:
    """Run a local cluster for the duration of the context.

    `prefix` is prepended to each command line, for example to drop privileges.
    """
    cluster = LocalCluster(home, prefix)
    try:
        cluster.skep(
            "local", "up", *(() if stack is None else (str(stack),)), *flags, within_s=120.0
        )
        yield cluster
    finally:
        cluster.down()


def eventually(condition: Callable[[], T], within_s: float, what: str = "") -> T:
    """Poll until `condition` returns a truthy value, and return it. Fail after `within_s`."""
    started = time.monotonic()
    while True:
        poll_started = time.monotonic()
        result = condition()
        if result:
            return result
        now = time.monotonic()
        if now > started + within_s:
            raise AssertionError(f"timed out after {within_s} s waiting for: {what or condition}")
        # Polling uses CPU, both here and in the cluster, which can delay the awaited event.
        pause_s = max(POLL_S, 2 * (now - poll_started), POLL_FRACTION * (now - started))
        time.sleep(min(pause_s, MAX_POLL_S))


def contents(directory: Path) -> dict[Path, bytes]:
    """Return the contents of all files under a directory.

    Starts over if a file disappears, which happens when a process renames a temporary file.
    """
    while True:
        with contextlib.suppress(FileNotFoundError):
            return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


def get(address: str, port: int = 8080, timeout_s: float = 5.0, path: str = "/") -> tuple[int, str]:
    """Send a GET request over a new connection and return the status and body."""
    connection = http.client.HTTPConnection(address, port, timeout=timeout_s)
    try:
        connection.request("GET", path)
        response = connection.getresponse()
        return response.status, response.read().decode()
    finally:
        connection.close()


def is_alive(pid: int) -> bool:
    """Return whether a process exists and is not a zombie."""
    try:
        state = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
    except (FileNotFoundError, ProcessLookupError):
        return False
    return state not in ("Z", "X")


def kill_pid(pid: int) -> None:
    """Send SIGKILL to a process."""
    os.kill(pid, signal.SIGKILL)


@contextmanager
def suspended_agent(cluster: LocalCluster, node: str) -> Iterator[None]:
    """Suspend a node's agent, and enter the context once the managers have marked the node as
    down.
    """
    agent = cluster.pid_of(f"{node}.agent")
    suspend(agent)
    try:
        eventually(lambda: node_status(cluster, node) == "down", 60.0, f"{node} is down")
        yield
    finally:
        os.kill(agent, signal.SIGCONT)


def node_status(cluster: LocalCluster, node: str) -> str:
    return str(next(row["status"] for row in cluster.nodes() if row["name"] == node))


def start_command(cluster: LocalCluster, *words: str, **streams: Any) -> subprocess.Popen[bytes]:
    pipes: dict[str, Any] = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    command = [sys.executable, "-m", "skep.cli.main", *words]
    return subprocess.Popen(command, env=cluster.environ, cwd=ROOT, **pipes | streams)
