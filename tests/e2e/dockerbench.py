"""Test harness that runs Skep's Docker engine against a real dockerd."""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import shutil
import subprocess
import time
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Iterator
from pathlib import Path
from typing import Any

import pytest

from skep.domain.base import SECOND_NS, NetworkId, ServiceId, TaskId
from skep.domain.messages.attach import AttachResponse
from skep.domain.messages.session import Assignment, FileDependency, FileKind
from skep.domain.principal import CLUSTER_PRINCIPAL
from skep.domain.rows.objects import Attachment, Task, TaskStatus
from skep.domain.rows.states import TaskState
from skep.domain.spec.container import ContainerSpec
from skep.domain.spec.service import PROCESS, HealthCheck, Resources, RunSpec, ServiceSpec, TaskSpec
from skep.runtime.env import Env, LoopClock, LoopSpawn, Random, RandomIds
from skep.worker.engine.adapters.http_prober import HttpProber
from skep.worker.engine.dependencies import Dependencies
from skep.worker.engine.docker.adapters.api import DockerApi
from skep.worker.engine.docker.adapters.engine import DockerEngine
from skep.worker.engine.docker.adapters.files import ContainerFiles, ContainerPaths, unmount_tmpfs
from skep.worker.engine.docker.adapters.tasks import DockerEngineConfig
from skep.worker.engine.docker.core.create import Owner
from skep.worker.engine.network import KERNEL, ImageNeeds, TaskNetwork
from skep.worker.engine.protocol import ExistingTask, Exit, NodeFacts
from skep.worker.storage.adapters.storage import Storage
from skep.worker.storage.core.driver import DriverPlaces
from skep.worker.volumes.adapters.filling import ConfinedFiller
from tests.support.dockerd import BUSYBOX, Dockerd, dockerd, unavailable_reason

NODE = NodeFacts(node_id="n1", hostname="host-1", address="127.9.0.1", arch="x86_64")
DEADLINE_S = 30.0
ADDRESS = "10.55.0.7"


class Namespaces(TaskNetwork):
    """A task network that only creates a namespace for each attached task."""

    def __init__(self, env: Env, plane: str = KERNEL) -> None:
        super().__init__(env, "", plane)
        self.prefix = f"skt-{secrets.token_hex(3)}"
        self.attached: set[str] = set()
        self.cgroup = ""

    async def attach(
        self, assignment: Assignment, *, has_dependents: bool = False
    ) -> AttachResponse:
        task_id = assignment.task.id
        if task_id not in self.attached:
            self._ip("netns", "add", f"{self.prefix}-{task_id}")
            self._ip("-n", f"{self.prefix}-{task_id}", "link", "set", "lo", "up")
            self._ip(
                *("-n", f"{self.prefix}-{task_id}", "addr", "add", f"{ADDRESS}/32", "dev", "lo")
            )
        self.attached.add(task_id)
        return AttachResponse(
            namespace=f"/run/netns/{self.prefix}-{task_id}",
            cgroup=self.cgroup,
            address="0.0.0.0",
            vips=(("db", "10.9.9.9"),),
        )

    async def join(self, assignment: Assignment, namespace: str, image: ImageNeeds) -> None:
        assert Path(namespace).name.removeprefix(f"{self.prefix}-") in self.attached

    async def detach(self, task_id: TaskId) -> None:
        if task_id in self.attached:
            self.attached.discard(task_id)
            self._ip("netns", "del", f"{self.prefix}-{task_id}")

    def take_over(self, live: Iterable[TaskId], engine: str = PROCESS) -> None:
        self.live = set(live)

    @staticmethod
    def _ip(*words: str) -> None:
        subprocess.run(["ip", *words], check=True, capture_output=True)


def new_env() -> Env:
    unused: Any = None
    rng = Random(1)
    return Env("n1", LoopClock(), rng, RandomIds(rng), LoopSpawn(), unused, unused)


def assignment(
    task_id: str,
    *command: str,
    image: str = BUSYBOX,
    health: HealthCheck | None = None,
    limits: Resources | None = None,
    grace_s: float = 0.2,
    on_network: bool = False,
    container: ContainerSpec | None = None,
    **run: Any,
) -> Assignment:
    """Return an assignment for a task of service "web", with only loopback unless `on_network`."""
    spec = RunSpec(
        image=image,
        args=command,
        health=health,
        stop_grace_ns=int(grace_s * SECOND_NS),
        container=container or ContainerSpec(network_mode="" if on_network else "none"),
        **run,
    )
    attached = (Attachment(network_id=NetworkId("net"), address=ADDRESS),) if on_network else ()
    return Assignment(
        task=Task(
            id=TaskId(task_id),
            service_id=ServiceId("s1"),
            service_name="web",
            revision=1,
            slot=3,
            address="127.9.16.1",
            status=TaskStatus(state=TaskState.ASSIGNED),
            attachments=attached,
        ),
        spec=ServiceSpec(
            name="web",
            task=TaskSpec(run=spec, engine="docker", limits=limits or Resources()),
        ),
        principal=CLUSTER_PRINCIPAL,
    )


