"""A node's engines: the process engine, and the Docker engine if the node has one."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

from skep.domain.base import Struct, TaskId
from skep.domain.messages.session import ImageRequest, ImageResponse
from skep.domain.spec.service import ENGINES, PROCESS
from skep.domain.spec.storage import LOCAL
from skep.errors import Retryable
from skep.runtime.env import Env
from skep.runtime.pressure import DEFAULT_DISK_PERCENT
from skep.worker.agent.actor import AgentRuntime
from skep.worker.engine.adapters.secret_store import PersistentSecretStore
from skep.worker.engine.dependencies import Dependencies
from skep.worker.engine.docker.adapters.hostpaths import HostPaths
from skep.worker.engine.docker.core.cleanup import CleanupPolicy
from skep.worker.engine.docker.core.create import Owner
from skep.worker.engine.network import TaskNetwork
from skep.worker.engine.process.adapters.engine import ProcessEngine
from skep.worker.engine.process.adapters.host import can_mount
from skep.worker.engine.process.adapters.prepare import TaskDefaults
from skep.worker.engine.process.adapters.proc import read_startup_id
from skep.worker.engine.protocol import Engine, SaveLogs
from skep.worker.logs.adapters.directory import LogDirectory
from skep.worker.logs.lazy import LazyLogStore
from skep.worker.storage.adapters.directories import VOLUMES
from skep.worker.storage.adapters.storage import Storage
from skep.worker.storage.core.copies import Boot, CopyStore
from skep.worker.storage.core.driver import DriverPlaces
from skep.worker.volumes.adapters.disks import DiskCopies, read_fingerprint
from skep.worker.volumes.adapters.filling import ConfinedFiller
from skep.worker.volumes.core.jobs import VolumeRef
from skep.worker.volumes.shipper import ShippedFiles

if TYPE_CHECKING:
    from skep.worker.engine.docker.adapters.engine import DockerEngine
    from skep.worker.images.adapters.node import NodeImages

LOGS_DIRECTORY = "retained-logs"
"""The store of retained logs, relative to the agent's directory."""


class EngineSettings(Struct, frozen=True, kw_only=True):
    """Configuration of a node's engines."""

    node_id: str
    cluster_id: str
    tasks: str
    """Directory for the process engine's tasks."""
    containers: str = ""
    """Directory for the files of Skep's Docker engine adapter."""
    netproxy: str = ""
    """The netproxy address, or "" if there is none."""
    plane: str = "relay"
    docker: str = ""
    """Address of the Docker daemon, or "" if there is none."""
    process_user: str = ""
    """Default user for process tasks whose service does not specify one."""
    cleanup: CleanupPolicy | None = None
    """Image cleanup policy. If None, images are never removed."""
    shared: str = ""
    """Shared storage directory, or "" if there is none."""
    launcher: str = ""
    """Socket of the launcher that starts processes, or "" if the agent starts them itself."""
    disk_percent: int = DEFAULT_DISK_PERCENT
    """The threshold for disk pressure, which retained logs do not cross."""


