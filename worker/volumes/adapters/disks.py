"""The `CopyStore` of each engine, which finds its volumes and host paths on the node's disks."""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import cache, partial
from pathlib import Path
from typing import Protocol, TypeVar

from skep.domain.base import TaskId, replace
from skep.domain.options.items import VOLUME_NAME
from skep.domain.spec.storage import Mount
from skep.errors import Retryable
from skep.runtime.env import Env
from skep.worker.engine.adapters.work import in_daemon_thread
from skep.worker.storage.adapters.directories import MARKER, marker_name
from skep.worker.storage.core.copies import Boot, ForeignMount, FoundCopy, KnownCopy, Marker
from skep.worker.volumes.adapters import markers, places

T = TypeVar("T")

# A directory that takes longer to inspect counts as unreadable until it responds.
READ_DEADLINE_S = 1.0
WRITE_DEADLINE_S = 30.0


class EngineVolumes(Protocol):
    """The volumes of a container engine. Methods raise Retryable on failure."""

    async def find(self, names: Collection[str], *, is_complete: bool) -> Sequence[FoundCopy]:
        """Return what the engine knows about the volumes that `CopyStore.scan` selects."""

    async def list_foreign_mounts(self, volumes: Collection[str]) -> Sequence[ForeignMount]:
        """See `CopyStore.list_foreign_mounts`."""

    async def create(self, mount: Mount) -> None:
        """Create a volume if it does not exist."""

    async def protect(self, found: FoundCopy, waiting: Collection[TaskId]) -> None:
        """See `CopyStore.protect`."""


class DiskCopies:
    """A `CopyStore`. `volumes` is a container engine, or the directory of process volumes."""

    def __init__(self, env: Env, volumes: EngineVolumes | Path, boot: Boot) -> None:
        self._env = env
        self._volumes = volumes
        self._boot = boot
        self._blocked: set[str] = set()
        """The directories on which a thread is waiting."""

    async def scan(self, names: Collection[str], *, is_complete: bool) -> Mapping[str, FoundCopy]:
        """See `CopyStore.scan`."""
        paths = {name for name in names if name.startswith("/")}
        listed = [FoundCopy(name=path, directory=path) for path in paths]
        names = set(names) - paths
        if isinstance(self._volumes, Path):
            if is_complete:
                names.update(await self._list_process_volumes(self._volumes))
            valid = filter(VOLUME_NAME.fullmatch, names)
            # No engine vouches for these names, so a volume exists only if its directory does.
            listed += (
                FoundCopy(name=name, directory=str(self._volumes / name), fingerprint=None)
                for name in valid
            )
        elif names or is_complete:
            listed += await self._volumes.find(names, is_complete=is_complete)
        return await self._inspect_all(listed)

    async def list_foreign_mounts(self, volumes: Collection[str] = ()) -> Sequence[ForeignMount]:
        """See `CopyStore.list_foreign_mounts`."""
        if isinstance(self._volumes, Path):
            return ()
        return await self._volumes.list_foreign_mounts(volumes)

    async def inspect(self, name: str, directory: str) -> FoundCopy:
        """See `CopyStore.inspect`."""
        listed = [FoundCopy(name=name, directory=directory)]
        return (await self._inspect_all(listed, is_deep=True))[name]

    async def is_deleted(self, known: KnownCopy) -> bool:
        """See `CopyStore.is_deleted`."""
        search = in_daemon_thread(partial(places.is_deleted, known))
        await asyncio.wait([search], timeout=READ_DEADLINE_S)
        return search.done() and search.result()

    async def mark(self, found: FoundCopy, marker: Marker) -> None:
        """See `CopyStore.mark`."""
        path = self._locate_marker(found)
        assert path is not None, found
        await self._run(partial(markers.write_marker, path, found.marker, marker), found.directory)

    async def create(self, mount: Mount) -> None:
        """See `CopyStore.create`. The process engine creates its volumes, with their owners."""
        if not isinstance(self._volumes, Path):
            await self._volumes.create(mount)

    async def protect(self, found: FoundCopy, waiting: Collection[TaskId]) -> None:
        """See `CopyStore.protect`."""
        assert not isinstance(self._volumes, Path)
        await self._volumes.protect(found, waiting)

    async def _list_process_volumes(self, directory: Path) -> list[str]:
        try:
            return await self._run(partial(os.listdir, directory), str(directory))
        except FileNotFoundError:
            return []

    def _locate_marker(self, found: FoundCopy) -> Path | None:
        if found.name.startswith("/"):
            return None
        is_process = isinstance(self._volumes, Path)
        name = marker_name(found.name) if is_process else MARKER
        return Path(found.directory).with_name(name)

    async def _inspect_all(
        self, listed: Sequence[FoundCopy], *, is_deep: bool = False
    ) -> dict[str, FoundCopy]:
        """Inspect directories in one thread. If it hangs, use a thread for each of the rest."""
        results = {found.name: found for found in listed if found.is_external}
        read_table = cache(places.MountTable)

        def inspect(batch: Sequence[FoundCopy]) -> None:
            for found in batch:
                if found.name in results or found.directory in self._blocked:
                    continue
                self._blocked.add(found.directory)
                with contextlib.suppress(OSError, ValueError):
                    result = markers.inspect_directory(found, self._locate_marker(found))
                    place, points = read_table().locate(found), read_table().points
                    result = replace(result, place=place, mount_points=points, boot=self._boot)
                    if is_deep:
                        result = replace(result, is_empty=not markers.has_files(found.directory))
                    results[found.name] = result
                self._blocked.discard(found.directory)

        if len(results) < len(listed):
            await asyncio.wait(
                [in_daemon_thread(partial(inspect, listed))], timeout=READ_DEADLINE_S
            )
        rest = [f for f in listed if f.name not in results and f.directory not in self._blocked]
        if rest:
            threads = [in_daemon_thread(partial(inspect, (found,))) for found in rest]
            await asyncio.wait(threads, timeout=READ_DEADLINE_S)
        return {f.name: results.get(f.name) or replace(f, is_unreadable=True) for f in listed}

    async def _run(self, work: Callable[[], T], path: str) -> T:
        try:
            return await self._env.clock.within(WRITE_DEADLINE_S, in_daemon_thread(work))
        except TimeoutError:
            raise Retryable(f"the file system of {path} does not respond") from None
