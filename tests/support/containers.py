"""The cluster defined in docker-compose.test.yml, in which containers act as machines."""

from __future__ import annotations

import contextlib
import itertools
import os
import subprocess
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from unittest import mock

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
from skep.netproxy.linux import netns
from tests.support.local_cluster import eventually, get

PROJECT = "skeptest"
# If the machine has no Docker engine, deploy/test-cluster starts one in this network namespace.
NAMESPACE = Path("/run/netns/skep-test")
DOCKER_HOST = "unix:///run/skep-test/docker.sock"
MANAGERS = {"m1": "172.30.250.11", "m2": "172.30.250.12", "m3": "172.30.250.13"}
WORKERS = {"w1": "172.30.250.21", "w2": "172.30.250.22", "w3": "172.30.250.23"}
ADDRESSES = {**MANAGERS, **WORKERS}
IMAGE = "busybox:test"
# Included in the node image.
IMAGE_FILE = "/usr/share/skep/busybox.tar"
TARGET = 8080
# Generous, because the nodes share this machine's CPUs with other processes.
CONVERGED_S = 60.0
READY_S = 60.0
# Fifteen daemons load their modules at once, and the kernel gives the cgroup of all containers only
# the CPU share of one session. Next to other tests and two busy processes, loading took 50 s.
START_S = 180.0
# Twice the time of three 2 s heartbeats.
LOST_S = 12.0

# Serves the task name and the release. `actual_tasks` identifies the task by the directory name.
SERVER = (
    "mkdir -p /tmp/www.$ID && cd /tmp/www.$ID && echo $NAME $RELEASE > index.html && "
    f"exec busybox httpd -f -p {TARGET} -h /tmp/www.$ID"
)
ALIVE = f"busybox nc -w 1 127.0.0.1 {TARGET} < /dev/null"


