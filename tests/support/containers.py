"""The cluster of docker-compose.test.yml, whose nodes are containers that are treated like
machines."""

from __future__ import annotations

import contextlib
import itertools
import os
import subprocess
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path

from skep.client import ClientError, sync
from skep.domain.base import SECOND_NS, pairs
from skep.domain.messages.control import ResolveImage
from skep.domain.rows.nodes import Node, NodeState
from skep.domain.rows.objects import Service, Task
from skep.domain.rows.states import TaskState
from skep.domain.spec.service import (
    ExposedPort,
    HealthCheck,
    NetworkUse,
    Port,
    RestartPolicy,
    RunSpec,
    ServiceSpec,
    TaskSpec,
    UpdatePolicy,
)
from tests.support.local_cluster import eventually, get

MANAGERS = {"m1": "172.30.250.11", "m2": "172.30.250.12", "m3": "172.30.250.13"}
WORKERS = {"w1": "172.30.250.21", "w2": "172.30.250.22", "w3": "172.30.250.23"}
ADDRESSES = {**MANAGERS, **WORKERS}
IMAGE = "busybox:test"
# Built with the nodes' image.
IMAGE_FILE = "/usr/share/skep/busybox.tar"
TARGET = 8080
# Generous, because the nodes share this machine's processors with other programs.
CONVERGED_S = 60.0
READY_S = 60.0
# Three heartbeats of 2 s, doubled.
LOST_S = 12.0

# Serves its own name and the release's. `held` recognizes it by the folder's name.
SERVER = (
    "mkdir -p /tmp/www.$ID && cd /tmp/www.$ID && echo $NAME $RELEASE > index.html && "
    f"exec busybox httpd -f -p {TARGET} -h /tmp/www.$ID"
)
ALIVE = f"busybox nc -w 1 127.0.0.1 {TARGET} < /dev/null"


