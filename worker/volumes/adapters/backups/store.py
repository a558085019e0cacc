"""The restic repositories that this node stores for other nodes, and the limits on their size.

Each repository has restic's usual layout. The node never receives its password. Repositories with
the same parent directory belong to one stack, and share that stack's limit.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import re
import shutil
import tempfile
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

from skep.domain.messages.peers import StoreJob
from skep.errors import Rejected
from skep.explain.text import data_size
from skep.runtime.diskwork import make_directory, sync_directory
from skep.runtime.pressure import Pressure, reserve_of
from skep.runtime.space import RESERVE_INODES, get_reserve_bytes, read_disk

KINDS = ("data", "index", "keys", "locks", "snapshots")
DEFAULT_LIMIT_PERCENT = 25
DEFAULT_STACK_PERCENT = 50
# The cluster's backup may exceed the limit by this much, so that stacks cannot crowd it out.
CLUSTER_EXTRA_PERCENT = 10
# Every file counts as at least one block, which also limits the number of files.
BLOCK_BYTES = 4096
_UPLOADS = ".uploads"
_SEGMENT = r"[A-Za-z0-9_][A-Za-z0-9_.-]{0,254}"


class StoreFull(Rejected):
    """A write would exceed a limit or leave too little free disk space."""


class RepositoryStore:
    """The repositories below `root`, and the space that each stack uses."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.used_bytes = Counter[str]()
        """Usage by parent directory, including uploads in progress."""
        self._pending_bytes = 0

    def locate(self, path: str) -> Path:
        """Return a repository's directory. Raises Rejected if the path is invalid."""
        if not re.fullmatch(f"{_SEGMENT}(/{_SEGMENT}){{0,3}}", path):
            raise Rejected(f"invalid repository path {path[:100]!r}")
        return self.root / path

    def scan(self) -> Counter[str]:
        """Delete unfinished uploads and measure the usage. Blocks. No upload may be running."""
        shutil.rmtree(self.root / _UPLOADS, ignore_errors=True)
        make_directory(self.root / _UPLOADS)
        used_bytes = Counter[str]()
        for directory in _find_repositories(self.root):
            used_bytes[parent_of(str(directory.relative_to(self.root)))] += _measure(directory)
        return used_bytes

    def delete(self, path: str) -> int:
        """Delete a repository if it exists, and return the bytes freed. Blocks."""
        directory = self.locate(path)
        if not (directory / "keys").is_dir():
            return 0
        size_bytes = _measure(directory)
        # An interrupted deletion must not leave something that looks like a repository.
        with tempfile.TemporaryDirectory(dir=self.root / _UPLOADS) as trash:
            directory.rename(Path(trash, "repository"))
        return size_bytes

    def get_limits(self, job: StoreJob) -> tuple[int, int]:
        """Return the limits in bytes for all backups and for one stack's backups."""
        limit = job.limit_bytes or read_disk(self.root).size_bytes * DEFAULT_LIMIT_PERCENT // 100
        return limit, min(job.stack_limit_bytes or limit * DEFAULT_STACK_PERCENT // 100, limit)

    @contextlib.contextmanager
    def reserve(self, job: StoreJob, kind: str, size_bytes: int) -> Iterator[None]:
        """Reserve space for the duration of an upload. Raises StoreFull if there is not enough."""
        size_bytes = max(size_bytes, BLOCK_BYTES)
        # Freeing space takes a lock and a new index, so these must fit on a full store.
        if kind == "data" or (kind != "locks" and not job.has_full_access):
            self._check_space(job, size_bytes)
        self.used_bytes[parent_of(job.path)] += size_bytes
        self._pending_bytes += size_bytes
        try:
            yield
        finally:
            self.used_bytes[parent_of(job.path)] -= size_bytes
            self._pending_bytes -= size_bytes

    def _check_space(self, job: StoreJob, size_bytes: int) -> None:
        parent = parent_of(job.path)
        # Managers write volume data only to repack it, which frees more than it uses.
        is_pruning = job.has_full_access and bool(parent)
        disk, added = read_disk(self.root), self._pending_bytes + size_bytes
        kept_bytes = get_reserve_bytes(disk)
        if not is_pruning:
            # Backups accumulate unattended, so they leave more space to this node's tasks.
            kept_bytes = max(kept_bytes, reserve_of(disk, Pressure.CRITICAL)[0])
        is_out_of_inodes = disk.used_inodes and disk.free_inodes < RESERVE_INODES
        if is_out_of_inodes or (disk.size_bytes and disk.free_bytes - added < kept_bytes):
            raise StoreFull(
                f"its disk has only {data_size(disk.free_bytes)} free, which is reserved for "
                "tasks; free some space or use another destination"
            )
        if is_pruning:
            return
        limit, stack_limit = self.get_limits(job)
        extra = limit * CLUSTER_EXTRA_PERCENT // 100 if job.has_full_access else 0
        if self.used_bytes.total() + size_bytes > limit + extra:
            raise _limit_exceeded("all backups", limit, "--limit")
        if parent and self.used_bytes[parent] + size_bytes > stack_limit:
            raise _limit_exceeded("one stack's backups", stack_limit, "--stack-limit")


def _limit_exceeded(subject: str, limit_bytes: int, flag: str) -> StoreFull:
    return StoreFull(
        f"its limit of {data_size(limit_bytes)} for {subject} would be exceeded; see 'skep backup "
        f"destination ls --size', and keep fewer backups or run 'skep backup destination set nodes "
        f"{flag} SIZE'"
    )


class Upload:
    """A file that becomes visible only when it is complete and durable. All methods block."""

    def __init__(self, store: RepositoryStore) -> None:
        self._file = tempfile.NamedTemporaryFile(dir=store.root / _UPLOADS)  # noqa: SIM115
        self._hash = hashlib.sha256()

    def write(self, data: bytes) -> None:
        """Append data."""
        self._hash.update(data)
        self._file.write(data)

    def commit(self, path: Path) -> bool:
        """Store the file, and return whether it is new. An existing file is never replaced.

        Raises:
            Rejected: The file's name is not the hash of its content, or it is a second config.
        """
        is_named_by_hash = path.name == self._hash.hexdigest()
        if not is_named_by_hash and (path.name != "config" or path.exists()):
            raise Rejected("the content does not match the file's name")
        self._file.flush()
        os.fsync(self._file.fileno())
        make_directory(path.parent)
        try:
            os.link(self._file.name, path)
        except FileExistsError:
            return False
        finally:
            sync_directory(path.parent)
        return True

    def close(self) -> None:
        """Delete the temporary file."""
        with contextlib.suppress(OSError):
            self._file.close()


def parent_of(path: str) -> str:
    """Return the directory that a repository's space is charged to, which is "" for the cluster."""
    return path.rpartition("/")[0]


def list_files(directory: Path) -> Iterator[tuple[str, int]]:
    """Yield the name and size of every file below a directory, if it exists. Blocks."""
    with contextlib.suppress(FileNotFoundError), os.scandir(directory) as entries:
        for entry in entries:
            with contextlib.suppress(FileNotFoundError):
                if entry.is_dir(follow_symlinks=False):
                    yield from list_files(Path(entry.path))
                else:
                    yield entry.name, entry.stat().st_size


def _find_repositories(directory: Path) -> Iterator[Path]:
    if (directory / "config").is_file():
        yield directory
        return
    for child in directory.iterdir():
        # A dedicated file system has a lost+found directory, which the agent cannot read.
        if re.fullmatch(_SEGMENT, child.name) and child.is_dir():
            yield from _find_repositories(child)


def _measure(directory: Path) -> int:
    return sum(max(size, BLOCK_BYTES) for _, size in list_files(directory))


def remove_file(path: Path) -> int:
    """Durably remove a file if it exists, and return the bytes freed. Blocks."""
    try:
        size_bytes = path.stat().st_size
        path.unlink()
    except FileNotFoundError:
        return 0
    # After a power failure, an index must not reappear without the data that it lists.
    sync_directory(path.parent)
    return max(size_bytes, BLOCK_BYTES)