class ContainerCluster:
    """A handle on the cluster. Allocates unique names and ports so that tests do not collide."""

    def __init__(self, project: str, directory: Path) -> None:
        self._project = project
        self._ports = itertools.count(8100)
        self._numbers = itertools.count(1)
        self.started: list[str] = []
        # The client container receives the identity from the first manager.
        self._identity = directory / "identity"
        eventually(self._copy_identity, READY_S, "the first manager issues the client identity")
        self.sdk = sync.connect(
            [f"{address}:7410" for address in MANAGERS.values()],
            identity=str(self._identity),
        )

    def _copy_identity(self) -> bool:
        source = f"{self.container('client')}:/shared/identity"
        self.docker("cp", source, str(self._identity.parent), check=False)
        return (self._identity / "identity.json").exists()

    # Machines

    def docker(self, *words: str, within_s: float = 60.0, check: bool = True) -> str:
        """Run a docker command on the host and return its output. With `check`, it must succeed."""
        result = subprocess.run(
            ("docker", *words), capture_output=True, text=True, timeout=within_s, check=False
        )
        assert result.returncode == 0 or not check, f"docker {' '.join(words)}: {result.stderr}"
        return result.stdout

    def container(self, node: str) -> str:
        """Return the name of a node's container."""
        # The separator in container names depends on the Compose version, so look up by label.
        output = self.docker(
            *("ps", "--all", "--format", "{{.Names}}"),
            *("--filter", f"label=com.docker.compose.project={self._project}"),
            *("--filter", f"label=com.docker.compose.service={node}"),
        )
        return output.strip()

    def on(self, node: str, *words: str, check: bool = True) -> str:
        """Run a command on a node and return its output."""
        return self.docker("exec", self.container(node), *words, check=check)

    def kill(self, *nodes: str) -> None:
        """Kill nodes, as in a power failure: their peers receive no FINs."""
        for node in nodes:
            pid = self.docker("inspect", "--format", "{{.State.Pid}}", self.container(node)).strip()
            # Docker may give the interface a new name when a node is plugged in again.
            all_down = ("ip", "link", "set", "group", "default", "down")
            subprocess.run(("nsenter", f"--net=/proc/{pid}/ns/net", *all_down), check=True)
        self.docker("kill", *map(self.container, nodes))

    def start(self, *nodes: str) -> None:
        """Start stopped nodes."""
        self.docker("start", *map(self.container, nodes))

    def restart(self, *nodes: str) -> None:
        """Restart nodes gracefully."""
        self.docker("restart", "--time", "10", *map(self.container, nodes))

    def pause(self, node: str) -> None:
        """Pause all processes on a node."""
        self.docker("pause", self.container(node))

    def unpause(self, node: str) -> None:
        """Resume a paused node."""
        self.docker("unpause", self.container(node))

    def unplug(self, node: str) -> None:
        """Disconnect a node from the network."""
        self.docker("network", "disconnect", self._network(), self.container(node))

    def plug(self, node: str) -> None:
        """Reconnect a node to the network."""
        flags = ("--ip", ADDRESSES[node], "--alias", node)
        self.docker("network", "connect", *flags, self._network(), self.container(node))

    def _network(self) -> str:
        return f"{self._project}_nodes"

    def heal(self) -> None:
        """Start, unpause and reconnect all nodes as needed."""
        for node in ADDRESSES:
            template = "{{.State.Status}} {{len .NetworkSettings.Networks}}"
            state, networks = self.docker(
                "inspect", "--format", template, self.container(node)
            ).split()
            if state == "paused":
                self.unpause(node)
            elif state != "running":
                self.start(node)
            if networks == "0":
                self.plug(node)

    # Creating services

    def name(self, stem: str = "web") -> str:
        """Return an unused name."""
        return f"{stem}{next(self._numbers)}"

    def port(self) -> int:
        """Return an unused port."""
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
        """Return a spec for a service whose tasks serve their own names and have a health check."""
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
        """Create a service and wait for it to converge."""
        self.started.append(spec.name)
        # The image is on every node, but not in any registry.
        service = self.sdk.services.create(spec, resolve_image=ResolveImage.NEVER)
        self.wait_converged(service)
        return service

    def wait_converged(self, service: Service) -> None:
        """Wait until only this revision of the service is running."""
        self.sdk.wait_converged({service.id: service.revision}, timeout_s=CONVERGED_S)

    def remove_services(self) -> None:
        """Remove the services created by tests, and wait until their tasks have exited on all
        nodes.
        """
        for name in self.started:
            with contextlib.suppress(ClientError):
                self.sdk.services.remove(name)
        self.sdk.wait_removed(self.started, timeout_s=CONVERGED_S)
        self.started.clear()
        eventually(
            lambda: not any(self.actual_tasks().values()), CONVERGED_S, "all tasks have exited"
        )

    # Inspecting the cluster

    def nodes(self) -> dict[str, Node]:
        """Return all nodes by name."""
        return {node.name: node for node in self.sdk.nodes.list()}

    def wait_ready(self, *names: str, within_s: float = READY_S) -> None:
        """Wait until the given nodes (by default, all nodes) are ready."""
        expected = set(names or ADDRESSES)

        def ready() -> bool:
            with contextlib.suppress(ClientError):
                nodes = self.nodes()
                return expected <= {n for n, node in nodes.items() if node.state is NodeState.READY}
            return False

        eventually(ready, within_s, f"{sorted(expected)} are ready")

    def leader(self) -> str:
        """Return the name of the leader."""
        leader_id = self.sdk.info().leader_id
        return next(name for name, node in self.nodes().items() if node.id == leader_id)

    def running(self, name: str) -> list[Task]:
        """Return the tasks that the managers report as both desired and running."""
        tasks = self.sdk.tasks.list(service=name)
        return [t for t in tasks if t.is_wanted and t.status.state is TaskState.RUNNING]

    def reported_tasks(self, name: str = "") -> dict[str, set[str]]:
        """Return the IDs of the tasks that the managers report as running, by node."""
        names = {node.id: node.name for node in self.nodes().values()}
        tasks = self.sdk.tasks.list(service=name) if name else self.sdk.tasks.list()
        task_ids: dict[str, set[str]] = {node: set() for node in WORKERS}
        for task in tasks:
            if task.node_id and task.status.state is TaskState.RUNNING and not task.is_terminal:
                task_ids[names[task.node_id]].add(task.id)
        return task_ids

    def actual_tasks(self) -> dict[str, list[str]]:
        """Return the IDs of the tasks that have a running process, by node, including
        duplicates.
        """
        return {node: self.actual_tasks_on(node) for node in WORKERS}

    def actual_tasks_on(self, node: str) -> list[str]:
        """Return the IDs of the tasks running on a node, including those in containers."""
        output = self.on(node, "pgrep", "-a", "-f", "^busybox httpd", check=False)
        return sorted(line.rpartition("/tmp/www.")[2] for line in output.splitlines())

    def containers_of(self, node: str) -> list[str]:
        """Return the IDs of the tasks with a running container on a node.

        The result is empty while the node's engine is not responding.
        """
        label = '{{.Label "com.docker.swarm.task.id"}}'
        output = self.on(node, "docker", "ps", "--no-trunc", "--format", label, check=False)
        return sorted(line for line in output.splitlines() if line)

    def fetch(self, node: str, port: int) -> str:
        """Return the response body from a node's published port, or "" if the request fails."""
        with contextlib.suppress(OSError):
            status, body = get(WORKERS[node], port, timeout_s=2.0)
            return body.strip() if status == 200 else ""
        return ""

    def find_problem(self, name: str, replicas: int, engine: str) -> str:
        """Describe how a service differs from its expected state, or return "" if it does not.

        Checks the number of tasks, and that the nodes run exactly the tasks that the managers
        report.
        """
        tasks = self.running(name)
        if len(tasks) != replicas:
            return f"{len(tasks)} of {replicas} tasks of {name} are running"
        if len({task.slot for task in tasks}) != replicas:
            return f"two tasks share a slot: {[task.name for task in tasks]}"
        reported = {node: sorted(ids) for node, ids in self.reported_tasks().items()}
        actual = self.actual_tasks()
        if actual != reported:
            return f"nodes are running {actual}, managers report {reported}"
        if (
            engine == "docker"
            and (containers := {n: self.containers_of(n) for n in WORKERS}) != reported
        ):
            return f"engines have {containers}, managers report {reported}"
        return ""

    def wait_settled(
        self, name: str, replicas: int, engine: str, within_s: float = READY_S
    ) -> None:
        """Wait until a service has its replicas and the nodes run only the reported tasks."""
        problem = ["not checked yet"]

        def is_settled() -> bool:
            with contextlib.suppress(ClientError):
                problem[:] = [self.find_problem(name, replicas, engine)]
                return not problem[0]
            return False

        try:
            eventually(is_settled, within_s)
        except AssertionError:
            raise AssertionError(f"did not settle within {within_s} s: {problem[0]}") from None

    def wait_served(self, port: int, *, by: Sequence[str] = tuple(WORKERS)) -> None:
        """Wait until each of the given nodes forwards the port to a task."""
        eventually(
            lambda: all(self.fetch(node, port) for node in by), READY_S, f"{by} serve {port}"
        )


@contextlib.contextmanager
def container_cluster() -> Iterator[ContainerCluster]:
    """Connect to the cluster started by deploy/test-cluster."""
    with contextlib.ExitStack() as stack:
        if NAMESPACE.exists():
            stack.enter_context(mock.patch.dict(os.environ, DOCKER_HOST=DOCKER_HOST))
            original = stack.enter_context(netns.OWN.open())
            stack.callback(netns.enter, Path(f"/proc/self/fd/{original.fileno()}"))
            netns.enter(NAMESPACE)
        directory = stack.enter_context(tempfile.TemporaryDirectory())
        cluster = ContainerCluster(PROJECT, Path(directory))
        try:
            cluster.wait_ready(within_s=START_S)
            yield cluster
        finally:
            cluster.sdk.close()


def load_image(cluster: ContainerCluster) -> None:
    """Load the image into each worker's engine, without a registry."""
    for node in WORKERS:
        if not cluster.on(node, "docker", "images", "--quiet", IMAGE).strip():
            cluster.on(node, "docker", "import", IMAGE_FILE, IMAGE)
