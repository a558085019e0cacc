"""The engines of a node: the process engine, and Docker's where the node has one."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

from skep.domain.base import Struct, TaskId
from skep.domain.spec.service import ENGINES, PROCESS
from skep.runtime.env import Env
from skep.worker.adapters.filling import ConfinedFiller
from skep.worker.agent.actor import Equipment
from skep.worker.engine.dependencies import Dependencies
from skep.worker.engine.docker.core.cleanup import CleanupPolicy
from skep.worker.engine.docker.core.create import Owner
from skep.worker.engine.network import TaskNetwork
from skep.worker.engine.process.adapters.engine import ProcessEngine
from skep.worker.engine.process.adapters.host import may_mount
from skep.worker.engine.process.adapters.prepare import TaskDefaults
from skep.worker.engine.protocol import Engine
from skep.worker.storage.adapters.storage import Storage
from skep.worker.storage.core.driver import DriverPlaces

if TYPE_CHECKING:
    from skep.worker.engine.docker.adapters.engine import DockerEngine
    from skep.worker.images.adapters.node import NodeImages


class EngineSettings(Struct, frozen=True, kw_only=True):
    """The engines' settings. `netproxy` and `docker` are addresses, or "". `containers` is the
    folder of the Docker engine's own files. Without `cleanup` no images are removed. Processes run
    as `process_user` unless their service names a user. `shared` is the folder that all nodes
    share, or "". `launcher` is the socket of the program that starts processes, or "" if this one
    does."""

    node_id: str
    cluster_id: str
    tasks: str
    containers: str = ""
    netproxy: str = ""
    plane: str = "relay"
    docker: str = ""
    process_user: str = ""
    cleanup: CleanupPolicy | None = None
    shared: str = ""
    launcher: str = ""


class Engines:
    """All engines of one node, and what they share. Must be made on a loop."""

    def __init__(self, env: Env, settings: EngineSettings) -> None:
        names = ENGINES if settings.docker else (PROCESS,)
        network = self.network = TaskNetwork(env, settings.netproxy, settings.plane, names)
        dependencies = Dependencies()
        folder = Path(settings.tasks)
        # The folders with the records of the agent and of its engines.
        self.records = (Path(env.disk.folder), folder, _containers(settings))
        self.storage = Storage(DriverPlaces(str(folder.parent), settings.shared))
        defaults = TaskDefaults(
            settings.process_user, self.storage, settings.launcher, bool(settings.docker)
        )
        self.process = ProcessEngine(folder, env, settings.node_id, network, defaults)
        self.docker: DockerEngine | None = None
        if settings.docker:
            self.docker = _docker(env, settings, network, dependencies, self.storage)
        engines: dict[str, Engine] = {self.process.name: self.process}
        if self.docker is not None:
            engines[self.docker.name] = self.docker
        resolver = None if self.docker is None else self.docker.images
        check = None if self.docker is None else self._check_confined_program
        self.equipment = Equipment(engines, dependencies, resolver, network, check_volumes=check)

    async def _check_confined_program(self, task_id: TaskId) -> None:
        assert self.docker is not None
        await self.process.check_confined_program(task_id)
        await self.docker.check_task_volumes(task_id)

    def use_images(self, images: NodeImages) -> None:
        """Have the Docker engine get images there."""
        if self.docker is not None:
            self.docker.images.offers = images
            images.pulled.info = self.docker.images.info
            images.has_image = self.docker.images.has
            images.needs.digest_of = self.docker.images.served_digest
            images.needs.logins = lambda: self.equipment.dependencies.logins.values()
            if self.docker.cleaner is not None:
                self.docker.cleaner.offers = images

    async def close(self) -> None:
        """Close all engines; running tasks keep running."""
        if self.docker is not None:
            await self.docker.close()
        await self.process.close()


def _containers(settings: EngineSettings) -> Path:
    return Path(settings.containers or Path(settings.tasks).parent / "containers")


def _docker(
    env: Env,
    settings: EngineSettings,
    network: TaskNetwork,
    dependencies: Dependencies,
    storage: Storage,
) -> DockerEngine:
    # Its client takes 15 MB of memory, which nodes without containers save.
    from skep.worker.engine.docker.adapters.api import Api
    from skep.worker.engine.docker.adapters.engine import DockerEngine
    from skep.worker.engine.docker.adapters.files import Places
    from skep.worker.engine.docker.adapters.tasks import Setting

    owner = Owner(settings.node_id, settings.cluster_id)
    places = Places(_containers(settings), settings.node_id)
    filler = ConfinedFiller(env, settings.node_id, settings.launcher) if may_mount() else None
    setting = Setting(owner, places, network, dependencies, settings.cleanup, storage, filler)
    return DockerEngine(env, Api(env, settings.docker), setting)
