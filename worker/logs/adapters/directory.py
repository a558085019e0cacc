"""The production implementation of `LogFiles`. It follows no symbolic link."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import stat
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import TypeVar

from skep.runtime import diskwork
from skep.runtime.diskwork import open_fd
from skep.runtime.pressure import Pressure, reserve_of

T = TypeVar("T")

_FLAGS = os.O_NOFOLLOW | os.O_CLOEXEC


class LogDirectory:
    """A directory of retained logs, which is created with its first file.

    `disk_percent` is the agent's threshold for disk pressure. If it is 0, logs still stop short of
    critical pressure.
    """

    def __init__(self, path: Path, disk_percent: int) -> None:
        self._path = path
        self._disk_percent = disk_percent
        self._writer = ThreadPoolExecutor(1, thread_name_prefix="log-writer")
        self._searcher = ThreadPoolExecutor(1, thread_name_prefix="log-search")

    def exists(self) -> bool:
        return os.path.lexists(self._path)

    async def run(self, work: Callable[[], T]) -> T:
        return await asyncio.get_running_loop().run_in_executor(self._writer, work)

    async def search(self, work: Callable[[], T]) -> T:
        return await asyncio.get_running_loop().run_in_executor(self._searcher, work)

    async def room_bytes(self) -> int:
        from skep.runtime.space import read_disk

        usage = await self.run(
            lambda: read_disk(self._path if self.exists() else self._path.parent)
        )
        level = Pressure.HIGH if self._disk_percent else Pressure.CRITICAL
        kept_bytes, kept_inodes = reserve_of(usage, level, self._disk_percent)
        room_bytes = usage.free_bytes - kept_bytes
        if usage.used_inodes and usage.free_inodes <= kept_inodes:
            return min(room_bytes, 0)
        return room_bytes

    def recover(self) -> list[str]:
        if not self.exists():
            return []
        with self.opened() as directory:
            os.fchmod(directory, 0o700)
            names = sorted(os.listdir(directory))
        for name in filter(diskwork.is_private, names):
            self.remove(name)
        return [name for name in names if not diskwork.is_private(name)]

    def open(self, name: str) -> _OpenFile:
        with self.opened() as directory:
            # Without O_NONBLOCK, opening a FIFO would block the thread forever.
            fd = os.open(_validate(name), os.O_RDONLY | os.O_NONBLOCK | _FLAGS, dir_fd=directory)
        status = os.fstat(fd)
        if not stat.S_ISREG(status.st_mode):
            os.close(fd)
            raise OSError(errno.EINVAL, "not a regular file", name)
        return _OpenFile(fd, status.st_size)

    def create(self, name: str) -> _Draft:
        if not self.exists():
            diskwork.make_directory(self._path)
        return _Draft(self, _validate(name))

    def remove(self, name: str) -> None:
        with contextlib.suppress(FileNotFoundError), self.opened() as directory:
            os.unlink(_validate(name), dir_fd=directory)

    def opened(self) -> contextlib.AbstractContextManager[int]:
        """Provide a file descriptor of the directory."""
        return open_fd(self._path, os.O_RDONLY | os.O_DIRECTORY | _FLAGS)


def _validate(name: str) -> str:
    if "/" in name or "\0" in name:
        raise OSError(errno.EINVAL, "invalid file name", name)
    return name


class _OpenFile:
    def __init__(self, fd: int, size: int) -> None:
        self._fd = fd
        self.size = size

    def read(self, offset: int, size: int) -> bytes:
        return diskwork.read_at(self._fd, offset, size)

    def close(self) -> None:
        os.close(self._fd)


class _Draft:
    def __init__(self, directory: LogDirectory, name: str) -> None:
        self._directory = directory
        self._name = name
        self._temporary = f".{name}.new"
        self._unsynced_bytes = 0
        directory.remove(self._temporary)
        with directory.opened() as parent:
            flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | _FLAGS
            self._fd = os.open(self._temporary, flags, 0o600, dir_fd=parent)

    def append(self, data: bytes) -> None:
        diskwork.write_all(self._fd, data)
        self._unsynced_bytes += len(data)
        # One large sync at the end would delay the syncs of the agent's state.
        if self._unsynced_bytes >= diskwork.SLICE_BYTES:
            os.fdatasync(self._fd)
            self._unsynced_bytes = 0

    async def commit(self) -> None:
        await self._directory.run(self._commit)

    def _commit(self) -> None:
        os.fsync(self._fd)
        with self._directory.opened() as parent:
            os.rename(self._temporary, self._name, src_dir_fd=parent, dst_dir_fd=parent)
            os.fsync(parent)

    def discard(self) -> None:
        if self._fd >= 0:
            fd, self._fd = self._fd, -1
            with contextlib.suppress(OSError):
                os.close(fd)
            with contextlib.suppress(OSError):
                self._directory.remove(self._temporary)
