"""A stack with a web service and a database on three managers, and the checks of what it does."""

from __future__ import annotations

import asyncio
import contextlib
import hmac
import json
import re
import threading
from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

from tests.compose.cluster import Cluster
from tests.durability import postgres
from tests.durability.postgres import Client, Server
from tests.support.images import archive_of, image_of, layer_of
from tests.support.load import Load, RequestResult
from tests.support.local_cluster import ROOT, eventually
from tests.support.pythonimage import PYTHON, python_files
from tests.support.s3 import S3Server
from tests.support.servers import DEADLINE_S, DockerMachine

WEB, DB, VOLUME = "shop_web", "shop_db", "shop_data"
PORT = 8080
BAD_VERSION = "bad"
# While a node is lost, a third of the requests time out. `Load` has enough clients for this rate.
REQUESTS_PER_S = 15.0
BACKUP_PERIOD_MINUTES = 3
# The default. It also bounds the stopped containers, because each must belong to a task.
TASK_HISTORY_LIMIT = 5
PSQL = "psql -h /tmp -U postgres -XqAt -v ON_ERROR_STOP=1"
_CONNECT = f"""
import socket
for address in [(b"db", 5432)] + 10 * [(b"web", {PORT})]:
    socket.create_connection(address, timeout=10).close()
"""


class Writer(Client):
    """Ignores the servers into which Skep loads a dump, which have no network."""

    def servers(self, database: str = "") -> list[Server]:
        """Return the running servers that clients could reach."""
        return [server for server in super().servers(database) if _has_network(server.pid)]


def _has_network(pid: int) -> bool:
    with contextlib.suppress(OSError):
        return "eth" in Path(f"/proc/{pid}/net/dev").read_text()
    return False


@dataclass
class Outage:
    """A period in which a fault may make requests to some addresses fail."""

    addresses: Collection[str]
    start: datetime
    end: datetime

    def explains(self, failure: RequestResult) -> bool:
        """Return whether a request was in flight during the outage."""
        failed_at = failure.at + timedelta(seconds=failure.after_s)
        return (
            failure.address in self.addresses and self.start <= failed_at and failure.at <= self.end
        )


