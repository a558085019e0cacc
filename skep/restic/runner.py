"""The restic commands that Skep uses, with the same results on all supported versions."""

from __future__ import annotations

import contextlib
import os
import re
import shutil
import tempfile
from collections.abc import AsyncIterator, Collection, Iterator, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from pathlib import Path
from typing import Annotated, NamedTuple, TypeVar

import msgspec

from skep.domain.messages.backups import BackupResult, Repository
from skep.restic.backend import find_executable, open_backend
from skep.restic.errors import Failure, ResticError
from skep.restic.process import Limits, ResticProcess, start_process
from skep.runtime.confinement.grant import SCRATCH, Grant, locate_volume
from skep.runtime.space import NoSpace, SpaceGuard

T = TypeVar("T")

HOST = "skep"
"""The host name in every snapshot, whichever node saved it."""
# Keeps the command line far below the kernel's limit.
FORGET_BATCH = 1000
_SNAPSHOT_ID = re.compile(r"[0-9a-f]{64}")
# Enough for 10,000 snapshots. Decoding needs far more memory for a short value than its text does.
_JSON_VALUES_LIMIT = 500_000
# With less space than this, restic runs without a cache.
_CACHE_BYTES = 256 << 20


class Snapshot(msgspec.Struct, frozen=True, kw_only=True):
    """A snapshot, which may be incomplete. Its writer chose every field except the ID."""

    id: Annotated[str, msgspec.Meta(pattern=r"^[0-9a-f]{64}\Z")]
    time: Annotated[datetime, msgspec.Meta(tz=True)]
    paths: tuple[str, ...] = ()
    tags: tuple[str, ...] = ()

    @property
    def time_ns(self) -> int:
        """When the backup started, in nanoseconds since the Unix epoch."""
        return round(self.time.timestamp() * 1e6) * 1000


class _Statistics(msgspec.Struct):
    total_size: Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)] = 0


class Volume(NamedTuple):
    """The directory that a command saves or restores. No other command can access any."""

    directory: str
    has_privileged_xattrs: bool = False
    """See `Grant.privileged_xattrs`."""


class _Scratch(NamedTuple):
    """The private directory of one or more commands, which is "" if it could not be created."""

    path: str
    has_cache: bool


