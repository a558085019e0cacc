"""Keeps data work, such as a restore, from filling a disk that tasks are writing to.

Work checks for the space that it expects to need, and is stopped if it reaches the reserve anyway,
because its size was unknown or other writers have used the space.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import fcntl
import os
import tempfile
import threading
import time
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass
from pathlib import Path

from skep.runtime.diskwork import open_fd
from skep.runtime.pressure import FULL_BYTES, FULL_INODES, DiskUsage

BLOCK_BYTES = 4096
"""The least space that a file with content takes on common file systems."""
RESERVE_BYTES = 256 << 20
"""A manager stops writing at half of this, and could then neither finish nor undo the work."""
SMALL_DISK_BYTES = 4 << 30
SMALL_DISK_RESERVE_BYTES = 2 * FULL_BYTES
RESERVE_INODES = 2 * FULL_INODES
# A fast disk takes about 20 MB in this time, which is well within `RESERVE_BYTES`.
POLL_S = 0.01
_RESERVATION_RETRY_S = 0.2


class NoSpace(OSError):
    """Work does not fit on a file system without using its reserve."""

    def __init__(self, message: str) -> None:
        super().__init__(errno.ENOSPC, message)

    def __str__(self) -> str:
        return str(self.strerror)


def read_disk(path: Path | str) -> DiskUsage:
    """Return the usage of the file system that contains a path. Blocks, and may raise OSError."""
    stats = os.statvfs(path)
    return DiskUsage(
        path=str(path),
        device=os.stat(path).st_dev,
        used_bytes=(stats.f_blocks - stats.f_bfree) * stats.f_frsize,
        free_bytes=stats.f_bavail * stats.f_frsize,
        used_inodes=max(stats.f_files - stats.f_ffree, 0),
        free_inodes=stats.f_favail if stats.f_files else 0,
    )


def get_reserve_bytes(usage: DiskUsage) -> int:
    """Return the space that data work leaves free on a file system."""
    return SMALL_DISK_RESERVE_BYTES if usage.size_bytes < SMALL_DISK_BYTES else RESERVE_BYTES


@dataclass(frozen=True)
class SpaceGuard:
    """Keeps the reserve free on the file system that contains `directory`.

    All methods but `watch` block, and raise OSError on failure.
    """

    directory: str

    def check(self, size_bytes: int = 0, inodes: int = 0) -> None:
        """Raise NoSpace unless this much fits. Negative amounts stand for files to be deleted."""
        usage = read_disk(self.directory)
        kept_bytes = get_reserve_bytes(usage)
        if usage.size_bytes and usage.free_bytes - size_bytes < kept_bytes:
            amounts = [f"{n / 2**20:.1f} MiB" for n in (size_bytes, usage.free_bytes, kept_bytes)]
            raise self._describe("space", amounts, is_known=size_bytes > 0)
        if usage.used_inodes and usage.free_inodes - inodes < RESERVE_INODES:
            amounts = [str(count) for count in (inodes, usage.free_inodes, RESERVE_INODES)]
            raise self._describe("inodes", amounts, is_known=inodes > 0)

    def fits(self, size_bytes: int = 0, inodes: int = 0) -> bool:
        """Return whether `check` would succeed."""
        try:
            self.check(size_bytes, inodes)
        except NoSpace:
            return False
        return True

    @contextlib.contextmanager
    def reserve(self, ledger: Path, size_bytes: int, inodes: int) -> Iterator[None]:
        """Check for space, and keep other processes with the same `ledger` from counting on it.

        restic allocates a file of any size at once, so `watch` could not stop two restores in time.
        If this work fits only as long as others write nothing more, it waits for them to finish.
        """
        ledger.mkdir(0o700, parents=True, exist_ok=True)
        prefix = f"{os.stat(self.directory).st_dev}-"
        with contextlib.ExitStack() as stack:
            while True:
                with _locked(ledger):
                    self.check(size_bytes, inodes)
                    if self.fits(size_bytes + _sum_reservations(ledger, prefix), inodes):
                        entry, path = tempfile.mkstemp(dir=ledger, prefix=f"{prefix}{size_bytes}-")
                        # Delete it while it is locked, because others delete unlocked entries.
                        stack.callback(os.close, entry)
                        stack.callback(os.unlink, path)
                        fcntl.flock(entry, fcntl.LOCK_EX)
                        break
                time.sleep(_RESERVATION_RETRY_S)
            yield

    @contextlib.asynccontextmanager
    async def watch(self) -> AsyncIterator[None]:
        """Cancel the enclosed work and raise NoSpace as soon as the reserve is reached."""
        loop, ended = asyncio.get_running_loop(), threading.Event()
        shortages: list[NoSpace] = []

        def interrupt(shortage: NoSpace) -> None:
            if not ended.is_set():
                shortages.append(shortage)
                scope.reschedule(loop.time())

        def poll() -> None:
            # A file server can block this thread, and the work reports other errors itself.
            while not ended.wait(POLL_S):
                try:
                    self.check()
                except NoSpace as shortage:
                    with contextlib.suppress(RuntimeError):  # The loop may have been closed.
                        loop.call_soon_threadsafe(interrupt, shortage)
                    return
                except OSError:
                    continue

        try:
            async with asyncio.timeout(None) as scope:
                threading.Thread(target=poll, name="space-guard", daemon=True).start()
                try:
                    yield
                finally:
                    ended.set()
        except TimeoutError:
            if not shortages:
                raise
            raise shortages[0] from None

    def _describe(self, resource: str, amounts: list[str], *, is_known: bool) -> NoSpace:
        required, free, reserved = amounts
        path = Path(os.path.realpath(self.directory))
        mount_point = next(filter(os.path.ismount, (path, *path.parents)), path)
        need = f"{required} required, " if is_known else ""
        return NoSpace(
            f"not enough {resource} on {mount_point}: {need}{free} free, and {reserved} must stay "
            "free for running tasks"
        )


@contextlib.contextmanager
def _locked(directory: Path) -> Iterator[None]:
    with open_fd(directory, os.O_RDONLY) as fd:
        fcntl.flock(fd, fcntl.LOCK_EX)
        yield


def _sum_reservations(ledger: Path, prefix: str) -> int:
    """Return the bytes that running processes have reserved, and remove the other entries."""
    total_bytes = 0
    for path in ledger.glob(f"{prefix}*"):
        with contextlib.suppress(FileNotFoundError), path.open("rb") as entry:
            try:
                fcntl.flock(entry, fcntl.LOCK_SH | fcntl.LOCK_NB)
            except BlockingIOError:
                total_bytes += int(path.name.split("-")[1])
            else:
                path.unlink()
    return total_bytes
