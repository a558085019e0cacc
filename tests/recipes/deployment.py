"""A recipe from examples/clustered/ on three worker nodes, with a client that keeps writing.

The client runs on the manager, which has no members, so that any member's node can be lost.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import shutil
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from tests.compose.cluster import Cluster, create_cluster
from tests.recipes.images import install_libraries
from tests.recipes.writer import ClientError, Writer, run_writer
from tests.support.dockerd import BUSYBOX
from tests.support.images import Image, archive_of
from tests.support.local_cluster import ROOT, eventually
from tests.support.servers import DockerMachine

EXAMPLES = ROOT / "examples/clustered"
# A rolling update of RabbitMQ takes more than two minutes on a busy machine.
DEADLINE_S = 240.0


@dataclass(frozen=True)
class Recipe:
    """What the scenarios need to know about a directory in examples/clustered/."""

    name: str
    """The name of the directory, and of the stack."""
    services: tuple[str, ...]
    """The keys of the services that have members. The first one stores the client's writes."""
    build_images: Callable[[], Mapping[str, Image]]
    """Returns stand-ins for the public images, by name."""
    client: str
    """The name of a module in `tests.recipes.clients`; see `tests.recipes.writer.Client`."""
    libraries: tuple[str, ...] = ()
    """The PyPI requirements of the client."""
    files: Mapping[str, str] = field(default_factory=dict)
    """The files that the user creates next to compose.yaml, such as passwords or `.env`."""
    size: int = 3
    """The number of members that `list_members` must report."""
    find_leader: Callable[[Deployment], str] | None = None
    """Returns the leader's hostname, if the client cannot find it."""


class Deployment:
    """A deployed recipe, and the operations and checks that scenarios are made of."""

    writer: Writer

    def __init__(self, recipe: Recipe, cluster: Cluster) -> None:
        self.recipe = recipe
        self.cluster = cluster
        self.nodes = cluster.nodes[1:]
        self.project = cluster.project(recipe.name)
        self.services = [f"{recipe.name}_{key}" for key in recipe.services]
        self._releases = dict.fromkeys(recipe.services, 0)

    # Operations

    def deploy(self, *options: str) -> str:
        """Run `skep deploy`, and return its output."""
        return self.project.skep("deploy", "--wait-timeout", f"{3 * DEADLINE_S:.0f}s", *options)

    def change(self, *keys: str) -> None:
        """Write an override file that makes the next deploy replace the services' tasks.

        Without `keys`, it changes all services.
        """
        for key in keys or self.recipe.services:
            self._releases[key] += 1
        services = {
            key: {"environment": {"RELEASE": str(release)}}
            for key, release in self._releases.items()
            if release
        }
        self.project.write({"compose.override.yaml": json.dumps({"services": services})})

    def set_availability(self, node: DockerMachine, availability: str, *options: str) -> str:
        """Run `skep node update`, and return its output."""
        words = ("node", "update", "--availability", availability, *options, node.name)
        return self.project.skep(*words)

    @contextlib.contextmanager
    def lose(self, *nodes: DockerMachine) -> Iterator[None]:
        """Cut the power of nodes until the context exits."""
        # A machine's network namespace outlives its processes, and would reset connections.
        for node in nodes:
            node.disconnect()
        for node in nodes:
            node.power_off()
        try:
            yield
        finally:
            with ThreadPoolExecutor() as pool:
                list(pool.map(DockerMachine.boot, nodes))

    # Observations

    def list_containers(self, *nodes: DockerMachine) -> dict[str, str]:
        """Return the hostnames of the running containers by ID, on all member nodes by default."""
        return {
            container["Id"]: container["Config"]["Hostname"]
            for node in nodes or self.nodes
            for container in _inspect_containers(node)
        }

    def find_leader_node(self) -> DockerMachine:
        """Return the node of the member that the application reports as its leader."""
        find_leader = self.recipe.find_leader
        leader = find_leader(self) if find_leader else self.ask("find_leader")
        [node] = [node for node in self.nodes if leader in self.list_containers(node).values()]
        return node

    def ask(self, function: str, *arguments: object, until: Callable[[Any], bool] = bool) -> Any:
        """Call a function of the client until it succeeds and `until` accepts the result."""
        outcomes: list[Any] = []

        def is_accepted() -> bool:
            try:
                outcomes.append(self.writer.call(function, *arguments))
            except ClientError as error:
                outcomes.append(error)
                return False
            return until(outcomes[-1])

        try:
            eventually(is_accepted, DEADLINE_S, function)
        except AssertionError as error:
            raise AssertionError(f"{error}; last outcome: {outcomes[-1:]}") from None
        return outcomes[-1]

    def measure_pause_s(self, since: float) -> float:
        """Return the longest time without an acknowledged write since a `time.monotonic()`."""
        times = [at for at in self.writer.list_acknowledged().values() if at > since]
        gaps = itertools.pairwise([since, *times, time.monotonic()])
        return max(later - earlier for earlier, later in gaps)

    # Checks

    def wait_for_writes(self, count: int = 5) -> None:
        """Wait until `count` more writes are acknowledged."""
        target = len(self.writer.list_acknowledged()) + count
        eventually(lambda: len(self.writer.list_acknowledged()) >= target, DEADLINE_S, "writes")

    def wait_for_status(self, node: DockerMachine, status: str) -> None:
        """Wait until `skep node ls` shows a status for a node."""

        def has_status() -> bool:
            rows = self.project.rows("node", "ls")
            return (node.name, status) in [(row["name"], row["status"]) for row in rows]

        eventually(has_status, DEADLINE_S, f"{node.name} is {status}")

    def wait_for_diagnosis(self, text: str) -> None:
        """Wait until `skep why` prints a text for the first service."""
        why = ("why", self.services[0])
        eventually(lambda: text in self.project.run(*why).stdout, DEADLINE_S, text)

    def check_writes(self) -> None:
        """Check that writes succeed, and that every acknowledged write can be read."""
        self.wait_for_writes()
        acknowledged = self.writer.list_acknowledged()
        lost = acknowledged.keys() - self.ask("read", until=lambda _: True)
        assert not lost, f"lost {len(lost)} of {len(acknowledged)} writes: {sorted(lost)}"

    def check_recovered(self) -> None:
        """Check that all members form one cluster, that Skep agrees, and that nothing was lost."""

        def is_one_cluster(views: Mapping[str, Sequence[str]]) -> bool:
            is_agreed = all(sorted(view) == sorted(views) for view in views.values())
            return is_agreed and len(views) == self.recipe.size

        self.ask("list_members", until=is_one_cluster)
        self.project.skep(
            "service", "wait", "--timeout", f"{DEADLINE_S:.0f}s", "-p", self.recipe.name
        )
        self.check_writes()

    def describe(self) -> str:
        """Return the state of the services and their tasks, for debugging."""
        commands = (("service", "ps", "--no-trunc", "{}"), ("why", "service/{}"))
        return "\n".join(
            self.project.run(*(word.format(service) for word in words)).stdout
            for service in self.services
            for words in commands
        )

    def save_logs(self, directory: Path) -> None:
        """Save the tasks' logs for debugging."""
        for service in self.services:
            logs = self.project.run("service", "logs", "--timestamps", service).stdout
            (directory / f"{service}.log").write_text(logs)