class Containers:
    """Assigns unique names and ports, so that tests don't collide."""

    def __init__(self, project: str, directory: Path) -> None:
        self._project = project
        self._ports = itertools.count(8100)
        self._numbers = itertools.count(1)
        self.started: list[str] = []
        # The client receives it from the first manager.
        self._identity = directory / "identity"
        eventually(self._is_invited, READY_S, "the first manager lets others in")
        self.sdk = sync.connect(
            [f"{address}:7410" for address in MANAGERS.values()],
            identity=str(self._identity),
        )

    def _is_invited(self) -> bool:
        source = f"{self.container('client')}:/shared/identity"
        self.docker("cp", source, str(self._identity.parent), is_checked=False)
        return (self._identity / "identity.json").exists()

    # ------------------------------------------------------------------------------ machines

    def docker(self, *words: str, within_s: float = 60.0, is_checked: bool = True) -> str:
        """The output of a command of the engine that runs the nodes. Fails if the command does."""
        done = subprocess.run(
            ("docker", *words), capture_output=True, text=True, timeout=within_s, check=False
        )
        assert done.returncode == 0 or not is_checked, f"docker {' '.join(words)}: {done.stderr}"
        return done.stdout

    def container(self, node: str) -> str:
        """The name of a node's container."""
        # Versions of Compose use either separator.
        listed = self.docker(
            *("ps", "--all", "--format", "{{.Names}}"),
            *("--filter", f"label=com.docker.compose.project={self._project}"),
            *("--filter", f"label=com.docker.compose.service={node}"),
        )
        return listed.strip()

    def on(self, node: str, *words: str, is_checked: bool = True) -> str:
        """The output of a command on a node."""
        return self.docker("exec", self.container(node), *words, is_checked=is_checked)

    def kill(self, *nodes: str) -> None:
        """Cut the power of nodes."""
        self.docker("kill", *map(self.container, nodes))

    def start(self, *nodes: str) -> None:
        """Switch nodes on."""
        self.docker("start", *map(self.container, nodes))

    def restart(self, *nodes: str) -> None:
        """Reboot nodes, with time to stop."""
        self.docker("restart", "--time", "10", *map(self.container, nodes))

    def pause(self, node: str) -> None:
        """Suspend all processes of nodes."""
        self.docker("pause", self.container(node))

    def unpause(self, node: str) -> None:
        """Resume them."""
        self.docker("unpause", self.container(node))

    def unplug(self, node: str) -> None:
        """Disconnect a node from the network."""
        self.docker("network", "disconnect", self._network(), self.container(node))

    def plug(self, node: str) -> None:
        """Reconnect it."""
        flags = ("--ip", ADDRESSES[node], "--alias", node)
        self.docker("network", "connect", *flags, self._network(), self.container(node))

    def _network(self) -> str:
        return f"{self._project}_nodes"

    def heal(self) -> None:
        """Start and reconnect all nodes, whatever a test did to them."""
        for node in ADDRESSES:
            looked = "{{.State.Status}} {{len .NetworkSettings.Networks}}"
            state, networks = self.docker(
                "inspect", "--format", looked, self.container(node)
            ).split()
            if state == "paused":
                self.unpause(node)
            elif state != "running":
                self.start(node)
            if networks == "0":
                self.plug(node)

    # -------------------------------------------------------------------------------- making

    def name(self, stem: str = "web") -> str:
        """An unused name."""
        return f"{stem}{next(self._numbers)}"

    def port(self) -> int:
        """An unused port."""
        return next(self._ports)

    def spec(
        self,
        engine: str,
        *,
        replicas: int = 3,
        port: int | None = None,
        release: str = "one",
        on: Sequence[str] = (),
    ) -> ServiceSpec:
        """A service whose tasks serve their names, and are healthy when they do."""
        run = RunSpec(
            image=IMAGE,
            command=("sh", "-c", SERVER),
            env=pairs({"ID": "{{.Task.ID}}", "NAME": "{{.Task.Name}}", "RELEASE": release}),
            stop_grace_ns=2 * SECOND_NS,
            health=HealthCheck(
                test=("CMD-SHELL", ALIVE),
                start_period_ns=30 * SECOND_NS,
                start_interval_ns=SECOND_NS // 5,
                interval_ns=5 * SECOND_NS,
            ),
        )
        return ServiceSpec(
            name=self.name(),
            replicas=replicas,
            ports=() if port is None else (Port(target=TARGET, published=port),),
            exposed=(ExposedPort(target=TARGET),) if on else (),
            task=TaskSpec(
                run=run,
                engine=engine,
                networks=tuple(NetworkUse(network=network) for network in on),
                restart=RestartPolicy(delay_ns=0),
            ),
            update=UpdatePolicy(monitor_ns=0),
        )

    def create(self, spec: ServiceSpec) -> Service:
        """Create it, and wait until it runs."""
        self.started.append(spec.name)
        # All nodes have the image; no registry has it.
        service = self.sdk.services.create(spec, resolve_image=ResolveImage.NEVER)
        self.converged(service)
        return service

    def converged(self, service: Service) -> None:
        """Wait until only this revision runs."""
        self.sdk.wait_converged({service.id: service.revision}, timeout_s=CONVERGED_S)

    def forget(self) -> None:
        """Remove the tests' services, and wait until nothing of them is left on any node."""
        for name in self.started:
            with contextlib.suppress(ClientError):
                self.sdk.services.remove(name)
        self.sdk.wait_removed(self.started, timeout_s=CONVERGED_S)
        self.started.clear()
        eventually(lambda: not any(self.held().values()), CONVERGED_S, "nothing is left")

    # ------------------------------------------------------------------------------- looking

    def nodes(self) -> dict[str, Node]:
        """All nodes, by name."""
        return {node.name: node for node in self.sdk.nodes.list()}

    def are_ready(self, *names: str) -> None:
        """Wait until these nodes, or all, are connected."""
        wanted = set(names or ADDRESSES)

        def ready() -> bool:
            with contextlib.suppress(ClientError):
                nodes = self.nodes()
                return wanted <= {n for n, node in nodes.items() if node.state is NodeState.READY}
            return False

        eventually(ready, READY_S, f"{sorted(wanted)} are ready")

    def leader(self) -> str:
        """The name of the leading manager."""
        leader_id = self.sdk.info().leader_id
        return next(name for name, node in self.nodes().items() if node.id == leader_id)

    def running(self, name: str) -> list[Task]:
        """The running, wanted tasks, according to the managers."""
        tasks = self.sdk.tasks.list(service=name)
        return [t for t in tasks if t.is_wanted and t.status.state is TaskState.RUNNING]

    def believed(self, name: str = "") -> dict[str, set[str]]:
        """The ids of running tasks by node, according to the managers."""
        names = {node.id: node.name for node in self.nodes().values()}
        tasks = self.sdk.tasks.list(service=name) if name else self.sdk.tasks.list()
        found: dict[str, set[str]] = {node: set() for node in WORKERS}
        for task in tasks:
            if task.node_id and task.status.state is TaskState.RUNNING and not task.is_terminal:
                found[names[task.node_id]].add(task.id)
        return found

    def held(self) -> dict[str, list[str]]:
        """The ids of tasks whose programs run, by node; duplicates appear repeatedly."""
        return {node: self.held_by(node) for node in WORKERS}

    def held_by(self, node: str) -> list[str]:
        """The ids of tasks that run on one node. The processes of containers are visible there."""
        listed = self.on(node, "pgrep", "-a", "-f", "^busybox httpd", is_checked=False)
        return sorted(line.rpartition("/tmp/www.")[2] for line in listed.splitlines())

    def containers_of(self, node: str) -> list[str]:
        """The ids of tasks with a running container in a node's engine; empty while it doesn't
        answer."""
        label = '{{.Label "com.docker.swarm.task.id"}}'
        listed = self.on(node, "docker", "ps", "--no-trunc", "--format", label, is_checked=False)
        return sorted(line for line in listed.splitlines() if line)

    def answers(self, node: str, port: int) -> str:
        """The answer of a node's published port; "" if there is none."""
        with contextlib.suppress(OSError):
            status, body = get(WORKERS[node], port, timeout_s=2.0)
            return body.strip() if status == 200 else ""
        return ""

    def is_right(self, name: str, replicas: int, engine: str) -> str:
        """A problem with a service: too many or too few tasks, or others than the managers know.
        "" if there is none."""
        tasks = self.running(name)
        if len(tasks) != replicas:
            return f"{len(tasks)} tasks of {name} run, of {replicas}"
        if len({task.slot for task in tasks}) != replicas:
            return f"two tasks have one slot: {[task.name for task in tasks]}"
        wanted = {node: sorted(ids) for node, ids in self.believed().items()}
        held = self.held()
        if held != wanted:
            return f"nodes run {held}, managers want {wanted}"
        if engine == "docker" and (has := {n: self.containers_of(n) for n in WORKERS}) != wanted:
            return f"engines have {has}, managers want {wanted}"
        return ""

    def settles(self, name: str, replicas: int, engine: str, within_s: float = READY_S) -> None:
        """Wait until every node serves a service correctly, and nothing else runs."""
        wrong = ["not looked at"]

        def right() -> bool:
            with contextlib.suppress(ClientError):
                wrong[:] = [self.is_right(name, replicas, engine)]
                return not wrong[0]
            return False

        try:
            eventually(right, within_s)
        except AssertionError:
            raise AssertionError(f"not within {within_s} s: {wrong[0]}") from None

    def is_served(self, port: int, *, by: Sequence[str] = tuple(WORKERS)) -> None:
        """Wait until each of these nodes forwards to a task."""
        eventually(
            lambda: all(self.answers(node, port) for node in by), READY_S, f"{by} serve {port}"
        )


@contextlib.contextmanager
def container_cluster() -> Iterator[Containers]:
    """The cluster that deploy/test-cluster has started."""
    with tempfile.TemporaryDirectory() as directory:
        cluster = Containers(os.environ["SKEP_TEST_CLUSTER"], Path(directory))
        try:
            cluster.are_ready()
            yield cluster
        finally:
            cluster.sdk.close()


def load_image(cluster: Containers) -> None:
    """Load the image into each worker's engine, without a registry."""
    for node in WORKERS:
        if not cluster.on(node, "docker", "images", "--quiet", IMAGE).strip():
            cluster.on(node, "docker", "import", IMAGE_FILE, IMAGE)
