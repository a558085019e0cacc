"""Reads the fingerprints of directories, and reads and writes the markers of copies.

A marker file has two slots that are overwritten in turn. An update therefore survives a torn write,
needs no free space, and leaves the directory's timestamps alone, from which Docker derives a
volume's creation time. All functions block, and raise OSError on failure.
"""

from __future__ import annotations

import contextlib
import ctypes
import fcntl
import functools
import os
import struct
import zlib
from pathlib import Path

import msgspec

from skep.domain.base import replace
from skep.errors import Retryable
from skep.runtime.diskwork import sync_directory
from skep.worker.storage.core.copies import FoundCopy, Marker

_SLOT_BYTES = 8192
_TMPFS_ROOT_INODE = 1
# See statx(2).
_AT_FDCWD, _STATX_BTIME, _STATX_BYTES, _BTIME_OFFSET = -100, 0x800, 256, 80


def read_fingerprint(path: str) -> str | None:
    """Return a value that changes if a directory is recreated, or None if it does not exist.

    It is the birth time, because device numbers change and inode numbers are reused.
    """
    try:
        status = os.stat(path)
    except (FileNotFoundError, NotADirectoryError):
        return None
    if not (birth_time := _read_birth_time(path)):
        return f"inode {status.st_ino}"
    # A tmpfs is born when it is mounted, which can be in the same clock tick as its mount point.
    return f"{birth_time} root" if status.st_ino == _TMPFS_ROOT_INODE else birth_time


def inspect_directory(found: FoundCopy, marker_path: Path | None) -> FoundCopy:
    """Add what is on the disk to `found`, unless the agent has no access to its directory."""
    try:
        parent = ""
        if marker_path is not None:
            parent = read_fingerprint(str(marker_path.parent)) or ""
            if not parent:
                return found
        fingerprint = read_fingerprint(found.directory)
    except PermissionError:
        return found
    is_empty, marker = False, None
    with (
        contextlib.suppress(FileNotFoundError, NotADirectoryError, PermissionError),
        os.scandir(found.directory) as entries,
    ):
        is_empty = next(entries, None) is None
    can_mark = False
    if marker_path is not None:
        with contextlib.suppress(FileNotFoundError, PermissionError):
            marker = _decode(marker_path.read_bytes())[1]
        # A disk that has become read-only still has the same copy.
        is_root = os.geteuid() == 0
        can_mark = is_root or os.access(marker_path if marker else marker_path.parent, os.W_OK)
        if not can_mark:
            return replace(found, is_empty=is_empty)
    return replace(
        found,
        fingerprint=fingerprint,
        parent=parent,
        marker=marker,
        can_mark=can_mark,
        is_empty=is_empty,
    )


def has_files(directory: str) -> bool:
    """Return whether a directory may contain anything but directories, at any depth."""
    pending = [directory]
    while pending:
        try:
            with os.scandir(pending.pop()) as entries:
                for entry in entries:
                    if not entry.is_dir(follow_symlinks=False):
                        return True
                    pending.append(entry.path)
        except FileNotFoundError:
            continue
        except OSError:
            return True
    return False


def write_marker(path: Path, previous: Marker | None, marker: Marker) -> None:
    """Replace a marker durably. Raises Retryable if another agent has changed it."""
    with open(os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600), "r+b", 0) as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        data = file.read()
        number, current = _decode(data)
        if current != previous:
            raise Retryable(f"{path} was changed by another process")
        payload = msgspec.json.encode((number + 1, marker))
        slot = (b"%08x %s" % (zlib.crc32(payload), payload)).ljust(_SLOT_BYTES - 1) + b"\n"
        assert len(slot) == _SLOT_BYTES, marker
        is_new = len(data) < 2 * _SLOT_BYTES and current is None
        content, offset = (slot * 2, 0) if is_new else (slot, number % 2 * _SLOT_BYTES)
        if os.pwrite(file.fileno(), content, offset) < len(content):
            raise Retryable(f"cannot write {path}: no space left on the disk")
        os.fsync(file.fileno())
    if is_new:
        sync_directory(path.parent)


def _decode(data: bytes) -> tuple[int, Marker | None]:
    """Return the latest intact marker in a file, and its sequence number."""
    latest: tuple[int, Marker | None] = 0, None
    for offset in (0, _SLOT_BYTES):
        checksum, _, payload = data[offset : offset + _SLOT_BYTES].rstrip().partition(b" ")
        if checksum == b"%08x" % zlib.crc32(payload):
            with contextlib.suppress(msgspec.DecodeError):
                entry = msgspec.json.decode(payload, type=tuple[int, Marker])
                latest = entry if entry[0] > latest[0] else latest
    return latest


@functools.cache
def _load_libc() -> ctypes.CDLL:
    return ctypes.CDLL(None, use_errno=True)


def _read_birth_time(path: str) -> str:
    """Return a file's birth time, or "" if its file system does not record one."""
    buffer, statx = ctypes.create_string_buffer(_STATX_BYTES), getattr(_load_libc(), "statx", None)
    if statx is None:
        return ""
    if statx(_AT_FDCWD, os.fsencode(path), 0, _STATX_BTIME, buffer) != 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number), path)
    (mask,) = struct.unpack_from("I", buffer)
    seconds, nanoseconds = struct.unpack_from("qI", buffer, _BTIME_OFFSET)
    return f"born {seconds}.{nanoseconds:09}" if mask & _STATX_BTIME and seconds else ""
