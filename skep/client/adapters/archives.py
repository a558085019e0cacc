"""Creates tar archives from local files, and extracts untrusted archives.

An archive from a task may be hostile. Every entry is therefore created relative to a directory
descriptor that was opened without following links, and existing files are replaced, never written
to. `tarfile`'s extraction filters would do less, and Debian 12's Python does not have them.
"""

from __future__ import annotations

import contextlib
import io
import os
import secrets
import shutil
import stat
import tarfile
from collections.abc import Iterator, Sequence
from pathlib import PurePosixPath
from typing import IO

from skep.client.errors import FailedPrecondition
from skep.client.execution import CHUNK_BYTES
from skep.explain.text import printable
from skep.portability import HAS_UNIX_FILES, Directory, set_metadata

# Excludes setuid, setgid and sticky bits.
_PERMISSIONS = 0o777


def create_archive(path: str, name: str, *, keep_owners: bool) -> Iterator[bytes]:
    """Yield an archive in which `path` is called `name`. If `name` is "", only its contents.

    Raises OSError if a file cannot be read.
    """
    with tarfile.open(fileobj=io.BytesIO(), mode="w") as headers:
        pending, buffer = [(path, name)], bytearray()
        while pending:
            source, entry_name = pending.pop()
            entry = headers.gettarinfo(source, entry_name or ".")
            if entry is None:
                continue  # A socket, which `docker cp` also skips.
            entry.uname = entry.gname = ""
            entry.mtime = int(entry.mtime)
            if not HAS_UNIX_FILES:
                entry.mode = 0o755  # As in `docker cp`.
            if not keep_owners:
                entry.uid = entry.gid = 0
            if entry_name:
                buffer += entry.tobuf(tarfile.GNU_FORMAT)
            if entry.isdir():
                children = sorted(os.listdir(source), reverse=True)
                pending += (
                    (os.path.join(source, n), os.path.join(entry_name, n)) for n in children
                )
            for chunk in _read_padded(source, entry.size) if entry.isreg() else (b"",):
                buffer += chunk
                if len(buffer) >= CHUNK_BYTES:
                    yield bytes(buffer)
                    buffer.clear()
        yield bytes(buffer) + bytes(tarfile.RECORDSIZE)


def _read_padded(path: str, size: int) -> Iterator[bytes]:
    with open(path, "rb") as file:
        remaining = size
        while remaining:
            chunk = file.read(min(remaining, CHUNK_BYTES))
            if not chunk:
                raise OSError(f"{path} was truncated while it was being copied")
            remaining -= len(chunk)
            yield chunk
    yield bytes(-size % tarfile.BLOCKSIZE)


def extract_archive(
    archive: IO[bytes], directory: str, name: str, *, keep_owners: bool, is_link: bool = False
) -> list[str]:
    """Extract an archive of one file or directory as `name` in `directory`.

    If `name` is "", only the contents of the archived directory are extracted. `name` can become
    a symbolic link only if `is_link` is set.

    Returns:
        The paths of the devices and FIFOs, which are skipped. On Windows, so are symbolic links.

    Raises:
        FailedPrecondition: The archive is invalid, or an entry is outside its first entry.
        OSError: A file cannot be written, or would replace a directory or be reached by a link.
    """
    try:
        with Directory(directory) as base, tarfile.open(fileobj=archive, mode="r|") as entries:
            return _Extractor(entries, base, name, keep_owners=keep_owners).run(is_link=is_link)
    except (tarfile.TarError, ValueError, OverflowError) as error:
        raise FailedPrecondition(printable(f"the task sent an invalid archive: {error}")) from None


class _Extractor:
    def __init__(
        self, entries: tarfile.TarFile, base: Directory, name: str, *, keep_owners: bool
    ) -> None:
        self._entries = entries
        self._base = base
        self._target = (name,) if name else ()
        self._keep_owners = keep_owners
        self._root: tuple[str, ...] | None = None

    def run(self, *, is_link: bool) -> list[str]:
        skipped: list[str] = []
        directories: list[tuple[tuple[str, ...], tarfile.TarInfo]] = []
        for entry in self._entries:
            parts = self._locate(entry.name)
            is_unexpected_link = entry.islnk() or (entry.issym() and not is_link)
            if entry.size < 0 or (parts == self._target and is_unexpected_link):
                # A repeated copy would follow a link in place of the destination.
                raise ValueError(f"unexpected entry {entry.name!r}")
            if not parts:
                continue
            try:
                if entry.isdir():
                    self._make_directory(parts)
                    directories.append((parts, entry))
                elif entry.isreg() or entry.islnk() or (entry.issym() and HAS_UNIX_FILES):
                    self._replace(parts, entry)
                else:
                    skipped.append(printable(entry.name))
            except OSError as error:
                raise OSError(error.errno, error.strerror, printable("/".join(parts))) from None
        if self._root is None:
            raise ValueError("it is empty")
        # Directories come last, because they may be read-only.
        for parts, entry in reversed(directories):
            with self._base.descend(parts) as directory:
                self._set_metadata(directory.fd, directory.path, entry)
        return skipped

    def _locate(self, entry_name: str) -> tuple[str, ...]:
        """Return the destination of an entry, as components below the base directory."""
        parts = PurePosixPath(entry_name.lstrip("/")).parts
        if self._root is None:
            self._root = parts
        if ".." in parts or parts[: len(self._root)] != self._root:
            raise ValueError(f"{entry_name!r} is outside the copied path")
        return (*self._target, *parts[len(self._root) :])

    def _make_directory(self, parts: Sequence[str]) -> None:
        with self._base.descend(parts[:-1]) as parent:
            path = parent.locate(parts[-1])
            try:
                os.mkdir(path, stat.S_IRWXU, dir_fd=parent.fd)
            except FileExistsError:
                if not stat.S_ISDIR(os.lstat(path, dir_fd=parent.fd).st_mode):
                    raise

    def _replace(self, parts: Sequence[str], entry: tarfile.TarInfo) -> None:
        name = f".skep-cp-{secrets.token_hex(8)}"
        with self._base.descend(parts[:-1]) as parent:
            temporary, path = parent.locate(name), parent.locate(parts[-1])
            try:
                self._create(parent, name, entry)
                os.replace(temporary, path, src_dir_fd=parent.fd, dst_dir_fd=parent.fd)
            finally:
                with contextlib.suppress(FileNotFoundError):
                    os.unlink(temporary, dir_fd=parent.fd)

    def _create(self, parent: Directory, name: str, entry: tarfile.TarInfo) -> None:
        path = parent.locate(name)
        if entry.issym():
            os.symlink(entry.linkname, path, dir_fd=parent.fd)
        elif entry.islnk():
            *directories, source = self._locate(entry.linkname)
            with self._base.descend(directories) as other:
                os.link(
                    other.locate(source),
                    path,
                    src_dir_fd=other.fd,
                    dst_dir_fd=parent.fd,
                    follow_symlinks=False,
                )
        else:
            flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL
            content = self._entries.extractfile(entry)
            assert content is not None, entry.name
            with open(os.open(path, flags, 0o600, dir_fd=parent.fd), "wb") as file:
                shutil.copyfileobj(content, file, CHUNK_BYTES)
                file.flush()
                self._set_metadata(file.fileno(), path, entry)

    def _set_metadata(self, fd: int | None, path: str, entry: tarfile.TarInfo) -> None:
        owner = (entry.uid, entry.gid) if self._keep_owners else None
        set_metadata(fd, path, entry.mode & _PERMISSIONS, entry.mtime, owner)