@dataclass(frozen=True)
class Restic:
    """Runs commands on one repository, each confined to what it needs.

    Every method raises ResticError on failure, and stops restic if it is canceled. No cache
    outlives a command. Reads take no lock, so they also work on a full or read-only destination.
    """

    repository: Repository
    limits: Limits = field(default_factory=Limits)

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
        with _open_scratch() as cache:
            async with self._start("backup", *arguments, cache=cache) as process:
                if not (size_bytes := await process.feed(chunks)):
                    raise ResticError(Failure.INCOMPLETE, "the dump is empty")
                output = await process.finish()
            snapshot_id = await self._find_saved_id(output, cache)
        return BackupResult(snapshot_id=snapshot_id, size_bytes=size_bytes, file_count=1)

    async def save_directory(
        self,
        volume: Volume,
        *,
        parent: str = "",
        tags: Collection[str] = (),
        exclude: Sequence[str] = (),
    ) -> str:
        """Save a directory as the only top-level entry of a snapshot, and return the snapshot's ID.

        Files that are deleted during the backup are omitted. Any other read error is a failure.

        Args:
            volume: The directory.
            parent: A snapshot from which to copy the files that have unchanged metadata. By
                default, every file is read.
            tags: Tags for the snapshot.
            exclude: restic's patterns for the absolute paths to omit; see `locate_volume`.
        """
        arguments = (
            *("backup", "--host", HOST, f"--parent={_check_id(parent)}" if parent else "--force"),
            *(f"--tag={tag}" for tag in sorted(tags)),
            *(f"--exclude={pattern}" for pattern in exclude),
            *("--", f"../{os.path.basename(locate_volume(volume.directory))}"),
        )
        grant = Grant(reads_volume=True, privileged_xattrs=volume.has_privileged_xattrs)
        # With --json, version 0.14 omits the reason why a file was unreadable.
        with _open_scratch() as cache:
            access = (volume.directory, grant)
            async with self._start(*arguments, cache=cache, access=access) as process:
                output = await process.finish()
            return await self._find_saved_id(output, cache)

    async def restore(self, snapshot_id: str, volume: Volume, *, sparse: bool = False) -> None:
        """Extract a snapshot into an empty directory. `sparse` requires version 0.15."""
        arguments = (
            *("restore", "--no-lock", "--target", locate_volume(volume.directory)),
            *(*(("--sparse",) if sparse else ()), _check_id(snapshot_id)),
        )
        grant = Grant(writes_volume=True, privileged_xattrs=volume.has_privileged_xattrs)
        with _open_scratch() as cache:
            access = (volume.directory, grant)
            async with self._start(*arguments, cache=cache, access=access) as process:
                await process.finish()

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
        with _open_scratch() as cache:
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
        with _open_scratch() as cache:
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
        with _open_scratch() as cache:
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
        return tuple(map(int, re.findall(r"\d{1,4}", await self._run("version"))[:2]))

    async def _find_saved_id(self, output: str, cache: _Scratch) -> str:
        """Return the full ID of a new snapshot, of which restic prints only a prefix."""
        if saved := re.search(r"^snapshot ([0-9a-f]{8,64}) saved$", output, re.MULTILINE):
            # The cache avoids a second command, which would have to derive the key again.
            snapshot_ids = _list_cached(cache) or [entry.id for entry in await self.snapshots()]
            matches = [name for name in snapshot_ids if name.startswith(saved[1])]
            if len(matches) == 1:
                return _check_id(matches[0])
        raise ResticError(Failure.INCOMPLETE, "restic did not report a new snapshot")

    async def _run(
        self, *arguments: str, cache: _Scratch | None = None, discard: bool = False
    ) -> str:
        async with self._start(*arguments, cache=cache, discard=discard) as process:
            return await process.finish()

    @contextlib.asynccontextmanager
    async def _start(
        self,
        *arguments: str,
        cache: _Scratch | None = None,
        access: tuple[str, Grant] = ("/", Grant()),
        discard: bool = False,
    ) -> AsyncIterator[ResticProcess]:
        executable, (directory, grant) = find_executable("restic", "restic"), access
        async with contextlib.AsyncExitStack() as stack:
            scratch = cache or stack.enter_context(_open_scratch(has_cache=False))
            if scratch.has_cache:
                await stack.enter_async_context(_limit_cache(scratch.path))
            cache_option = f"--cache-dir={SCRATCH}/cache" if scratch.has_cache else "--no-cache"
            try:
                grant = grant._replace(scratch=scratch.path)
                backend = stack.enter_context(open_backend(self.repository, grant))
                argv = (executable, cache_option, *backend.arguments, *arguments)
                process = await stack.enter_async_context(
                    start_process(argv, backend, self.limits, directory=directory, discard=discard)
                )
            except (OSError, ValueError) as error:
                raise ResticError(Failure.OTHER, f"cannot start it: {error}") from None
            yield process


@contextlib.contextmanager
def _open_scratch(*, has_cache: bool = True) -> Iterator[_Scratch]:
    """Yield an empty directory. A full disk leaves restic without a cache, or without either."""
    path = ""
    try:
        with contextlib.suppress(OSError):
            path = tempfile.mkdtemp(prefix="skep-restic-")
        try:
            has_cache = has_cache and bool(path) and SpaceGuard(path).fits(_CACHE_BYTES)
        except OSError:
            has_cache = False
        yield _Scratch(path, has_cache)
    finally:
        # Unlike TemporaryDirectory, this never changes the mode of a symbolic link's target.
        with contextlib.suppress(RecursionError):
            shutil.rmtree(path, ignore_errors=True)


@contextlib.asynccontextmanager
async def _limit_cache(cache: str) -> AsyncIterator[None]:
    try:
        async with SpaceGuard(cache).watch():
            yield
    except NoSpace as error:
        raise ResticError(Failure.OTHER, f"its cache does not fit: {error}") from None


def _list_cached(cache: _Scratch) -> list[str]:
    paths = Path(cache.path).glob("cache/*/snapshots/*/*") if cache.has_cache else ()
    return [path.name for path in paths]


def _check_id(snapshot_id: str) -> str:
    if not _SNAPSHOT_ID.fullmatch(snapshot_id):
        raise ResticError(Failure.OTHER, f"invalid snapshot ID {snapshot_id[:80]!r}")
    return snapshot_id


def _decode(output: str, schema: type[T]) -> T:
    if output.count(",") > _JSON_VALUES_LIMIT:
        raise ResticError(Failure.OTHER, "its output is too large")
    try:
        return msgspec.json.decode(output.strip().rpartition("\n")[2], type=schema)
    except (msgspec.DecodeError, RecursionError) as error:
        raise ResticError(Failure.OTHER, f"unexpected output: {error}") from None