class Bench:
    """A Docker engine for node n1, with a dedicated state directory."""

    def __init__(self, root: Path, dockerd: Dockerd, plane: str = KERNEL) -> None:
        self.env = new_env()
        self.dockerd = dockerd
        # Unique, because other tests may share the dockerd.
        self.node_id = f"n1{secrets.token_hex(4)}"
        self.places = ContainerPaths(root / "containers", self.node_id)
        self.network = Namespaces(self.env, plane)
        self.dependencies = Dependencies()
        self.storage = Storage(DriverPlaces(str(root), str(root)))
        self.filler: ConfinedFiller | None = ConfinedFiller(self.env, self.node_id, "")
        self.engine = self._engine()

    def _engine(self) -> DockerEngine:
        owner = Owner(self.node_id, "cluster")
        setting = DockerEngineConfig(
            owner,
            self.places,
            self.network,
            self.dependencies,
            storage=self.storage,
            filler=self.filler,
        )
        return DockerEngine(
            self.env, DockerApi(self.env, self.dockerd.url), setting, HttpProber(self.env.clock)
        )

    async def run(self, task_id: str, *command: str, **more: Any) -> TaskId:
        """Prepare and start a task."""
        await self.engine.prepare(assignment(task_id, *command, **more), NODE)
        await self.engine.start(TaskId(task_id))
        return TaskId(task_id)

    def recreate_engine(self) -> None:
        """Replace the engine with a new one that uses the same directory."""
        self.engine = self._engine()

    async def restart(self) -> list[ExistingTask]:
        """Replace the engine as an agent restart would, and return the existing tasks."""
        await self.engine.close()
        self.recreate_engine()
        return list(await self.engine.existing())

    def provide_file(self, name: str, data: bytes, kind: FileKind = FileKind.CONFIG) -> None:
        """Provide a config or secret as the leader would, using its name as its ID."""
        self.dependencies.files[name] = FileDependency(id=name, name=name, kind=kind, data=data)

    async def wait_for_exit(self, task_id: str) -> Exit:
        """Wait for a task to exit and return its exit status."""
        async with asyncio.timeout(DEADLINE_S):
            return await self.engine.wait(TaskId(task_id))

    async def wait_for_final_exit(self, task_id: str) -> Exit:
        """Wait for an exit status that is not provisional."""
        await self.wait_for_exit(task_id)
        task = self.engine._get(TaskId(task_id))
        await eventually(lambda: not (task.record.exit and task.record.exit.is_provisional))
        return await self.wait_for_exit(task_id)

    def name(self, task_id: str) -> str:
        """Return the name of a task's container."""
        return f"web.3.{task_id}"

    def output(self, task_id: str) -> str:
        """Return the logs of a task's container, without frame headers."""
        connection = self.dockerd.open()
        try:
            connection.request("GET", f"/containers/{self.name(task_id)}/logs?stdout=1&stderr=1")
            data = connection.getresponse().read()
        finally:
            connection.close()
        payload = b""
        while data:
            size = int.from_bytes(data[4:8], "big")
            payload += data[8 : 8 + size]
            data = data[8 + size :]
        return payload.decode(errors="replace")

    async def wait_for_output(self, task_id: str, text: str) -> str:
        """Wait until the task's logs contain `text`, and return them."""
        await eventually(lambda: text in self.output(task_id))
        return self.output(task_id)

    def container_names(self) -> list[str]:
        """Return the names of this node's containers."""
        return [
            container["Names"][0].lstrip("/")
            for container in self.dockerd.containers()
            if container["Labels"].get("io.skep.node") == self.node_id
        ]


@contextlib.asynccontextmanager
async def bench(root: Path, dockerd: Dockerd, **more: Any) -> AsyncIterator[Bench]:
    harness = Bench(root, dockerd, **more)
    try:
        yield harness
    finally:
        await harness.engine.close()
        dockerd.start()
        dockerd.clear()
        for task_id in list(harness.network.attached):
            await harness.network.detach(TaskId(task_id))
        for link in harness.places.links.glob("*"):
            # Other tests create and remove containers concurrently.
            with contextlib.suppress(FileNotFoundError):
                if harness.network.prefix in str(link.readlink()):
                    ContainerFiles(harness.places).unlink(link.name)
        unmount_tmpfs(harness.places.secrets)
        shutil.rmtree(harness.places.running, ignore_errors=True)


def on_bench(
    root: Path, dockerd: Dockerd, body: Callable[[Bench], Coroutine[Any, Any, None]], **more: Any
) -> None:
    """Run `body` with an engine on a new event loop, and clean up afterward."""

    async def run() -> None:
        async with asyncio.timeout(DEADLINE_S * 4):
            async with bench(root, dockerd, **more) as harness:
                await body(harness)

    asyncio.run(run())


async def eventually(holds: Callable[[], bool], within_s: float = DEADLINE_S) -> None:
    """Poll until the condition is true."""
    deadline = time.monotonic() + within_s
    while not holds():
        assert time.monotonic() < deadline, "timed out waiting for the condition"
        await asyncio.sleep(0.01)


@pytest.fixture(scope="module")
def docker() -> Iterator[Dockerd]:
    """A dockerd with live-restore."""
    if reason := unavailable_reason():
        pytest.skip(reason)
    with dockerd() as engine:
        yield engine
