"""A manager, two workers, and a stack with one PostgreSQL database on each kind of storage."""

from __future__ import annotations

import json
import re
import sys
import time
from collections.abc import Collection, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tests.durability.postgres import IMAGE, IMAGE_VOLUME, IMAGE_WITH_VOLUME, Client
from tests.support.local_cluster import eventually
from tests.support.s3 import S3Server
from tests.support.servers import DEADLINE_S, DockerMachine

STACK = "shop"
HOST_PATH = "/srv/pg"
FAILED, USAGE, TIMED_OUT, REFUSED, ROLLED_BACK = 1, 2, 3, 5, 6


@dataclass(frozen=True)
class Database:
    """A database and its storage. `mount` is its entry under `volumes`, if it has one."""

    name: str
    mount: str = ""
    is_shared: bool = False

    @property
    def target(self) -> str:
        """The path of its storage in the container."""
        return self.mount.rpartition(":")[2] or IMAGE_VOLUME


# SHARED has the default fencing of five minutes, so it waits for a lost node. FENCED fails over.
SHARED = Database("shared", "shared:/data", is_shared=True)
FENCED = Database("fenced", "fenced:/data", is_shared=True)
BIND = Database("bind", f"{HOST_PATH}:/data")
LOCAL = Database("local", "local:/data")
DATABASES = (LOCAL, SHARED, FENCED, Database("anonymous", "/data"), Database("image"), BIND)
PINNED = tuple(database for database in DATABASES if not database.is_shared)
# Compose leaves these for Skep to adopt. Anonymous volumes do not survive `docker-compose down`.
ADOPTED = (LOCAL, BIND)


class DataLossError(AssertionError):
    """A database lost acknowledged commits, or had two servers at once."""


