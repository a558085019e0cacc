"""Three managers that run a site, SQLite and PostgreSQL behind a floating address, and lose nodes.

After the deployment, the drill only cuts and restores power and links. It runs no command that
changes the cluster.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import re
import shutil
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tests.compose.cluster import Cluster, Project
from tests.drill.images import EXAMPLES, build_base_image
from tests.drill.visitors import FLOATING_IP, Visitor
from tests.recipes import deployment, postgres
from tests.recipes.writer import PASSWORD
from tests.support import dockerd, storing
from tests.support.images import archive_of
from tests.support.local_cluster import eventually
from tests.support.servers import DockerMachine, VolatileMachine, create_machines
from tests.support.traefik import install_traefik

# Ten times the target for the single writer.
DEADLINE_S = 450.0
SITE, NOTES = "shop.example.org", "notes.example.org"
# The roles of a node.
LEADER, ADDRESS, WRITER, PRIMARY = "leader", "floating address", "SQLite", "PostgreSQL primary"
# The settings for a single writer in docs/guides/dns.md.
WRITER_SETTINGS = {"x-on-disconnect": "stop-after 15s", "stop_grace_period": "2s"}
APPLICATION = Path(__file__).with_name("application.py")
# The stand-in for this image has Python, with SQLite and psycopg2.
IMAGE = "postgres:17"
_TASK = {
    "image": IMAGE,
    "entrypoint": ["python3", "/application.py"],
    "configs": ["application.py"],
}
_STACK = {
    "services": {
        "web": {
            **_TASK,
            "x-http": {"host": SITE, "port": 80},
            "environment": {"PGPASSWORD": PASSWORD},
            "networks": ["postgres_default"],
            "tmpfs": ["/var/lib/postgresql/data"],
            "deploy": {"replicas": 3},
        },
        "notes": {
            **_TASK,
            **WRITER_SETTINGS,
            "x-http": {"host": NOTES, "port": 80},
            "volumes": ["data:/data"],
            "tmpfs": ["/var/lib/postgresql/data"],
        },
    },
    "configs": {"application.py": {"file": "application.py"}},
    "networks": {"postgres_default": {"external": True}},
    "volumes": {"data": {"driver": "shared"}},
}
_CHECK_STORAGE = """
from skep.client import sync
with sync.connect() as cluster:
    view = cluster.volumes.shared()
assert len(view.pool.bricks) == 3 and view.pool.applied == view.pool.serial and not view.problems
"""

Fault = Callable[[DockerMachine, Sequence[DockerMachine]], contextlib.AbstractContextManager[None]]
"""Keeps a node away from its peers during a block."""


@contextlib.contextmanager
def cut_power(node: DockerMachine, _peers: Sequence[DockerMachine]) -> Iterator[None]:
    """Cut a node's power, and boot it after the block. Checks that an unsynced write is lost."""
    synced, unsynced = (node.path(f"/var/lib/{name}-{time.time_ns()}") for name in "su")
    with synced.open("wb", buffering=0) as file:
        file.write(b"data")
        os.fsync(file.fileno())
    unsynced.write_bytes(b"data")
    node.power_off()
    yield
    node.boot()
    assert node.path(f"/var/lib/{synced.name}").read_bytes() == b"data"
    survivor = node.path(f"/var/lib/{unsynced.name}")
    assert not (survivor.exists() and survivor.read_bytes()), "an unsynced write survived"


def isolate(
    node: DockerMachine, peers: Sequence[DockerMachine]
) -> contextlib.AbstractContextManager[None]:
    """Cut a node off from its peers. Clients still reach it, and it keeps running."""
    return node.isolate(peers)


@dataclass(frozen=True)
class Outcome:
    """The roles that a lost node had, and for how long each visitor's requests failed."""

    roles: frozenset[str]
    outages_s: Mapping[str, float]