class Engines:
    """All engines of one node and their shared state. Must be created on the event loop."""

    def __init__(self, env: Env, settings: EngineSettings) -> None:
        names = ENGINES if settings.docker else (PROCESS,)
        network = self.network = TaskNetwork(env, settings.netproxy, settings.plane, names)
        secrets = PersistentSecretStore(settings.node_id)
        dependencies = Dependencies(secrets)
        directory = Path(settings.tasks)
        # Directories that hold the records of the agent and its engines.
        self.records = (Path(env.disk.directory), directory, _containers_directory(settings))
        self.storage = Storage(DriverPlaces(str(directory.parent), settings.shared))
        defaults = TaskDefaults(
            settings.process_user, self.storage, settings.launcher, bool(settings.docker), secrets
        )
        self.process = ProcessEngine(directory, env, settings.node_id, network, defaults)
        self.docker: DockerEngine | None = None
        self._images: NodeImages | None = None
        if settings.docker:
            self.docker = _create_docker_engine(env, settings, self, dependencies)
        engines: dict[str, Engine] = {self.process.name: self.process}
        if self.docker is not None:
            engines[self.docker.name] = self.docker
        resolver = None if self.docker is None else self.docker.images
        check = None if self.docker is None else self._check_confined_program
        self.runtime = AgentRuntime(
            engines,
            dependencies,
            resolver,
            network,
            log_store=_create_log_store(env, settings),
            check_volumes=check,
            check_job_volume=self._check_job_volume,
            check_mounts=None if self.docker is None else self.docker.check_task_volumes,
            probe_paths=HostPaths(env).probe,
            copies=self._create_copy_stores(env),
            shipped_files=_create_shipments(env, self.docker, dependencies, self.storage),
            pings={} if self.docker is None else {self.docker.name: self.docker.ping},
            check_image=self._check_image,
            list_running=None if self.docker is None else self.docker.list_running,
            list_unlisted=frozenset if self.docker is None else self.docker.list_unlisted,
        )

    def _create_copy_stores(self, env: Env) -> dict[str, CopyStore]:
        boot = Boot(id=read_startup_id(), disk=read_fingerprint(str(env.disk.directory)) or "")
        directory = Path(self.storage.places.own, VOLUMES)
        stores: dict[str, CopyStore] = {PROCESS: DiskCopies(env, directory, boot)}
        if self.docker is not None:
            stores[self.docker.name] = DiskCopies(env, self.docker.volumes, boot)
        return stores

    async def _check_confined_program(self, task_id: TaskId) -> None:
        assert self.docker is not None
        await self.process.check_confined_program(task_id)
        await self.docker.check_task_volumes(task_id)

    async def _check_job_volume(self, volume: VolumeRef) -> None:
        driver = self.storage.driver(volume.driver, has_options=bool(volume.driver_options))
        is_in_engine = driver is None or (volume.driver in ("", LOCAL) and volume.engine != PROCESS)
        if self.docker is not None and is_in_engine:
            await self.docker.volumes.check_access(volume.name)

    async def _check_image(self, request: ImageRequest) -> ImageResponse:
        if self._images is None:
            raise Retryable("cannot query the registry: this node is still starting")
        return await self._images.pull_cache.check(request)

    def save_logs_with(self, save_logs: SaveLogs) -> None:
        """Set the function that the engines call before they delete logs."""
        self.process.leftovers.save_logs = save_logs
        if self.docker is not None:
            self.docker.save_logs = save_logs

    def use_images(self, images: NodeImages) -> None:
        """Configure the Docker engine to get images from `images`."""
        self._images = images
        if self.docker is not None:
            self.docker.images.offers = images
            images.pull_cache.info = self.docker.images.info
            images.has_image = self.docker.images.has
            images.needs.digest_of = self.docker.images.served_digest
            images.needs.logins = lambda: self.runtime.dependencies.logins.values()
            if self.docker.cleaner is not None:
                self.docker.cleaner.offers = images

    async def close(self) -> None:
        """Close all engines. Running tasks are not affected."""
        if self.docker is not None:
            await self.docker.close()
        await self.process.close()


def _create_log_store(env: Env, settings: EngineSettings) -> LazyLogStore:
    directory = Path(env.disk.directory, LOGS_DIRECTORY)
    return LazyLogStore(env, LogDirectory(directory, settings.disk_percent))


def _containers_directory(settings: EngineSettings) -> Path:
    return Path(settings.containers or Path(settings.tasks).parent / "containers")


def _create_shipments(
    env: Env, docker: DockerEngine | None, dependencies: Dependencies, storage: Storage
) -> ShippedFiles | None:
    if docker is None or not can_mount():
        return None
    from skep.worker.volumes.adapters.shipments import DockerShipments

    return DockerShipments(env, docker, dependencies, storage)


def _create_docker_engine(
    env: Env, settings: EngineSettings, engines: Engines, dependencies: Dependencies
) -> DockerEngine:
    # Imported lazily: the Docker client needs 15 MB of memory, which nodes without containers can
    # save.
    from skep.worker.engine.docker.adapters.api import DockerApi
    from skep.worker.engine.docker.adapters.engine import DockerEngine
    from skep.worker.engine.docker.adapters.files import ContainerPaths
    from skep.worker.engine.docker.adapters.tasks import DockerEngineConfig

    owner = Owner(settings.node_id, settings.cluster_id)
    places = ContainerPaths(_containers_directory(settings), settings.node_id)
    filler = ConfinedFiller(env, settings.node_id, settings.launcher) if can_mount() else None
    setting = DockerEngineConfig(
        owner,
        places,
        engines.network,
        dependencies,
        settings.cleanup,
        engines.storage,
        filler,
        HostPaths(env),
    )
    return DockerEngine(env, DockerApi(env, settings.docker), setting, engines.process.prober)
