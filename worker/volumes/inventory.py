"""The copies of one engine: what the node has last seen, and what it remembers about them.

Every scan and every change holds `lock`, and updates `copies` before it releases the lock. A report
is therefore never older than one that was sent before it.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import logging
from collections.abc import Callable, Collection

import msgspec

from skep.domain.base import TaskId, decoder, encode, replace
from skep.domain.rows.copies import LocalCopy
from skep.domain.rows.positions import HeldTask
from skep.errors import Retryable
from skep.runtime.env import Env
from skep.worker.storage.core import copies as rules
from skep.worker.storage.core.copies import CopyStore, FoundCopy, KnownCopy, Marker

log = logging.getLogger(__name__)

_decode = decoder(KnownCopy)


class Unreadable(Retryable):
    """The file system of a copy failed or did not respond."""


class Inventory:
    """The copies of one engine. Hold `lock` while calling a coroutine method.

    `running` returns the node's running tasks, and `on_change` is called when `copies` changes.
    Methods raise Retryable or OSError if the engine or a disk fails.
    """

    def __init__(
        self,
        env: Env,
        engine: str,
        store: CopyStore,
        running: Callable[[], Collection[TaskId]],
        on_change: Callable[[str], None],
    ) -> None:
        self.engine = engine
        self.store = store
        self.lock = asyncio.Lock()
        self.copies: dict[str, LocalCopy] = {}
        self.is_complete = False
        """Whether `copies` has all of the engine's copies."""
        self.known: dict[str, KnownCopy] = {}
        self.job_volumes: list[str] = []
        """The volume of each job in progress. Its directory must not be renamed."""
        self._env = env
        self._running = running
        self._on_change = on_change
        self._on_disk: dict[str, FoundCopy] = {}
        self._emptied: set[str] = set()
        """The copies whose latest writes were in another directory, which has no files now."""
        self._directory = f"copies/{engine}"
        for entry in env.disk.list(self._directory):
            try:
                known = _decode(env.disk.read(f"{self._directory}/{entry}") or b"")
            except (msgspec.DecodeError, OSError) as error:
                log.warning("copy=%s/%s ignored=yes why=%s", engine, entry, error)
                continue
            if self._path(known.name).endswith(f"/{entry}"):
                self.known[known.name] = known

    async def scan(self, names: Collection[str], *, is_complete: bool = False) -> None:
        """Update `copies` for these names, or for all copies."""
        is_complete = is_complete or not self.is_complete
        names = {*names, *self.known} if is_complete else set(names)
        scanned = await self.store.scan(names, is_complete=is_complete)
        for name in sorted({*names, *scanned, *(self.copies if is_complete else ())}):
            on_disk, previous = scanned.get(name), self._on_disk.pop(name, None)
            if on_disk is not None and not is_complete and previous is not None:
                on_disk = replace(on_disk, foreign_user=previous.foreign_user)
            if on_disk is not None:
                self._on_disk[name] = on_disk
            elif (known := self.known.get(name)) and not known.marker.fingerprint:
                # Nothing would tell this copy from a new volume with its name.
                self.forget(name)
            if not rules.is_path(name):
                await self._follow_move(name)
                await self._follow_deletion(name)
                await self._inspect_live_directory(name)
            self._update(name)
        if is_complete and not self.is_complete:
            # Nothing can be said about an unreadable volume that the agent has never seen.
            self.is_complete = all(
                name in self.copies or rules.is_path(name)
                for name, on_disk in scanned.items()
                if on_disk.is_unreadable
            )
            self._on_change(self.engine)

    async def probe(self, names: Collection[str]) -> list[LocalCopy]:
        """Return the current state of some volumes. This needs no lock, and changes nothing."""
        scanned = await self.store.scan(names, is_complete=True)
        copies = (self._describe(name, scanned[name]) for name in names if name in scanned)
        return [copy for copy in copies if copy is not None]

    def find(self, name: str) -> FoundCopy | None:
        """Return the result of the last scan, or None if the directory did not exist."""
        on_disk = self._on_disk.get(name)
        if on_disk is not None and on_disk.is_unreadable:
            raise Unreadable(f"cannot read {rules.describe_name(name)} in {on_disk.directory}")
        return None if on_disk is None or on_disk.fingerprint is None else on_disk

    def identify(self, name: str) -> Marker | None:
        """Return the marker that applied to a copy in the last scan."""
        return rules.identify(self._on_disk.get(name), self.known.get(name))

    def find_path_problem(self, name: str) -> str:
        """Return why tasks must wait for a host path, according to the last scan, or ""."""
        on_disk, known = self._on_disk.get(name), self.known.get(name)
        if on_disk is None or known is None or on_disk.is_unreadable or not rules.is_path(name):
            return ""
        return rules.find_path_problem(on_disk, known)

    def awaits_disk(self, name: str) -> bool:
        """Return whether a disk of a copy is not mounted, which a new ID would give up."""
        unmounted = rules.list_unmounted(self._on_disk.get(name), self.known.get(name))
        return bool(unmounted or self.find_path_problem(name))

    async def claim(self, name: str) -> Marker | None:
        """Give a copy an ID if it has none. Return its marker, or None if it does not exist."""
        marker, on_disk = self.identify(name), self.find(name)
        return marker if on_disk is None or marker is not None else await self.renew(on_disk)

    async def renew(self, on_disk: FoundCopy) -> Marker:
        """Give a directory a new ID, and no history."""
        marker = rules.bind(Marker(id=self._env.ids.new_id()), on_disk)
        await self.write(on_disk.name, marker, writers=())
        log.info("copy=%s id=%s directory=%s", on_disk.name, marker.id, on_disk.directory)
        return marker

    async def write(
        self,
        name: str,
        marker: Marker,
        *,
        writers: tuple[TaskId, ...] | None = None,
        last_task: HeldTask | None = None,
    ) -> None:
        """Store a copy's marker, and remember its directory as the one with the latest writes."""
        on_disk, previous = self._on_disk[name], self.known.get(name)
        place = on_disk.place
        if previous is not None and previous.marker.id == marker.id:
            if writers is None:
                mounts = (point for point in place.mounts if point in previous.place.mounts)
                place = replace(place, mounts=tuple(mounts))
            # Any other directory is older from now on, even if a stale one has been accepted.
            marker = replace(marker, generation=max(marker.generation, previous.generation))
            if (copy := self.copies.get(name)) and copy.live_directory:
                marker = replace(
                    marker, starts=max(marker.starts or 0, previous.marker.starts or 0)
                )
            writers = previous.writers if writers is None else writers
            last_task = last_task or previous.last_task
        if on_disk.can_mark and marker != on_disk.marker:
            await self.store.mark(on_disk, marker)
            self._on_disk[name] = replace(on_disk, marker=marker)
        known = KnownCopy(
            engine=self.engine,
            name=name,
            directory=on_disk.directory,
            place=place,
            marker=marker,
            is_marked=on_disk.can_mark,
            generation=marker.generation,
            writers=writers or (),
            last_task=last_task,
            boot=on_disk.boot,
        )
        await self._remember(known, is_required=not on_disk.can_mark or bool(writers))

    async def release(self, name: str, task_ids: Collection[TaskId]) -> None:
        """Record that tasks have stopped writing, in the directory that they wrote to."""
        known = self.known.get(name)
        if known is None or set(task_ids).isdisjoint(known.writers):
            return
        generation, marker = known.generation + 1, known.marker
        if known.is_marked:
            with contextlib.suppress(Retryable, OSError):
                on_disk = await self.store.inspect(name, known.directory)
                if on_disk.marker is not None and on_disk.fingerprint == marker.fingerprint:
                    marker = replace(on_disk.marker, generation=generation)
                    await self.store.mark(on_disk, marker)
                    if (current := self._on_disk.get(name)) and current.marker == on_disk.marker:
                        is_same = current.fingerprint == on_disk.fingerprint
                        self._on_disk[name] = (
                            replace(current, marker=marker) if is_same else current
                        )
        elif (copy := self.copies.get(name)) and not copy.live_directory:
            marker = replace(marker, generation=generation)
        writers = tuple(task_id for task_id in known.writers if task_id not in task_ids)
        known = replace(known, marker=marker, generation=generation, writers=writers)
        await self._remember(known, is_required=False)

    async def protect(self, name: str, waiting: Collection[TaskId] = ()) -> None:
        """Apply `CopyStore.protect` to an intact copy that no job is using."""
        on_disk, copy = self._on_disk.get(name), self.copies.get(name)
        if not (on_disk and on_disk.is_listed and on_disk.can_mark) or name in self.job_volumes:
            return
        if copy and copy.id and not copy.live_directory:
            await self.store.protect(on_disk, waiting)
            await self.scan((name,))

    def forget(self, name: str) -> None:
        """Forget a volume that has been deleted, or that a host path was used."""
        if self.known.pop(name, None) is not None:
            self._env.disk.remove(self._path(name))

    async def _follow_move(self, name: str) -> None:
        """Accept the new directory of a copy that was moved after its last writes."""
        on_disk, known = self._on_disk.get(name), self.known.get(name)
        if on_disk is None or known is None or on_disk.is_unreadable or on_disk.fingerprint is None:
            return
        marker = rules.identify(on_disk, known)
        if marker is None or marker.is_replacing or marker.id != known.marker.id:
            return
        bound = rules.bind(marker, on_disk)
        is_moved = (bound, on_disk.directory, on_disk.boot) != (marker, known.directory, known.boot)
        # The marker is behind if its disk was not mounted when the last writer was released.
        if (is_moved or marker.generation < known.generation) and not rules.is_stale(
            on_disk, marker, known
        ):
            with contextlib.suppress(Retryable, OSError):
                await self.write(name, bound)

    async def _follow_deletion(self, name: str) -> None:
        """Give up a deleted directory, which keeping its tasks running would not protect."""
        on_disk, known = self._on_disk.get(name), self.known.get(name)
        if known is None or (on_disk and on_disk.is_unreadable) or self.identify(name) is not None:
            return
        if known.writers and await self.store.is_deleted(known):
            await self.release(name, known.writers)

    async def _inspect_live_directory(self, name: str) -> None:
        """Find out whether anything is left where a diverged copy was last written."""
        copy = self._describe(name, self._on_disk.get(name))
        directory = copy.live_directory if copy and copy.live_directory != copy.directory else ""
        if directory and (await self.store.inspect(name, directory)).is_empty:
            self._emptied.add(name)
        else:
            self._emptied.discard(name)

    async def _remember(self, known: KnownCopy, *, is_required: bool) -> None:
        """Save a record. One that is not required is kept in memory if the disk is full."""
        if known != self.known.get(known.name):
            try:
                await self._env.disk.replace(self._path(known.name), encode(known))
            except (OSError, Retryable) as error:
                if is_required:
                    raise
                log.warning("copy=%s saved=no why=%s", known.name, error)
            self.known[known.name] = known
        self._update(known.name)

    def _describe(self, name: str, on_disk: FoundCopy | None) -> LocalCopy | None:
        known = self.known.get(name)
        if on_disk is None or not on_disk.is_unreadable:
            running = self._running() if known and known.writers else ()
            copy = rules.describe(self.engine, on_disk, known, running)
            if copy and copy.live_directory and name in self._emptied:
                return replace(copy, is_live_empty=True)
            return copy
        if name in self.copies or known is None:
            return self.copies.get(name)
        return LocalCopy(name=name, engine=self.engine, id=known.marker.id)

    def _update(self, name: str) -> None:
        copy = self._describe(name, self._on_disk.get(name))
        if copy != self.copies.get(name):
            if copy is None:
                del self.copies[name]
            else:
                self.copies[name] = copy
            self._on_change(self.engine)

    def _path(self, name: str) -> str:
        return f"{self._directory}/{hashlib.sha256(name.encode()).hexdigest()[:32]}"
