"""The restic commands that Skep uses, with the same results on all supported versions."""

from __future__ import annotations

import contextlib
import re
import tempfile
from collections.abc import AsyncIterator, Collection, Iterator, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from pathlib import Path
from typing import TypeVar

import msgspec

from skep.domain.messages.backups import BackupResult, Repository
from skep.restic.backend import find_executable, open_backend
from skep.restic.errors import Failure, ResticError
from skep.restic.process import Limits, ResticProcess, start_process
from skep.runtime.pressure import Pressure
from skep.runtime.space import NoSpace, SpaceGuard

T = TypeVar("T")

HOST = "skep"
"""The host name in every snapshot, whichever node saved it."""
CONFINED_EXECUTABLE = "/restic"
"""The path of restic in `Restic.root`."""
# Keeps the command line far below the kernel's limit.
FORGET_BATCH = 1000
_SNAPSHOT_ID = re.compile(r"[0-9a-f]{64}")


class Snapshot(msgspec.Struct, frozen=True, kw_only=True):
    """A snapshot, which may be incomplete. Its writer chose every field except the ID."""

    id: str
    time: datetime
    paths: tuple[str, ...] = ()
    tags: tuple[str, ...] = ()

    @property
    def time_ns(self) -> int:
        """When the backup started, in nanoseconds since the Unix epoch."""
        return round(self.time.timestamp() * 1e6) * 1000


class _Statistics(msgspec.Struct):
    total_size: int = 0