class Drill:
    """The cluster, with its stacks and their visitors."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.nodes = cluster.nodes
        self.operator = Project(cluster.client, "/")
        self.visitors = (
            Visitor(cluster.client, SITE),
            Visitor(cluster.client, NOTES, "sqlite"),
            Visitor(cluster.client, SITE, "postgres"),
        )

    @property
    def databases(self) -> Sequence[Visitor]:
        """The visitors that commit: to SQLite, and to PostgreSQL."""
        return self.visitors[1:]

    def deploy(self) -> None:
        """Form the cluster, and deploy the recipes unchanged, and the application."""
        cluster = self.cluster
        cluster.create("manager")
        log("the cluster is formed")
        self.operator.skep("cluster", "update", "--storage")
        archive = archive_of(dict(postgres.build_images()))

        def load_images(machine: DockerMachine) -> None:
            machine.execute("docker", "load", stdin=archive)
            machine.execute("sync", "--file-system", "/var/lib")

        with ThreadPoolExecutor() as pool:
            list(pool.map(load_images, (*self.nodes, cluster.client)))
            self.operator.skep(
                "ingress", "enable", "--engine=process", f"--program={install_traefik()}"
            )
            address = pool.submit(
                deploy_recipe, cluster, "keepalived", f"FLOATING_IP={FLOATING_IP}"
            )
            database = cluster.project("postgres", postgres.RECIPE.files)
            shutil.copytree(deployment.EXAMPLES / "postgres", database.path, dirs_exist_ok=True)
            database.skep("deploy", "--wait-timeout", f"{DEADLINE_S:.0f}s")
            address.result()
        files = {"compose.yaml": json.dumps(_STACK), "application.py": APPLICATION.read_text()}
        cluster.project("shop", files).skep("deploy", "--resolve-image=never")
        log("the stacks are deployed")

    def lose(self, node: DockerMachine, fault: Fault) -> Outcome:
        """Lose a node until all visitors are served without it, and wait until it has recovered.

        Raises:
            AssertionError: An acknowledged commit is lost, or something does not recover.
        """
        roles = frozenset(role for role, holder in self.find_roles().items() if holder is node)
        log(f"{fault.__name__} {node.name}, with: {', '.join(sorted(roles))}")
        lost_at = time.monotonic()
        with fault(node, [peer for peer in self.nodes if peer is not node]):
            self._wait(
                lambda: self._list_nodes().get(node.name, {}).get("status") == "down", "down"
            )
            self._wait_for_visitors()
            outages_s = {
                visitor.name: visitor.measure_outage_s(lost_at) for visitor in self.visitors
            }
            log(f"outages: {_format(outages_s)}")
            self._check_commits()
            returned_at = time.monotonic()
        self.wait_until_whole()
        later_s = {visitor.name: visitor.measure_outage_s(returned_at) for visitor in self.visitors}
        log(f"{node.name} is back; last failures after its return: {_format(later_s)}")
        return Outcome(roles, outages_s)

    def black_out(self) -> None:
        """Cut the power of all nodes at once, boot them, and wait until they have recovered."""
        log("all nodes lose power")
        with ThreadPoolExecutor() as pool:
            list(pool.map(lambda node: node.power_off(), self.nodes))
            list(pool.map(lambda node: node.boot(), self.nodes))
        self.wait_until_whole()

    def wait_until_whole(self) -> None:
        """Wait until the cluster can lose any node again, and check the commits."""
        self._wait(self._are_nodes_ready, "all nodes are ready")
        self._wait(self._is_storage_whole, "the shared storage is in sync")
        self._wait(self._is_postgres_whole, "PostgreSQL has two standbys")
        self.operator.skep("service", "wait", "--timeout", f"{DEADLINE_S:.0f}s", *self._services())
        self._wait(lambda: sum(map(has_address, self.nodes)) == 1, "one node has the address")
        self._wait_for_visitors()
        self._check_commits()

    def find_roles(self) -> dict[str, DockerMachine]:
        """Return the node that has each role."""
        nodes = self._list_nodes()
        [primary] = [row["Member"] for row in self._list_members() if row["Role"] == "Leader"]
        tests: dict[str, Callable[[DockerMachine], object]] = {
            LEADER: lambda node: nodes[node.name]["leader"],
            ADDRESS: has_address,
            WRITER: lambda node: find_container(node, "shop_notes"),
            PRIMARY: lambda node: find_container(node, f"postgres_pg.{primary[-1]}"),
        }
        roles = {}
        for role, test in tests.items():
            [roles[role]] = filter(test, self.nodes)
        return roles

    def describe(self) -> str:
        """Return the state of the cluster and the visitors' recent errors, for debugging."""
        commands = (("node", "ls"), ("cluster", "status"), ("ps", "--no-trunc"))
        lines = [self.operator.run(*words).stdout for words in commands]
        for visitor in self.visitors:
            runs = itertools.groupby(visitor.attempts, lambda attempt: attempt.error)
            counts = [f"{len(list(run))} x {error or 'success'}" for error, run in runs]
            lines.append(f"{visitor.name}: {'; '.join(counts[-10:])}")
        return "\n".join(lines)

    def _services(self) -> list[str]:
        return [row["name"] for row in self.operator.rows("service", "ls")]

    def _wait(self, condition: Callable[[], bool], what: str) -> None:
        eventually(condition, DEADLINE_S, what)
        log(what)

    def _wait_for_visitors(self) -> None:
        now = time.monotonic()
        self._wait(
            lambda: all(visitor.is_served(now) for visitor in self.visitors), "all are served"
        )

    def _check_commits(self) -> None:
        for visitor in self.databases:
            lost = visitor.find_lost()
            assert not lost, f"{visitor.name} lost acknowledged commits: {sorted(lost)}"

    def _query(self, *words: str) -> Any:
        result = self.operator.run(*words, "--format", "json")
        # patronictl prints warnings first while an etcd member is unavailable.
        start = re.search(r"^\[", result.stdout, re.MULTILINE)
        if result.returncode or start is None:
            return []
        return json.JSONDecoder().raw_decode(result.stdout, start.start())[0]

    def _list_nodes(self) -> dict[str, dict[str, Any]]:
        return {row["name"]: row for row in self._query("node", "ls")}

    def _are_nodes_ready(self) -> bool:
        return [row["status"] for row in self._list_nodes().values()] == ["ready"] * len(self.nodes)

    def _is_storage_whole(self) -> bool:
        return self.cluster.client.run(sys.executable, "-c", _CHECK_STORAGE).returncode == 0

    def _list_members(self) -> Any:
        return self._query("exec", "postgres_pg.1", "patronictl", "list")

    def _is_postgres_whole(self) -> bool:
        roles = sorted(row["Role"] for row in self._list_members())
        return roles == ["Leader", "Quorum Standby", "Quorum Standby"]