@contextlib.contextmanager
def create_deployment(recipe: Recipe, directory: Path) -> Iterator[Deployment]:
    """Deploy a recipe on a new cluster and start its client. The logs stay in `directory`."""
    paths = (ROOT, install_libraries(recipe.libraries))
    images = recipe.build_images()
    with create_cluster(directory, nodes=4) as cluster:
        deployment = Deployment(recipe, cluster)
        project = deployment.project
        shutil.copytree(EXAMPLES / recipe.name, project.path, dirs_exist_ok=True)
        project.write(recipe.files)
        _load_images(deployment, images)
        try:
            deployment.set_availability(cluster.manager, "pause")
            deployment.deploy()
            module, pid = f"tests.recipes.clients.{recipe.client}", _start_idle_task(deployment)
            with run_writer(module, pid, paths, directory / "client.log") as deployment.writer:
                yield deployment
        finally:
            deployment.save_logs(directory)


def _load_images(deployment: Deployment, images: Mapping[str, Image]) -> None:
    """Load base images on the machine that builds, and all other images on the member nodes."""
    dockerfile = deployment.project.path / "Dockerfile"
    words = dockerfile.read_text().split() if dockerfile.exists() else []
    with ThreadPoolExecutor() as pool:
        loads = []
        for name, image in images.items():
            archive = archive_of({name: image})
            for machine in [deployment.cluster.client] if name in words else deployment.nodes:
                loads.append(pool.submit(machine.execute, "docker", "load", stdin=archive))
        for load in loads:
            load.result()


def _start_idle_task(deployment: Deployment) -> int:
    """Start a task on the manager in the stack's default network, and return its host PID."""
    manager, network = deployment.cluster.manager, f"{deployment.recipe.name}_default"
    deployment.set_availability(manager, "active")
    options = ("--network", network, "--constraint", f"node.hostname=={manager.name}")
    create = ("service", "create", "--detach", "--name", "client", *options)
    deployment.project.skep(*create, "--image", BUSYBOX, "--", "sleep", "86400")

    def find_process() -> int:
        for path in Path("/proc").glob("[0-9]*/cmdline"):
            with contextlib.suppress(OSError):
                pid = int(path.parent.name)
                if path.read_bytes() == b"sleep\x0086400\x00" and manager.has_process(pid):
                    return pid
        return 0

    pid = eventually(find_process, DEADLINE_S, "the client's task")
    deployment.set_availability(manager, "pause")
    return pid


def _inspect_containers(node: DockerMachine) -> list[dict[str, Any]]:
    ids = node.run("docker", "ps", "--quiet").stdout.decode().split()
    output = node.run("docker", "inspect", *ids).stdout.decode() if ids else "[]"
    # An error about a container that was just removed can precede or follow the array.
    containers: list[dict[str, Any]] = json.JSONDecoder().raw_decode(output, output.index("["))[0]
    return containers