class Cluster:
    """An operator's view of the cluster: machines, a stack file, and the `skep` CLI.

    Command output is printed. Services are named after their database and `generation`, which a
    rename increments.
    """

    def __init__(
        self,
        machines: Sequence[DockerMachine],
        client: Client,
        images: bytes,
        directory: Path,
        bucket: S3Server,
    ) -> None:
        self.manager, *self.workers = machines
        self.client = client
        self.images = images
        self.directory = directory
        self.bucket = bucket
        self.credentials = directory / "bucket.env"
        self.generation = 1
        self.version = 1
        self._started_s = time.monotonic()

    def create(self) -> None:
        """Install the machines, form the cluster, and take the stack over from Compose."""
        with ThreadPoolExecutor() as pool:
            machines = (self.manager, *self.workers)
            list(pool.map(lambda machine: machine.install(self.images), machines))
        self.init()
        self.skep("node", "update", "--availability", "drain", self.manager.name)
        self.join(*self.workers)
        self.credentials.write_text(
            "".join(f"{name}={value}\n" for name, value in self.bucket.manager.environ.items())
        )
        credentials = ("--credentials", str(self.credentials), "--shared-credentials")
        self.skep("backup", "destination", "set", "bucket", self.bucket.url(), *credentials)
        self.skep("backup", "policy", "--schedule", "0 3 29 2 *", "--destination", "bucket")
        self._take_over(self.workers[-1])
        self.verify()

    def _take_over(self, machine: DockerMachine) -> None:
        """Run the databases with Compose until they have commits, and then deploy the stack."""
        file = self.directory / "docker-compose.yml"
        keys = ("image", "environment", "volumes")
        services = {
            f"{database.name}{self.generation}": {
                key: self._describe(database)[key] for key in keys
            }
            for database in ADOPTED
        }
        file.write_text(json.dumps({"services": services, "volumes": {"local": {}}}))
        compose = ("docker-compose", "--project-name", STACK, "--file", str(file))
        self.shell(machine, *compose, "up", "--detach")
        self.check(ADOPTED)
        self.deploy(codes=[REFUSED])
        self.shell(machine, *compose, "down")
        self.deploy()

    def shell(self, machine: DockerMachine, *command: str) -> str:
        """Run a command other than `skep`, which must succeed, and return its output."""
        result = machine.run(*command)
        self.log(f"{machine.name}$ {' '.join(command)}\n{result.stdout.decode()}")
        assert result.returncode == 0, f"{' '.join(command)}: {result.stdout.decode()}"
        return result.stdout.decode()

    def init(self, *options: str) -> None:
        """Create a cluster on the manager."""
        self.skep("init", "--advertise-addr", self.manager.address, *options)
        self.manager.start_skep()
        self.wait_for_node(self.manager, "ready")

    def join(self, *workers: DockerMachine) -> None:
        """Join workers to the cluster."""
        token = self._run(self.manager, "join-token", "worker", "--quiet")[1].strip()
        for worker in workers:
            address = ("--advertise-addr", worker.address)
            self.skep("join", *address, token, self.manager.address, on=worker)
            worker.start_skep()
        for worker in workers:
            self.wait_for_node(worker, "ready")

    def skep(
        self, *words: str, on: DockerMachine | None = None, codes: Collection[int] = (0,)
    ) -> str:
        """Run a command, which must exit with one of `codes`, and return its output."""
        machine = on or self.manager
        code, output = self._run(machine, *words)
        self.log(f"{machine.name}$ skep {' '.join(words)}\n{output}[exit code {code}]")
        assert code in codes, f"skep {' '.join(words)}: exit code {code}\n{output}"
        return output

    def query(self, *words: str) -> list[dict[str, Any]]:
        """Return the rows that a command lists, or an empty list if it fails."""
        code, output = self._run(self.manager, *words, "--format", "json")
        rows: list[dict[str, Any]] = [] if code else json.JSONDecoder().raw_decode(output)[0]
        return rows

    def log(self, text: str) -> None:
        """Print a line of the transcript."""
        print(f"[{time.monotonic() - self._started_s:6.1f} s] {text}", flush=True)

    def deploy(
        self,
        *options: str,
        avoiding: Mapping[Database, DockerMachine] | None = None,
        broken: bool = False,
        extra: Mapping[Database, Mapping[str, Any]] | None = None,
        codes: Collection[int] = (0,),
    ) -> str:
        """Deploy the stack.

        Args:
            avoiding: The machine that a placement constraint excludes, for each database.
            broken: Make the stateless service that depends on the databases fail.
            extra: Additional keys for the services of databases.
            codes: Acceptable exit codes.
        """
        services = {
            f"{database.name}{self.generation}": self._describe(database, avoiding)
            | dict((extra or {}).get(database, {}))
            for database in DATABASES
        }
        services["web"] = {
            "image": IMAGE,
            "command": ["false"] if broken else ["sleep", "infinity"],
            "stop_signal": "SIGKILL",
            "depends_on": list(services),
            "deploy": {"update_config": {"monitor": "1s"}},
        }
        volumes = {"local": {}, "shared": {"driver": "shared"}, "fenced": {"driver": "shared"}}
        file = self.directory / "compose.yaml"
        file.write_text(json.dumps({"name": STACK, "services": services, "volumes": volumes}))
        return self.skep(
            "stack", "deploy", "-c", str(file), "--resolve-image=never", *options, codes=codes
        )

    def service(self, database: Database) -> str:
        """Return the name of a database's service."""
        return f"{STACK}_{database.name}{self.generation}"

    def scale(self, databases: Sequence[Database], replicas: int, *options: str) -> None:
        """Scale the services of databases."""
        self.skep("scale", *options, *(f"{self.service(name)}={replicas}" for name in databases))

    def find_volume(self, database: Database) -> str:
        """Return the name by which `skep volume ls` lists a database's storage."""
        if ":" in database.mount:
            return HOST_PATH if database is BIND else f"{STACK}_{database.name}"
        (name,) = (
            volume["name"]
            for volume in self.query("volume", "ls")
            if any(place["service"] == self.service(database) for place in volume["locations"])
        )
        return str(name)

    def expect_waiting(self, databases: Sequence[Database]) -> None:
        """Wait until each database's task reports that it needs a recovery. None may start."""

        def are_waiting() -> bool:
            for database in databases:
                if self.client.servers(database.name):
                    raise DataLossError(f"{database.name} started before its data was restored")
            tasks = [str(task) for task in self.query("ps")]
            return all(
                any(
                    self.service(database) in task
                    and re.search(" recover |--accept-new-storage", task)
                    for task in tasks
                )
                for database in databases
            )

        eventually(are_waiting, DEADLINE_S, "the databases wait for a recovery")
        self.skep("ps", "--no-trunc")
        self.skep("volume", "ls")

    def locate(self, database: Database) -> DockerMachine:
        """Return the machine on which a database's server runs."""
        (server,) = self.client.servers(database.name)
        return next(worker for worker in self.workers if worker.has_process(server.pid))

    def wait_for_node(self, machine: DockerMachine, status: str) -> None:
        """Wait until `skep node ls` shows a status for a machine."""

        def has_status() -> bool:
            nodes = self.query("node", "ls")
            return any((node["name"], node["status"]) == (machine.name, status) for node in nodes)

        eventually(has_status, DEADLINE_S, f"{machine.name} is {status}")

    def verify(self, databases: Sequence[Database] = DATABASES) -> None:
        """Wait until the databases accept commits and their services have converged.

        Raises:
            DataLossError: An acknowledged commit is missing, or two servers have overlapped.
        """
        self.skep("service", "wait", "--quiet", *map(self.service, databases))
        self.check(databases)

    def check(self, databases: Sequence[Database] = DATABASES) -> None:
        """Like `verify`, but without asking Skep."""
        problems = [problem for database in databases if (problem := self._check(database))]
        problems += [f"{name} had two servers at once" for name in sorted(self.client.overlaps)]
        if problems:
            raise DataLossError("; ".join(problems))

    def _check(self, database: Database) -> str:
        before = self.client.acknowledged(database.name)

        def find_missing() -> list[set[int]]:
            expected = self.client.acknowledged(database.name)
            servers = self.client.servers(database.name) if expected != before else []
            results = (self.client.read(server) for server in servers)
            return [expected - rows for rows in results if rows is not None]

        missing = max(eventually(find_missing, DEADLINE_S, f"{database.name} commits"), key=len)
        return f"{database.name} lost {len(missing)} acknowledged commits" if missing else ""

    def _describe(
        self, database: Database, avoiding: Mapping[Database, DockerMachine] | None = None
    ) -> dict[str, Any]:
        service: dict[str, Any] = {
            "image": IMAGE if database.mount else IMAGE_WITH_VOLUME,
            "environment": {
                "DATABASE": self.client.prefix + database.name,
                "PGDATA": f"{database.target}/pg",
                "VERSION": str(self.version),
            },
            "volumes": [database.mount] if database.mount else [],
            "healthcheck": {
                "test": "pg_isready -h /tmp -U postgres",
                "interval": "10s",
                "start_period": "2m",
                "start_interval": "2s",
            },
            "deploy": {"update_config": {"monitor": "1s"}, "restart_policy": {"delay": "1s"}},
        }
        if database is SHARED:
            service["deploy"]["update_config"]["order"] = "stop-first"
        if database is FENCED:
            service["x-on-disconnect"] = "stop-after 20s"
        if avoiding and database in avoiding:
            constraint = f"node.hostname != {avoiding[database].name}"
            service["deploy"]["placement"] = {"constraints": [constraint]}
        return service

    def _run(self, machine: DockerMachine, *words: str) -> tuple[int, str]:
        result = machine.run(sys.executable, "-P", "-m", "skep.cli.main", *words)
        return result.returncode, result.stdout.decode()