def deploy_recipe(cluster: Cluster, name: str, *variables: str) -> Project:
    """Build and deploy a directory of examples/failover/, with `NAME=VALUE` lines in its .env."""
    project = cluster.project(name, {".env": "\n".join(variables)})
    shutil.copytree(EXAMPLES / name, project.path, dirs_exist_ok=True)
    cluster.client.execute("docker", "load", stdin=build_base_image(name))
    project.skep("deploy")
    return project


def has_address(node: DockerMachine) -> bool:
    """Return whether a node has the floating address."""
    return bool(node.run("ip", "address", "show", "to", FLOATING_IP).stdout)


def log(text: str) -> None:
    """Print a line of the transcript, with the time as in the machines' logs."""
    print(time.strftime("%T"), text, file=sys.stderr, flush=True)


def unavailable_reason() -> str:
    """Return the reason why this host cannot run the drill, or "" if it can."""
    return storing.unavailable_reason() or dockerd.unavailable_reason()


@contextlib.contextmanager
def create_drill(directory: Path) -> Iterator[Drill]:
    """Run the cluster and its visitors. The machines' logs stay in `directory`."""
    with (
        create_machines(directory, 4, kind=VolatileMachine) as machines,
        contextlib.ExitStack() as stack,
    ):
        drill = Drill(Cluster(machines))
        try:
            drill.deploy()
            for visitor in drill.visitors:
                stack.enter_context(visitor.visiting())
            drill.wait_until_whole()
            yield drill
        except Exception:
            log(drill.describe())
            raise


def find_container(node: DockerMachine, name: str) -> bytes:
    """Return the IDs of the running containers with a text in their names."""
    return node.run("docker", "ps", "--quiet", "--filter", f"name={name}").stdout


def _format(times_s: Mapping[str, float]) -> str:
    return ", ".join(f"{name} {time_s:.1f} s" for name, time_s in times_s.items())
