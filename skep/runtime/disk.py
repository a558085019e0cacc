"""The production implementation of `skep.runtime.env.Disk`: a directory locked by one process."""

from __future__ import annotations

import asyncio
import concurrent.futures
import errno
import fcntl
import os
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any, ParamSpec, TypeVar

from skep.errors import Rejected
from skep.runtime import diskwork, quarantine

P = ParamSpec("P")
T = TypeVar("T")

# Sync on the event loop only after QUICK_SYNCS consecutive syncs have each taken less than
# QUICK_SYNC_S.
QUICK_SYNCS, QUICK_SYNC_S = 8, 0.002


class _DiskThread(concurrent.futures.ThreadPoolExecutor):
    """A single-threaded executor, which keeps syncs in order."""

    def __init__(self) -> None:
        super().__init__(1, thread_name_prefix="disk")
        self._last: concurrent.futures.Future[Any] | None = None

    def submit(
        self, fn: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs
    ) -> concurrent.futures.Future[T]:
        self._last = super().submit(fn, *args, **kwargs)
        return self._last

    @property
    def is_idle(self) -> bool:
        # A canceled future counts as done immediately, even if earlier work is still running.
        return self._last is None or (self._last.done() and not self._last.cancelled())


class _File:
    """A writable file on a `RealDisk`.

    Syncs normally run in the disk thread. Isolated writes to a fast disk are synced inline, because
    they take about as long as handing off to the thread and back.
    """

    def __init__(self, path: Path, executor: _DiskThread) -> None:
        self._fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        os.lseek(self._fd, 0, os.SEEK_END)
        self._executor = executor
        self._quick_syncs = 0

    def append(self, data: bytes) -> None:
        diskwork.write_all(self._fd, data)

    async def sync(self) -> None:
        await self.write(())

    async def write(self, parts: Iterable[bytes], *, low_latency: bool = False) -> None:
        if self._fd < 0:
            raise OSError(errno.EBADF, os.strerror(errno.EBADF))
        if low_latency and self._quick_syncs >= QUICK_SYNCS and self._executor.is_idle:
            self._write(self._fd, parts, low_latency)
        else:
            loop = asyncio.get_running_loop()
            await loop.run_in_executor(self._executor, self._write, self._fd, parts, low_latency)

    def _write(self, fd: int, parts: Iterable[bytes], pad: bool) -> None:
        started_at = time.monotonic()
        diskwork.append(fd, parts, pad=pad)
        is_quick = time.monotonic() - started_at < QUICK_SYNC_S
        self._quick_syncs = self._quick_syncs + 1 if is_quick else 0

    def truncate(self, size: int) -> None:
        os.ftruncate(self._fd, size)
        os.lseek(self._fd, size, os.SEEK_SET)

    def size(self) -> int:
        return diskwork.position(self._fd)

    def close(self) -> None:
        # Close in the disk thread, because a canceled write may still be using the descriptor.
        if self._fd >= 0:
            fd, self._fd = self._fd, -1
            self._executor.submit(os.close, fd)


class _Reader:
    """A read-only file on a `RealDisk`."""

    def __init__(self, path: Path, executor: concurrent.futures.Executor) -> None:
        self._fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        self._executor = executor

    def size(self) -> int:
        return os.fstat(self._fd).st_size

    async def read(self, offset: int, size: int) -> bytes:
        loop = asyncio.get_running_loop()
        return await loop.run_in_executor(self._executor, diskwork.read_at, self._fd, offset, size)

    def close(self) -> None:
        if self._fd >= 0:
            fd, self._fd = self._fd, -1
            self._executor.submit(os.close, fd)


class RealDisk:
    """A data directory, locked against use by other processes."""

    def __init__(self, root: Path) -> None:
        root.mkdir(parents=True, exist_ok=True, mode=0o700)
        self._root = root
        self._executor = _DiskThread()
        self._lock_fd = os.open(root / ".lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            fcntl.flock(self._lock_fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            os.close(self._lock_fd)
            raise Rejected(
                f"{root} is in use by another process; stop that process first"
            ) from None

    @property
    def directory(self) -> str:
        return str(self._root)

    def open(self, path: str) -> _File:
        full_path = self._root / path
        if not full_path.exists():
            diskwork.make_directory(full_path.parent)
            file = _File(full_path, self._executor)
            diskwork.sync_directory(full_path.parent)
            return file
        return _File(full_path, self._executor)

    def read(self, path: str) -> bytes | None:
        try:
            return (self._root / path).read_bytes()
        except FileNotFoundError:
            return None

    def reader(self, path: str) -> _Reader | None:
        try:
            return _Reader(self._root / path, self._executor)
        except FileNotFoundError:
            return None

    async def replace(self, path: str, data: bytes) -> None:
        await self._in_thread(diskwork.replace, self._root / path, data)

    async def write(self, path: str, parts: Iterable[bytes]) -> None:
        replacement = diskwork.AtomicWriter(self._root / path, parts)
        try:
            while await self._in_thread(replacement.write_next_slice):
                pass
            await self._in_thread(replacement.commit)
        except BaseException:
            # After a cancellation, the thread may still be writing.
            self._executor.submit(replacement.abort)
            raise

    def remove(self, path: str) -> None:
        full_path = self._root / path
        if full_path.is_dir() and not full_path.is_symlink():
            for child in full_path.iterdir():
                self.remove(str(child.relative_to(self._root)))
            full_path.rmdir()
        else:
            full_path.unlink(missing_ok=True)

    def quarantine_file(self, path: str, reason: str) -> None:
        quarantine.quarantine_path(self._root, self._root / path, reason)

    async def discard(self, path: str) -> None:
        await self._in_thread((self._root / path).unlink, True)

    def list(self, path: str) -> tuple[str, ...]:
        try:
            names = os.listdir(self._root / path)
        except FileNotFoundError:
            return ()
        return tuple(sorted(name for name in names if not diskwork.is_private(name)))

    async def free_bytes(self) -> int:
        return await self._in_thread(diskwork.free_bytes, self._root)

    def close(self) -> None:
        """Wait for pending syncs and release the lock."""
        self._executor.shutdown(wait=True)
        os.close(self._lock_fd)

    async def _in_thread(self, work: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        loop = asyncio.get_running_loop()
        return await loop.run_in_executor(self._executor, lambda: work(*args, **kwargs))