class Site:
    """The stack, its clients, and the state that it is expected to be in.

    Checks raise AssertionError if the run cannot continue, and otherwise add to `problems`.
    """

    def __init__(self, cluster: Cluster, writer: Writer, bucket: S3Server, logs: Path) -> None:
        self.nodes = cluster.nodes
        self.witness, *self.victims = cluster.nodes
        """The daemons of the witness are never restarted, so that their leaks accumulate."""
        self.writer = writer
        self.version = 1
        self.replicas = 3
        self.load = Load(_list_addresses(self.nodes), per_s=REQUESTS_PER_S, limit_s=float("inf"))
        self.problems: list[str] = []
        self.backups: set[str] = set()
        """The IDs of all backups of the volume that have been listed."""
        self.manual_backups = 0
        self._project = cluster.project("shop")
        self._bucket = bucket
        self._logs = logs
        self._outages: list[Outage] = []
        self._judged_failures = 0
        self._log_offsets: dict[Path, int] = {}

    def create(self, installation: Path) -> None:
        """Load the images, schedule backups, and deploy the stack."""
        layers = (python_files(), layer_of({"web.py": (ROOT / "examples/web.py").read_bytes()}))
        web = archive_of({PYTHON: image_of(layers, Env=["PATH=/usr/bin:/bin"])})
        for archive in (web, postgres.build_images(installation)):
            for node in self.nodes:
                node.execute("docker", "load", stdin=archive)
        variables = self._bucket.manager.environ.items()
        self._project.write({"s3.env": "".join(f"{name}={value}\n" for name, value in variables)})
        credentials = ("--credentials", "s3.env", "--shared-credentials")
        self.skep("backup", "destination", "set", "bucket", self._bucket.url(), *credentials)
        schedule = f"*/{BACKUP_PERIOD_MINUTES} * * * *"
        self.skep("backup", "policy", "--schedule", schedule, "--destination", "bucket")
        self.deploy()

    @contextlib.contextmanager
    def sending_requests(self) -> Iterator[None]:
        """Send requests from the client machine to every node during the block."""
        stopped = threading.Event()

        async def send() -> None:
            async with self.load:
                await asyncio.to_thread(stopped.wait)

        with ThreadPoolExecutor(1) as pool:
            sender = pool.submit(self._project.machine.call, asyncio.run, send())
            try:
                yield
            finally:
                stopped.set()
                sender.result()

    # Commands

    def log(self, text: str) -> None:
        """Print a line of the transcript, with the time in the format of the daemons' logs."""
        print(f"{datetime.now(UTC):%H:%M:%S} {text}", flush=True)

    def report(self, problem: str) -> None:
        """Record a problem, which fails the test when the run is over."""
        self.log(f"PROBLEM: {problem}")
        self.problems.append(problem)

    def skep(self, *words: str, codes: Collection[int] = (0,)) -> str:
        """Run a command, which must exit with one of `codes`, and return its output."""
        self.log(f"$ skep {' '.join(words)}")
        return self._project.skep(*words, codes=codes)

    def query(self, *words: str) -> list[dict[str, Any]]:
        """Return the rows that a command lists, or an empty list if it fails."""
        result = self._project.run(*words, "--format", "json")
        return [] if result.returncode else list(json.JSONDecoder().raw_decode(result.stdout)[0])

    def deploy(
        self, *options: str, web: dict[str, Any] | None = None, codes: Collection[int] = (0,)
    ) -> None:
        """Deploy the current version. `web` replaces keys of the web service."""
        services = {"web": self._describe_web() | (web or {}), "db": self._describe_database()}
        stack = {"name": "shop", "services": services, "volumes": {"data": {}}}
        self._project.write({"compose.yaml": json.dumps(stack)})
        arguments = ("-c", "compose.yaml", "--resolve-image=never", *options)
        self.skep("stack", "deploy", *arguments, codes=codes)

    def find_leader(self) -> DockerMachine | None:
        """Return the leader, or None during an election."""
        names = [node["name"] for node in self.query("node", "ls") if node["leader"]]
        return next((node for node in self.nodes if node.name in names), None)

    def make_leader(self, node: DockerMachine) -> None:
        """Transfer leadership to a node, unless it is the leader."""
        if self.find_leader() is not node:
            self.skep("cluster", "transfer-leader", node.name)

    def wait_until_down(self, node: DockerMachine) -> None:
        """Wait until the managers have noticed that a node sends no heartbeats."""

        def is_down() -> bool:
            rows = self.query("node", "ls")
            return any((row["name"], row["status"]) == (node.name, "down") for row in rows)

        eventually(is_down, DEADLINE_S, f"{node.name} is down")

    def count_log_entries(self) -> int:
        """Return the size of the longest Raft log."""
        output = self._project.skep("cluster", "status", "--format", "json")
        managers = json.JSONDecoder().raw_decode(output)[0]["managers"]
        return max(int(manager["log_entries"] or 0) for manager in managers)

    def list_backups(self) -> list[dict[str, Any]]:
        """Return the volume's backups, oldest first."""
        rows = sorted(self._project.rows("backup", "ls", VOLUME), key=lambda row: row["taken"])
        self.backups.update(row["id"] for row in rows)
        return rows

    # The machines

    def locate_database(self) -> DockerMachine:
        """Return the node on which the database server runs."""
        (server,) = self.writer.servers()
        return next(node for node in self.nodes if node.has_process(server.pid))

    def list_containers(self, node: DockerMachine, *options: str) -> dict[str, str]:
        """Return the names of the containers that `docker ps` lists, by ID."""
        result = node.run("docker", "ps", "--no-trunc", "--format={{.ID}} {{.Names}}", *options)
        assert result.returncode == 0, result.stdout.decode()
        return dict(line.split() for line in result.stdout.decode().splitlines())

    def read_backup(self, backup: dict[str, Any]) -> set[int]:
        """Return the rows in a backup, which restic reads from the bucket without Skep."""
        key = self._project.skep("backup", "key").split()[0]
        password = hmac.new(key.encode(), backup["repository"].encode(), "sha256").hexdigest()
        variables = self._bucket.manager.environ | {"RESTIC_PASSWORD": password}
        result = self._project.machine.run(
            *("env", *(f"{name}={value}" for name, value in variables.items())),
            *("restic", "--no-lock", "--no-cache", "-r", self._bucket.url(backup["repository"])),
            *("dump", backup["snapshot"], "/"),
        )
        table = re.search(rb"FROM stdin;\n([\d\n]*)\\\.", result.stdout)
        assert table, result.stdout[-2000:]
        return set(map(int, table[1].split()))

    def read_database(self) -> set[int]:
        """Wait for a new commit, and return the rows. All acknowledged commits must be there."""
        before = self.writer.total
        eventually(lambda: self.writer.total > before, DEADLINE_S, "the database accepts a commit")
        expected = self.writer.acknowledged(DB)
        (server,) = self.writer.servers()
        rows = self.writer.read(server)
        assert rows is not None, "the database has stopped responding"
        assert not expected - rows, f"{len(expected - rows)} acknowledged commits were lost"
        assert not self.writer.overlaps, "the database had two servers at once"
        return rows

    # Checks

    def allow_failures(self, nodes: Sequence[DockerMachine], within_s: float) -> Outage:
        """Allow requests to nodes to fail for `within_s`, but not after the next `verify`."""
        now = datetime.now(UTC)
        self._outages.append(Outage(_list_addresses(nodes), now, now + timedelta(seconds=within_s)))
        return self._outages[-1]

    def verify(self) -> None:
        """Wait until the cluster has converged, and check the data, the requests and the logs."""
        self._wait_for_convergence()
        self.read_database()
        for outage in self._outages:
            outage.end = min(outage.end, datetime.now(UTC))
        self._check_responses()
        self._check_overlay()
        self.list_backups()
        self.check_history()

    def check_history(self) -> None:
        """Report the unexpected request failures and log entries since the previous call."""
        failures = self.load.report.failures[self._judged_failures :]
        self._judged_failures += len(failures)
        for address in sorted({failure.address for failure in failures}):
            times = sorted(failure.at for failure in failures if failure.address == address)
            self.log(f"{len(times)} requests to {address} failed, {times[0]:%T} to {times[-1]:%T}")
        unexpected = [f for f in failures if not any(o.explains(f) for o in self._outages)]
        if unexpected:
            examples = "".join(f"\n  {failure}" for failure in unexpected[:10])
            self.report(f"{len(unexpected)} requests failed unexpectedly:{examples}")
        for log in sorted(self._logs.glob("*.log")):
            offset = self._log_offsets.get(log, 0)
            text = log.read_bytes()[offset:]
            self._log_offsets[log] = offset + len(text)
            if match := re.search(rb"(?m)^.*\n?.*(Traceback \(most|Fatal Python error)", text):
                self.report(f"{log} has a traceback: {match[0].decode(errors='replace')}")

    def _wait_for_convergence(self) -> None:
        differences = [""]

        def has_converged() -> bool:
            differences.append(self._find_difference())
            return not differences[-1]

        try:
            eventually(has_converged, DEADLINE_S, "the cluster converges")
        except AssertionError as error:
            state = (self._project.run(*words).stdout for words in (("node", "ls"), ("ps", "-a")))
            raise AssertionError("\n".join((str(error), differences[-1], *state))) from None

    def _find_difference(self) -> str:
        """Compare the expected state with Skep's nodes and tasks, and those with Docker."""
        nodes = self.query("node", "ls")
        states = [(n["status"], n["reachable"], n["outages"], n["path_problems"]) for n in nodes]
        if states != [("ready", True, [], [])] * len(self.nodes):
            return f"the nodes are {states}"
        history = self.query("ps", "--all")
        tasks = [task for task in history if task["desired_state"] in ("ready", "running")]
        services = sorted(task["service"] for task in tasks)
        if services != [DB] + [WEB] * self.replicas or not all(task["ready"] for task in tasks):
            return f"the tasks are {[(task['name'], task['state']) for task in tasks]}"
        slots = Counter((task["service"], task["slot"]) for task in history)
        if max(slots.values()) > TASK_HISTORY_LIMIT + 1 or len(slots) > len(tasks):
            return f"old tasks have not been removed: {slots}"
        for node in self.nodes:
            running = self.list_containers(node)
            if running.keys() != {t["container_id"] for t in tasks if t["node"] == node.name}:
                return f"the containers on {node.name} differ from its tasks: {running}"
            for name in self.list_containers(node, "--all").values():
                if not any(task["id"] in name for task in history):
                    return f"the container {name} on {node.name} has no task"
            for container, name in running.items():
                variables = node.run("docker", "inspect", "--format={{.Config.Env}}", container)
                is_current = re.search(rf"\bVERSION={self.version}\b", variables.stdout.decode())
                if name.startswith(WEB) and not is_current:
                    return f"{name} on {node.name} does not have version {self.version}"
        return ""

    def _check_responses(self) -> None:
        """Check that every replica receives requests."""
        served_by = self.load.report.served_by
        before = served_by.copy()

        def count_replicas() -> int:
            lines = served_by.copy() - before
            return sum(line.endswith(f"version {self.version}") for line in lines)

        eventually(lambda: count_replicas() == self.replicas, DEADLINE_S, "all replicas respond")
        assert not any(line.endswith(BAD_VERSION) for line in before), "a bad release got traffic"

    def _check_overlay(self) -> None:
        """Check that a replica on each node reaches both services by name."""
        for node in self.nodes:
            for container in list(self.list_containers(node, f"--filter=name={WEB}."))[:1]:
                result = node.run("docker", "exec", container, "python3", "-Sc", _CONNECT)
                if result.returncode:
                    self.report(f"a connection from {node.name} failed: {result.stdout.decode()}")

    def _describe_web(self) -> dict[str, Any]:
        return {
            "image": PYTHON,
            "command": ["python3", "-S", "/web.py", f"0.0.0.0:{PORT}"],
            "environment": {"VERSION": str(self.version)},
            "ports": [f"{PORT}:{PORT}"],
            "healthcheck": {
                "x-probe": {"http": str(PORT)},
                "interval": "5s",
                "start_period": "1m",
                "start_interval": "500ms",
            },
            "deploy": {
                "replicas": self.replicas,
                "update_config": {"monitor": "2s"},
                "restart_policy": {"delay": "1s"},
            },
        }

    def _describe_database(self) -> dict[str, Any]:
        return {
            "image": postgres.IMAGE,
            "environment": {"DATABASE": self.writer.prefix + DB, "PGDATA": "/data/pg"},
            "volumes": ["data:/data"],
            "healthcheck": {
                "test": "pg_isready -h /tmp -U postgres",
                "interval": "10s",
                "start_period": "2m",
                "start_interval": "1s",
            },
            "deploy": {"update_config": {"monitor": "1s"}, "restart_policy": {"delay": "1s"}},
            "x-backup": {
                "keep": {"last": 5},
                "dump": "pg_dump -h /tmp -U postgres --clean --if-exists",
                "restore": PSQL,
            },
        }


def _list_addresses(nodes: Sequence[DockerMachine]) -> list[str]:
    return [f"{node.address}:{PORT}" for node in nodes]
