"""Copies files between this machine and a task, with the path semantics of `docker cp`.

See https://docs.docker.com/reference/cli/docker/container/cp/.
"""

from __future__ import annotations

import contextlib
import os
import posixpath
import stat
import tempfile

from skep import portability
from skep.client.adapters.archives import create_archive, extract_archive
from skep.client.errors import FailedPrecondition, NotFound
from skep.client.task_files import TaskFiles
from skep.explain.text import printable


async def copy_from(
    files: TaskFiles, source: str, destination: str, *, follow_link: bool, keep_owners: bool
) -> list[str]:
    """Copy a path of a task to this machine; see `Tasks.copy_from`."""
    if follow_link or source.endswith("/"):
        path, entry = await files.resolve(source)
    else:
        path, entry = source, await files.stat(source)
    if entry is None:
        raise NotFound(f"{source}: no such file or directory in the task")
    target, is_directory = _inspect_destination(destination)
    if entry.issym() and not is_directory:
        # A repeated copy would follow the link, so the task could choose which file it overwrites.
        raise FailedPrecondition(
            f"{source} is a symbolic link to {printable(entry.linkname)}; copy its target with -L, "
            "or copy the link into an existing directory"
        )
    directory, name = _place(source, entry.isdir(), target, is_directory)
    directory = portability.to_native_path(directory)
    os.stat(directory)
    # Nothing is replaced unless the whole archive arrives.
    with tempfile.TemporaryFile(dir=directory) as archive:
        async with contextlib.aclosing(files.read(path)) as chunks:
            async for chunk in chunks:
                archive.write(chunk)
        archive.seek(0)
        return extract_archive(
            archive, directory, name, keep_owners=keep_owners, is_link=entry.issym()
        )


async def copy_to(
    files: TaskFiles, source: str, destination: str, *, follow_link: bool, keep_owners: bool
) -> None:
    """Copy a path of this machine to a task; see `Tasks.copy_to`."""
    path, is_source_directory = _inspect_source(source, follow_link=follow_link)
    target, entry = await files.resolve(destination)
    target = target.rstrip("/") + ("/" if destination.endswith("/") else "")
    is_directory = None if entry is None else entry.isdir()
    source = portability.to_posix_path(source)
    directory, name = _place(source, is_source_directory, target, is_directory)
    # GNU tar would create missing directories in some cases, and `docker cp` never does.
    if entry is None and await files.stat(f"{directory}/.") is None:
        raise NotFound(f"{directory}: no such directory in the task")
    archive = create_archive(path, name, keep_owners=keep_owners)
    await files.write(directory, archive, keep_owners=keep_owners)


def _inspect_source(source: str, *, follow_link: bool) -> tuple[str, bool]:
    """Return the local path to archive, and whether it is a directory. Raises OSError."""
    path = os.path.realpath(source, strict=True) if follow_link else source
    return path, stat.S_ISDIR(os.lstat(path).st_mode)


def _inspect_destination(destination: str) -> tuple[str, bool | None]:
    """Return a local path without links, and whether it is a directory, or None if missing."""
    path = os.path.realpath(destination)
    is_directory = os.path.isdir(path) if os.path.exists(path) else None
    suffix = "/" if portability.to_posix_path(destination).endswith("/") else ""
    return portability.to_posix_path(path) + suffix, is_directory


def _place(
    source: str, is_source_directory: bool, destination: str, is_directory: bool | None
) -> tuple[str, str]:
    """Return the directory to copy into, and the copy's name, or "" to copy only its contents.

    `is_directory` describes the destination, and is None if it does not exist.
    """
    if source.endswith("/") and not is_source_directory:
        raise FailedPrecondition(f"{source} is not a directory")
    if is_directory:
        name = posixpath.basename(source.rstrip("/"))
        return destination, "" if name in (".", "..") else name
    if is_source_directory and is_directory is not None:
        raise FailedPrecondition(f"cannot copy directory {source} to file {destination}")
    if destination.endswith("/") and not is_source_directory:
        raise NotFound(f"{destination}: no such directory")
    return posixpath.split(destination.rstrip("/"))
