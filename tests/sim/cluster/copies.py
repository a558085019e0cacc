"""A simulated machine's directories, as the agent's `CopyStore` sees them."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence

from skep.domain.base import TaskId
from skep.domain.spec.service import DOCKER
from skep.domain.spec.storage import Mount
from skep.domain.storage import is_engine_generated
from skep.errors import Retryable
from skep.worker.storage.core.copies import ForeignMount, FoundCopy, KnownCopy, Marker, Place
from tests.sim.cluster.volumes import Directory, MachineVolumes


async def _respond() -> None:
    """Stand in for an engine that always responds."""


class SimCopyStore:
    """The volumes of `engine`, which is one of the machine's `engines`.

    `reach` sends a request to the engine.
    """

    def __init__(
        self,
        volumes: MachineVolumes,
        engine: str,
        engines: Sequence[str],
        reach: Callable[[], Awaitable[None]] = _respond,
        list_strays: Callable[[], list[ForeignMount]] = list,
    ) -> None:
        self._list_strays = list_strays
        self._reach = reach
        self._volumes = volumes
        self._engine = engine
        self._default_engine = DOCKER if DOCKER in engines else engines[0]

    async def scan(self, names: Collection[str], *, is_complete: bool) -> Mapping[str, FoundCopy]:
        if is_complete or not all(name.startswith("/") for name in names):
            await self._reach()
        on_disk = {
            name: FoundCopy(name=name, directory=name, fingerprint=None)
            for name in names
            if name.startswith("/")
        }
        for name, directory in self._volumes.local.items():
            is_own = (directory.engine or self._default_engine) == self._engine
            is_listed = name in names or (is_complete and not is_engine_generated(name))
            if name in on_disk or (is_own and is_listed and not name.startswith("/")):
                on_disk[name] = self._describe(directory, self._volumes.locate(name, self._engine))
        return on_disk

    async def list_foreign_mounts(self, volumes: Collection[str] = ()) -> Sequence[ForeignMount]:
        await self._reach()
        local = self._volumes.local
        listed = [ForeignMount(volume=name) for name in local if local[name].foreign_user]
        return listed + self._list_strays()

    async def inspect(self, name: str, directory: str) -> FoundCopy:
        files = self._volumes.find_at(name, self._engine, directory)
        return (
            self._describe(files, directory)
            if files is not None
            else FoundCopy(name=name, is_empty=True)
        )

    async def is_deleted(self, known: KnownCopy) -> bool:
        return False

    async def mark(self, on_disk: FoundCopy, marker: Marker) -> None:
        files = self._volumes.find_at(on_disk.name, self._engine, on_disk.directory)
        if files is None or files.marker != on_disk.marker:
            raise Retryable(f"{on_disk.directory} has changed")
        files.marker = marker

    async def create(self, mount: Mount) -> None:
        await self._reach()
        new = Directory(self._volumes.machine, mount.source, engine=self._engine)
        self._volumes.local.setdefault(mount.source, new)

    async def protect(self, on_disk: FoundCopy, waiting: Collection[TaskId]) -> None:
        await self._reach()
        if (files := self._volumes.local.get(on_disk.name)) and not files.foreign_user:
            files.is_protected = True

    def _describe(self, files: Directory, path: str) -> FoundCopy:
        is_volume, fingerprint = not files.name.startswith("/"), self._volumes.stamp(files)
        # Host paths are on the disk that `unmount_disk` takes away.
        mount_point = "'/srv'" if self._volumes.is_disk_mounted else "'/'"
        return FoundCopy(
            name=files.name,
            place=Place(mount_point=mount_point),
            mount_points=frozenset(("'/'", mount_point)),
            boot=self._volumes.boot,
            directory=path,
            fingerprint=fingerprint,
            parent=fingerprint if is_volume else "",
            marker=files.marker,
            can_mark=is_volume,
            is_listed=self._engine == DOCKER and not files.is_protected,
            is_empty=not files.generations,
            foreign_user=files.foreign_user,
        )
