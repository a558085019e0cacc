"""Task logs: plain files that the task appends to and the engine rotates.

There is no intermediate process that could block the task or would have to outlive the agent. When
a file exceeds its limit, its older part is copied to `stdout.1` and removed from the start of the
file, using FALLOC_FL_COLLAPSE_RANGE (ext4, xfs) or by punching a hole (btrfs, tmpfs). Neither
method loses concurrent appends. If both are unsupported (NFS), the file is truncated, which can
lose output written between the last copy and the truncation. A crash may duplicate bytes but never
loses any.

A task may truncate the live file itself, as `echo x > /dev/stderr` does in a shell.

A task owns these files if it runs as the engine's user. This module therefore never follows
symbolic links and only opens regular files, so a task cannot make the engine read or modify another
file.
"""

from __future__ import annotations

import ctypes
import errno
import logging
import os
import stat
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from skep.domain.spec.service import LogPolicy
from skep.runtime.diskwork import open_fd
from skep.worker.engine.process.core.records import STDERR_FILE, STDOUT_FILE

log = logging.getLogger(__name__)

STREAMS = (STDOUT_FILE, STDERR_FILE)

# Only whole blocks can be removed, so a smaller limit would just produce many small files.
MIN_PIECE_BYTES = 64 * 1024

FALLOC_FL_KEEP_SIZE = 0x01
FALLOC_FL_PUNCH_HOLE = 0x02
FALLOC_FL_COLLAPSE_RANGE = 0x08


@dataclass(frozen=True, slots=True)
class RotationResult:
    """The result of rotating the active log file."""

    moved: int
    """File offset before which all data was moved to rotated files or dropped."""
    removed: int
    """Number of bytes removed from the start of the file."""


_libc = ctypes.CDLL(None, use_errno=True)


def _fallocate(fd: int, mode: int, length: int) -> bool:
    """Call fallocate(2) at offset 0. Return False if the file system does not support `mode`."""
    call = getattr(_libc, "fallocate64", None) or _libc.fallocate
    if call(fd, mode, ctypes.c_int64(0), ctypes.c_int64(length)) == 0:
        return True
    number = ctypes.get_errno()
    if number in (errno.EOPNOTSUPP, errno.ENOSYS, errno.EINVAL):
        return False
    raise OSError(number, os.strerror(number))


def stat_regular_file(path: Path) -> os.stat_result | None:
    """Return a file's status, or None if it is missing or not a regular file."""
    try:
        status = os.stat(path, follow_symlinks=False)
    except OSError:
        return None
    return status if stat.S_ISREG(status.st_mode) else None


@contextmanager
def open_regular_file(path: Path, flags: int = os.O_RDONLY) -> Iterator[int]:
    """Open a regular file and yield its descriptor. Raises OSError for any other file type."""
    # Without O_NONBLOCK, opening a FIFO at this path would block until its other end is opened.
    flags |= os.O_CLOEXEC | os.O_NOFOLLOW | os.O_NONBLOCK
    with open_fd(path, flags, 0o600) as fd:
        if not stat.S_ISREG(os.fstat(fd).st_mode):
            raise OSError(errno.EINVAL, "not a regular file", str(path))
        yield fd


def is_over_limit(status: os.stat_result, policy: LogPolicy) -> bool:
    """Return whether the active log file exceeds the policy's per-file size limit."""
    limit = max(policy.max_bytes, MIN_PIECE_BYTES)
    # Also check allocated blocks, because punching a hole does not reduce a file's size.
    return min(status.st_size, status.st_blocks * 512) > limit


def rotate(live: Path, policy: LogPolicy) -> RotationResult | None:
    """Rotate the active log file, and delete rotated files beyond `max_files`.

    Less than one block of data remains in the active file. If `max_files` is 1, the newer half
    remains instead. Return None if nothing was rotated.
    """
    try:
        return _rotate(live, policy)
    except OSError as error:
        log.warning(
            "task=%s stream=%s failed to rotate log: %s", live.parent.name, live.name, error
        )
        return None


def _rotate(live: Path, policy: LogPolicy) -> RotationResult | None:
    with open_regular_file(live, os.O_RDWR) as fd:
        head, size = first_byte(fd), os.fstat(fd).st_size
        block = os.fstatvfs(fd).f_bsize
        retained_bytes = max(policy.max_bytes, MIN_PIECE_BYTES) // 2 if policy.max_files == 1 else 1
        cut = (size - retained_bytes) // block * block
        if cut <= head:
            return None
        for start, end in _ranges_to_copy(head, cut, policy):
            _shift(live, policy)
            _copy(fd, start, end, rotated_path(live, 1))
        return _cut(fd, cut, live, policy)


def rotated_path(live: Path, number: int) -> Path:
    """Return the path of a rotated file. Number 1 is the most recent."""
    return live.with_name(f"{live.name}.{number}")


def first_byte(fd: int) -> int:
    """Return the offset of the first byte after the hole left by rotation."""
    try:
        return os.lseek(fd, 0, os.SEEK_DATA)
    except OSError as error:
        if error.errno == errno.ENXIO:
            return os.fstat(fd).st_size
        return 0


def _ranges_to_copy(head: int, cut: int, policy: LogPolicy) -> list[tuple[int, int]]:
    """Return the byte ranges to copy, oldest first, each within the per-file size limit."""
    length = max(policy.max_bytes, MIN_PIECE_BYTES)
    ends = range(cut, head, -length)[: policy.max_files - 1]
    return [(max(head, end - length), end) for end in reversed(ends)]


def _shift(live: Path, policy: LogPolicy) -> None:
    """Renumber the rotated files so that index 1 is free.

    Only existing files are visited, because a policy may allow billions of them.
    """
    count = 0
    while count < policy.max_files - 1 and rotated_path(live, count + 1).exists():
        count += 1
    if count and count == policy.max_files - 1:
        rotated_path(live, count).unlink()
        count -= 1
    for number in range(count, 0, -1):
        rotated_path(live, number).rename(rotated_path(live, number + 1))


def _copy(fd: int, start: int, end: int, destination: Path) -> None:
    temporary = destination.with_name(destination.name + ".new")
    with open_regular_file(temporary, os.O_WRONLY | os.O_CREAT | os.O_TRUNC) as out:
        while start < end:
            copied = os.sendfile(out, fd, start, end - start)
            if copied == 0:
                break
            start += copied
    temporary.rename(destination)


def _cut(fd: int, cut: int, live: Path, policy: LogPolicy) -> RotationResult:
    if _fallocate(fd, FALLOC_FL_COLLAPSE_RANGE, cut):
        return RotationResult(cut, cut)
    if _fallocate(fd, FALLOC_FL_PUNCH_HOLE | FALLOC_FL_KEEP_SIZE, cut):
        return RotationResult(cut, 0)
    if policy.max_files > 1:
        with open_regular_file(rotated_path(live, 1), os.O_WRONLY | os.O_APPEND) as end:
            while chunk := os.pread(fd, 1 << 20, cut):
                cut += os.write(end, chunk)
    else:
        cut = os.fstat(fd).st_size
    os.ftruncate(fd, 0)
    return RotationResult(cut, cut)