@dataclass(frozen=True)
class Restic:
    """Runs commands on one repository.

    Every method raises ResticError on failure, and stops restic if it is canceled. No cache
    outlives a command. Reads take no lock, so they also work on a full or read-only destination.
    """

    repository: Repository
    limits: Limits = field(default_factory=Limits)
    root: str = ""
    """A directory to confine restic to. It must have CONFINED_EXECUTABLE, and /tmp in memory."""

    async def init(self) -> bool:
        """Create the repository unless it exists. Return whether it was created."""
        try:
            await self._run("cat", "config", "--no-lock")
        except ResticError as error:
            if error.failure is not Failure.MISSING:
                raise
            await self._run("init")
            return True
        return False

    async def unlock(self, *, remove_all: bool = False) -> None:
        """Remove stale locks.

        The lock of a process that was killed on another host only becomes stale after 30 minutes.
        Set `remove_all` if nothing else can be writing to the repository.
        """
        await self._run("unlock", *(("--remove-all",) if remove_all else ()))

    async def snapshots(self, *snapshot_ids: str) -> list[Snapshot]:
        """Return the given snapshots, or all of them, oldest first."""
        output = await self._run("snapshots", "--no-lock", "--json", *map(_check_id, snapshot_ids))
        snapshots = []
        for entry in _decode(output, list[msgspec.Raw]):
            # One malformed snapshot must not hide the others.
            with contextlib.suppress(msgspec.DecodeError):
                snapshots.append(msgspec.json.decode(entry, type=Snapshot))
        return sorted(snapshots, key=lambda snapshot: snapshot.time_ns)

    async def save_stream(
        self, chunks: AsyncIterator[bytes], filename: str, *, tags: Collection[str] = ()
    ) -> BackupResult:
        """Save a stream as a snapshot with one file.

        No snapshot is saved if `chunks` raises an error or is empty. The caller must limit how long
        `chunks` can block.
        """
        arguments = (
            "--host",
            HOST,
            "--force",
            "--stdin",
            f"--stdin-filename={filename}",
            *(f"--tag={tag}" for tag in tags),
        )
        with self._temporary_cache() as cache:
            async with self._start("backup", *arguments, cache=cache) as process:
                if not (size_bytes := await process.feed(chunks)):
                    raise ResticError(Failure.INCOMPLETE, "the dump is empty")
                output = await process.finish()
            snapshot_id = await self._find_saved_id(output, cache)
        return BackupResult(snapshot_id=snapshot_id, size_bytes=size_bytes, file_count=1)

    async def save_directory(
        self,
        path: Path,
        *,
        parent: str = "",
        tags: Collection[str] = (),
        exclude: Sequence[str] = (),
    ) -> str:
        """Save a directory as the only top-level entry of a snapshot, and return the snapshot's ID.

        Files that are deleted during the backup are omitted. Any other read error is a failure.

        Args:
            path: The directory. If `root` is set, it must be directly below the root.
            parent: A snapshot from which to copy the files that have unchanged metadata. By
                default, every file is read.
            tags: Tags for the snapshot.
            exclude: restic's patterns for the absolute paths to omit.
        """
        arguments = (
            *("backup", "--host", HOST, f"--parent={_check_id(parent)}" if parent else "--force"),
            *(f"--tag={tag}" for tag in sorted(tags)),
            *(f"--exclude={pattern}" for pattern in exclude),
            *("--", path.name),
        )
        # With --json, version 0.14 omits the reason why a file was unreadable.
        with self._temporary_cache() as cache:
            async with self._start(*arguments, cache=cache, directory=str(path.parent)) as process:
                output = await process.finish()
            return await self._find_saved_id(output, cache)

    async def restore(self, snapshot_id: str, target: str, *, sparse: bool = False) -> None:
        """Extract a snapshot into an empty directory. `sparse` requires version 0.15."""
        options = ("--no-lock", "--target", target, *(("--sparse",) if sparse else ()))
        with self._temporary_cache() as cache:
            await self._run("restore", *options, _check_id(snapshot_id), cache=cache)

    @contextlib.asynccontextmanager
    async def dump(self, snapshot_id: str, filename: str) -> AsyncIterator[AsyncIterator[bytes]]:
        """Yield the content of a file. It is complete only if the iterator ends without error."""
        path = "/" + filename.lstrip("/")
        async with self._start("dump", "--no-lock", _check_id(snapshot_id), path) as process:
            yield process.read()

    async def read_back(self, snapshot_id: str) -> int:
        """Download and authenticate all data of a snapshot, and return its size in bytes."""
        selection = ("--no-lock", _check_id(snapshot_id))
        # The cache starts empty, and saves one request per directory.
        with self._temporary_cache() as cache:
            try:
                await self._run("dump", *selection, "/", cache=cache, discard=True)
            except ResticError as error:
                if "archive/tar" not in error.detail and "ACL" not in error.detail:
                    raise
                # The tar format cannot represent every extended attribute. zip is slower.
                await self._run("dump", "--archive=zip", *selection, "/", cache=cache, discard=True)
            # `dump` exits with 0 when it cannot load a directory, but `stats` does not.
            output = await self._run("stats", "--json", *selection, cache=cache)
        return _decode(output, _Statistics).total_size

    async def check(self) -> None:
        """Download and authenticate the whole repository. Nothing may be writing to it."""
        with self._temporary_cache() as cache:
            await self._run("check", "--no-lock", "--read-data", cache=cache, discard=True)

    async def forget(self, snapshot_ids: Collection[str]) -> None:
        """Delete snapshots, if they exist, and all data that no remaining snapshot uses.

        Nothing else may be writing to the repository, because all locks are removed first. No data
        is deleted from a repository that has both a corrupt and an intact copy of the same blob.
        """
        forgotten = sorted(map(_check_id, snapshot_ids))
        await self.unlock(remove_all=True)
        for start in range(0, len(forgotten), FORGET_BATCH):
            await self._run("forget", *forgotten[start : start + FORGET_BATCH])
        # `forget` can exit with 0 although the server has rejected the deletion.
        if forgotten and {snapshot.id for snapshot in await self.snapshots()} & set(forgotten):
            raise ResticError(Failure.DENIED, "the destination did not delete expired snapshots")
        with self._temporary_cache() as cache:
            # `prune` keeps one copy of a duplicate blob without reading it, and any writer can add
            # a copy. Duplicates are rare, so reading the whole repository is affordable.
            plan = await self._run("prune", "--dry-run", "--verbose", cache=cache)
            if "duplicate" in plan or not re.search("^used:", plan, re.MULTILINE):
                await self.check()
            try:
                await self._run("prune", cache=cache)
            except ResticError as error:
                if error.failure is not Failure.FULL:
                    raise
                # Repacking needs space, but deleting entirely unused packs does not.
                await self.unlock(remove_all=True)
                await self._run("prune", "--max-repack-size=0", cache=cache)

    async def version(self) -> tuple[int, ...]:
        """Return restic's major and minor version."""
        return tuple(map(int, re.findall(r"\d+", await self._run("version"))[:2]))

    async def _find_saved_id(self, output: str, cache: str) -> str:
        """Return the full ID of a new snapshot, of which restic prints only a prefix."""
        if saved := re.search(r"^snapshot ([0-9a-f]{8,64}) saved$", output, re.MULTILINE):
            # The cache avoids a second command, which would have to derive the key again.
            snapshot_ids = _list_cached(cache) or [entry.id for entry in await self.snapshots()]
            matches = [name for name in snapshot_ids if name.startswith(saved[1])]
            if len(matches) == 1:
                return _check_id(matches[0])
        raise ResticError(Failure.INCOMPLETE, "restic did not report a new snapshot")

    @contextlib.contextmanager
    def _temporary_cache(self) -> Iterator[str]:
        """Yield an empty directory, or "" if there is no space for it."""
        parent = f"{self.root}/tmp" if self.root else None
        with contextlib.ExitStack() as stack:
            cache = ""
            with contextlib.suppress(OSError):
                if not self.root:
                    SpaceGuard(tempfile.gettempdir()).check()
                cache = stack.enter_context(
                    tempfile.TemporaryDirectory("", "skep-restic-", parent, True)
                )
            yield cache

    async def _run(self, *arguments: str, cache: str = "", discard: bool = False) -> str:
        async with self._start(*arguments, cache=cache, discard=discard) as process:
            return await process.finish()

    @contextlib.asynccontextmanager
    async def _start(
        self, *arguments: str, cache: str = "", directory: str = "/", discard: bool = False
    ) -> AsyncIterator[ResticProcess]:
        command: Sequence[str] = ("chroot", self.root, CONFINED_EXECUTABLE)
        if not self.root:
            command = (find_executable("restic", "restic"),)
        cache_option = f"--cache-dir={cache.removeprefix(self.root)}" if cache else "--no-cache"
        async with contextlib.AsyncExitStack() as stack:
            if cache and not self.root:
                await stack.enter_async_context(_limit_cache(cache))
            try:
                backend = stack.enter_context(open_backend(self.repository, self.root))
                argv = (*command, cache_option, *backend.arguments, *arguments)
                process = await stack.enter_async_context(
                    start_process(argv, backend, self.limits, directory=directory, discard=discard)
                )
            except (OSError, ValueError) as error:
                raise ResticError(Failure.OTHER, f"cannot start it: {error}") from None
            yield process


@contextlib.asynccontextmanager
async def _limit_cache(cache: str) -> AsyncIterator[None]:
    try:
        async with SpaceGuard(cache, Pressure.CRITICAL).watch():
            yield
    except NoSpace as error:
        raise ResticError(Failure.OTHER, f"its cache does not fit: {error}") from None


def _list_cached(cache: str) -> list[str]:
    return [path.name for path in Path(cache).glob("*/snapshots/*/*")] if cache else []


def _check_id(snapshot_id: str) -> str:
    if not _SNAPSHOT_ID.fullmatch(snapshot_id):
        raise ResticError(Failure.OTHER, f"invalid snapshot ID {snapshot_id[:80]!r}")
    return snapshot_id


def _decode(output: str, schema: type[T]) -> T:
    try:
        return msgspec.json.decode(output.strip().rpartition("\n")[2], type=schema)
    except msgspec.DecodeError as error:
        raise ResticError(Failure.OTHER, f"unexpected output: {error}") from None
