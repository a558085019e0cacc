"""Replaces a volume's files in steps that can be repeated or undone after a crash at any point.

Each restore has a directory in the volume's workspace, with these entries:

    PHASE.SOURCE   an empty file that is renamed for each phase, which works on a full disk
    new            the staged files, unless the source is a retained copy
    old            the volume's previous files
    reverted       the restored files, after a revert

In the end, the directory is deleted or becomes a retained copy; see `RetainedCopies`.

Without a phase, the directory holds nothing of value. The workspace is next to the volume, where
tasks cannot see it. A volume that is a mount point has to contain its workspace, and its entries
are moved one by one. Other nodes or tasks may be able to modify a workspace, so directories are
accessed through descriptors, and symbolic links are never followed.
"""

from __future__ import annotations

import contextlib
import ctypes
import enum
import errno
import os
import stat
import subprocess
from collections.abc import Iterator, Sequence
from pathlib import Path

from skep.errors import Rejected
from skep.runtime.beneath import open_beneath, walk_beneath
from skep.runtime.diskwork import open_fd, sync_directory
from skep.worker.storage.adapters.directories import (
    MODE,
    RESTORE_WORKSPACE,
    delete,
    read_mounts,
    restore_workspace,
)

# An operation ID cannot start with these prefixes.
KEPT, _DELETED = "_kept-", "_deleted-"
PREVIOUS, REVERTED = "old", "reverted"

Entry = tuple[str, str]
"""A directory that tasks cannot replace, and a relative path below it."""

# The node's policy assigns these labels.
_IGNORED_XATTRS = ("security.selinux", "system.nfs4_acl")
_libc = ctypes.CDLL(None, use_errno=True)


class Phase(enum.Enum):
    """The progress of a restore. A move is recorded before it starts."""

    STAGED = "staged"
    REMOVING_OLD = "removing-old"
    INSTALLING_NEW = "installing-new"
    SWAPPED = "swapped"
    REMOVING_NEW = "removing-new"
    INSTALLING_OLD = "installing-old"


_CLEARING = "_clearing"
_SETTLED = (None, Phase.STAGED, Phase.SWAPPED)


class Workspace:
    """The restores of the volume `name` in the open directory `parent`.

    For a mount point, `parent` is the volume itself and `name` is ".". Retained copies go to
    `outside` if possible. Directories stay open until `stack` is closed. Methods block, and raise
    OSError or Rejected on failure.
    """

    def __init__(
        self, stack: contextlib.ExitStack, parent: str, name: str, outside: Sequence[Entry] = ()
    ) -> None:
        self._stack = stack
        self._parent = parent
        self._volume = (parent, name)
        self.is_in_volume = name == "."
        self._name = RESTORE_WORKSPACE if self.is_in_volume else restore_workspace(name)
        self._retained = RetainedCopies(stack, (*outside, (parent, self._name)))

    def has_files(self) -> bool:
        """Return whether the volume exists and is not empty."""
        return has_files(self._volume)

    def measure(self) -> tuple[int, int]:
        """Return the bytes and inodes that `clear` would free."""
        return measure(self._volume)

    def clear(self) -> None:
        """Delete the volume's files during staging. No task may be using the volume."""
        if _exists(self._volume):
            workspace = self._open(self._parent, self._name)
            Path(workspace, _CLEARING).mkdir(exist_ok=True)
            sync(workspace)
            directory = self._open(*self._volume)
            for name in set(os.listdir(directory)) - {self._name}:
                delete_tree(directory, name)
            sync(directory)
            Path(workspace, _CLEARING).rmdir()

    def is_uncleared(self) -> bool:
        """Return whether the volume has files, other than the remains of an unfinished `clear`."""
        return self.has_files() and not _exists((self._parent, f"{self._name}/{_CLEARING}"))

    def copy_attributes(self, directory: str, name: str) -> None:
        """Give an entry of an open directory the owner and mode of the volume."""
        target = self._open(directory, name)
        if _exists(self._volume):
            volume = self._open(*self._volume)
            apply_attributes(target, os.stat(volume), read_xattrs(volume))
        else:
            os.chmod(target, MODE)

    def list_retained(self) -> dict[str, Entry]:
        """Return the files of the retained copies by ID, and the volume's own files under ""."""
        entries = {"": self._volume} if _exists(self._volume) else {}
        for operation_id in self._list_operations():
            # The leader may have given up on a restore that had replaced the files.
            if self._read_phase(operation_id)[0] is Phase.SWAPPED:
                entries[operation_id] = self._open_operation(operation_id), PREVIOUS
        return entries | self._retained.list()

    def delete_retained(self, copy_id: str) -> None:
        """Delete a retained copy, if it exists."""
        self._commit_abandoned(copy_id)
        self._retained.delete(copy_id)

    def open_volume(self) -> str:
        """Return a path to the volume's files, unless a restore has left them incomplete."""
        for operation_id in self._list_operations():
            if self._read_phase(operation_id)[0] not in _SETTLED:
                raise Rejected("a restore was interrupted while replacing files; restore it again")
        return self._open(*self._volume)

    def start_staging(self, operation_id: str, source: str) -> str:
        """Return an empty directory to extract into, or "" if `source` is already staged.

        `source` identifies the data. It is empty for no files, and KEPT + ID for a retained copy.
        """
        phase, staged_id = self._read_phase(operation_id)
        if phase in (Phase.REMOVING_OLD, Phase.INSTALLING_NEW, Phase.SWAPPED, Phase.STAGED):
            if staged_id != source:
                raise Rejected("this restore has already staged a different backup")
            return ""
        for abandoned_id in self._list_operations():
            if (phase := self._read_phase(abandoned_id)[0]) is not Phase.SWAPPED:
                self.revert(abandoned_id, retain=phase is not Phase.INSTALLING_NEW)
        directory = self._parent
        for name in (self._name, operation_id, "extracted"):
            with contextlib.suppress(FileExistsError):
                os.mkdir(f"{directory}/{name}", 0o700)
            sync(directory)
            directory = self._open(directory, name)
            # Restored files would inherit it.
            with contextlib.suppress(OSError):
                os.removexattr(directory, "system.posix_acl_default")
        return directory

    def finish_staging(self, operation_id: str, source: str) -> None:
        """Make the extracted files durable. Without a source, stage an empty directory."""
        directory = self._open_operation(operation_id)
        if source.startswith(KEPT):
            self._commit_abandoned(source.removeprefix(KEPT))
            self._check_staged(operation_id, source)
        elif source:
            extracted = self._open(directory, "extracted")
            names = os.listdir(extracted)
            if len(names) != 1:
                raise Rejected("the snapshot is not a backup of a volume's files")
            os.rename(f"{extracted}/{names[0]}", f"{directory}/new")
            try:
                sync_tree(self._open(directory, "new"))
            except NotADirectoryError:
                raise Rejected("the snapshot is not a backup of a volume's files") from None
        elif _exists(self._volume):
            # A missing volume stays missing, so that its first task creates it with its own owner.
            self._create_like(self._open(*self._volume), directory, "new")
        Path(directory, f"{Phase.STAGED.value}.{source}").touch(exist_ok=False)
        sync(directory)

    def swap(self, operation_id: str) -> None:
        """Replace the volume's files with the staged files. No task may be using the volume."""
        phase, source = self._read_phase(operation_id)
        if phase in (None, Phase.REMOVING_NEW, Phase.INSTALLING_OLD):
            raise Rejected("no files are staged for this restore; restore it again")
        directory = self._open_operation(operation_id)
        if phase is Phase.STAGED:
            self._check_staged(operation_id, source)
            for abandoned_id in set(self._list_operations()) - {operation_id}:
                self.commit(abandoned_id)
            phase = self._set_phase(operation_id, Phase.REMOVING_OLD)
        if phase is Phase.REMOVING_OLD:
            self._move_out(directory, PREVIOUS)
            phase = self._set_phase(operation_id, Phase.INSTALLING_NEW)
        if phase is Phase.INSTALLING_NEW:
            self._move(self._locate_staged(operation_id, source), self._volume)
            self._set_phase(operation_id, Phase.SWAPPED)

    def commit(self, operation_id: str, *, retain: bool = True) -> None:
        """Finish a restore, and retain or delete the previous files."""
        phase, source = self._read_phase(operation_id)
        if phase not in (None, Phase.SWAPPED):
            raise Rejected("the restored files have not replaced the volume's files")
        if source.startswith(KEPT):
            self._retained.delete(source.removeprefix(KEPT))
        self._finish(operation_id, PREVIOUS if retain else "")

    def revert(self, operation_id: str, *, retain: bool = False) -> None:
        """Put the previous files back. `retain` is whether tasks may have written to the others.

        A retained copy that was being restored always becomes a retained copy again.
        """
        phase, source = self._read_phase(operation_id)
        if phase in (Phase.INSTALLING_NEW, Phase.SWAPPED):
            phase = self._set_phase(operation_id, Phase.REMOVING_NEW)
        if phase is Phase.REMOVING_NEW:
            target = self._open_operation(operation_id), REVERTED
            copy_id = source.removeprefix(KEPT) if source.startswith(KEPT) else ""
            self._move_out(*self._retained.list().get(copy_id, target))
        if phase not in _SETTLED:
            self._set_phase(operation_id, Phase.INSTALLING_OLD)
            self._move((self._open_operation(operation_id), PREVIOUS), self._volume)
        self._finish(operation_id, REVERTED if retain else "")

    def _commit_abandoned(self, operation_id: str) -> None:
        if self._read_phase(operation_id)[0] is Phase.SWAPPED:
            self.commit(operation_id)

    def _locate_staged(self, operation_id: str, source: str) -> Entry:
        if not source.startswith(KEPT):
            return self._open_operation(operation_id), "new"
        if (entry := self._retained.list().get(source.removeprefix(KEPT))) is None:
            raise describe_missing()
        return entry

    def _check_staged(self, operation_id: str, source: str) -> None:
        entry = self._locate_staged(operation_id, source)
        if source.startswith(KEPT) and not has_files(entry):
            raise describe_missing()
        if source:
            self._open(*entry)

    def _move_out(self, directory: str, name: str) -> None:
        if self.is_in_volume and not _exists((directory, name)):
            self._create_like(self._parent, directory, name)
        if self.is_in_volume or not _exists((directory, name)):
            self._move(self._volume, (directory, name))

    def _move(self, source: Entry, target: Entry) -> None:
        """Move a tree if it exists. Each argument is an open directory and a name in it."""
        if not self.is_in_volume:
            if _exists(source):
                os.rename("/".join(source), "/".join(target))
            sync(source[0], target[0])
        elif _exists(source):
            origin, destination = self._open(*source), self._open(*target)
            status = os.stat(origin)
            for name in set(os.listdir(origin)) - {self._name}:
                os.rename(f"{origin}/{name}", f"{destination}/{name}")
            apply_attributes(destination, status, read_xattrs(origin))
            sync(origin, destination)

    def _create_like(self, template: str, directory: str, name: str) -> None:
        """Atomically create an empty directory with the attributes of `template`."""
        with contextlib.suppress(FileExistsError):
            os.mkdir(f"{directory}/empty")
        empty = self._open(directory, "empty")
        apply_attributes(empty, os.stat(template), read_xattrs(template))
        sync(empty)
        os.rename(f"{directory}/empty", f"{directory}/{name}")
        sync(directory)

    def _finish(self, operation_id: str, retained_name: str) -> None:
        """Remove an operation's directory, but retain its entry `retained_name` if it has files."""
        phase, source = self._read_phase(operation_id)
        if phase is not None:
            directory = self._open_operation(operation_id)
            if retained_name and has_files((directory, retained_name)):
                self._retained.add(self._open(self._parent, self._name), operation_id)
            else:
                os.unlink(f"{directory}/{phase.value}.{source}")
                sync(directory)
        if operation_id in self._list_operations():
            delete_tree(self._open(self._parent, self._name), operation_id)
        self._retained.remove_empty_places()

    def _list_operations(self) -> list[str]:
        if not _exists((self._parent, self._name)):
            return []
        names = os.listdir(self._open(self._parent, self._name))
        return [name for name in names if not name.startswith("_")]

    def _read_phase(self, operation_id: str) -> tuple[Phase | None, str]:
        with contextlib.suppress(FileNotFoundError):
            for name in os.listdir(self._open_operation(operation_id)):
                phase, _, source = name.partition(".")
                with contextlib.suppress(ValueError):
                    return Phase(phase), source
        return None, ""

    def _set_phase(self, operation_id: str, phase: Phase) -> Phase:
        directory = self._open_operation(operation_id)
        previous, source = self._read_phase(operation_id)
        if previous is None:
            raise Rejected("the staged files were removed during the restore")
        marker = Path(directory, f"{previous.value}.{source}")
        marker.rename(marker.with_name(f"{phase.value}.{source}"))
        sync(directory)
        return phase

    def _open_operation(self, operation_id: str) -> str:
        return self._open(self._parent, f"{self._name}/{operation_id}")

    def _open(self, directory: str, relative_path: str) -> str:
        return self._stack.enter_context(open_beneath(directory, relative_path))


class RetainedCopies:
    """The retained copies in `places`. A new copy goes to the first place that can take it.

    A retained copy is the directory of the operation that replaced it, renamed to `_kept-ID`. Tasks
    cannot see it, unless the volume is a mount point. Copies of an engine's volume are outside that
    volume's directory, so that `docker volume prune` does not delete them.

    Directories stay open until `stack` is closed. Methods block, and raise OSError on failure.
    """

    def __init__(self, stack: contextlib.ExitStack, places: Sequence[Entry]) -> None:
        self._stack = stack
        self._places = places

    def list(self) -> dict[str, Entry]:
        """Return where the files of each copy belong, by ID. They may be missing."""
        entries = {}
        for place in self._open_places():
            for name in os.listdir(place):
                with contextlib.suppress(FileNotFoundError, NotADirectoryError):
                    if name.startswith(KEPT) and name != KEPT:
                        directory = self._open(place, name)
                        files = REVERTED if _exists((directory, REVERTED)) else PREVIOUS
                        entries[name.removeprefix(KEPT)] = directory, files
        return entries

    def add(self, workspace: str, copy_id: str) -> None:
        """Atomically turn the operation's directory `copy_id` in `workspace` into a copy."""
        for number, (root, relative) in enumerate(self._places, 1):
            try:
                place = self._create(root, relative)
                os.rename(f"{workspace}/{copy_id}", f"{place}/{KEPT}{copy_id}")
            except OSError as error:
                is_unsuitable = error.errno in (errno.EXDEV, errno.EACCES, errno.ENOSPC)
                if number == len(self._places) or not is_unsuitable:
                    raise
            else:
                sync(place, workspace)
                return

    def delete(self, copy_id: str) -> None:
        """Delete a copy if it exists. An interruption never leaves a part of it listed."""
        for place in self._open_places():
            if _exists((place, KEPT + copy_id)):
                os.rename(f"{place}/{KEPT}{copy_id}", f"{place}/{_DELETED}{copy_id}")
                sync(place)
            delete_tree(place, _DELETED + copy_id)
        self.remove_empty_places()

    def remove_empty_places(self) -> None:
        """Leave nothing behind once the last copy and operation are gone."""
        for root, relative in self._places:
            with contextlib.suppress(OSError):
                os.rmdir(f"{root}/{relative}")

    def _create(self, directory: str, relative_path: str) -> str:
        for name in Path(relative_path).parts:
            with contextlib.suppress(FileExistsError):
                os.mkdir(f"{directory}/{name}", 0o700)
                sync(directory)
            directory = self._open(directory, name)
        return directory

    def _open_places(self) -> Iterator[str]:
        for place in self._places:
            with contextlib.suppress(FileNotFoundError):
                yield self._open(*place)

    def _open(self, directory: str, relative_path: str) -> str:
        return self._stack.enter_context(open_beneath(directory, relative_path))


def describe_missing() -> Rejected:
    """Return the error for a retained copy that is not on the disk."""
    return Rejected("the retained copy no longer exists on this node; see 'skep volume ls'")


def _exists(entry: Entry) -> bool:
    """Return whether an entry exists. Unlike `os.path.lexists`, this does not hide I/O errors."""
    try:
        os.lstat("/".join(entry))
    except FileNotFoundError:
        return False
    return True


def has_files(entry: Entry) -> bool:
    """Return whether a directory exists, and contains anything but a workspace."""
    with (
        contextlib.suppress(FileNotFoundError),
        open_beneath(*entry) as directory,
        os.scandir(directory) as entries,
    ):
        return any(child.name != RESTORE_WORKSPACE for child in entries)
    return False


def measure(entry: Entry) -> tuple[int, int]:
    """Return the bytes and inodes that deleting a directory's files would free."""
    if not has_files(entry):
        return 0, 0
    size_bytes, inodes = _walk(entry)
    if _exists(workspace := (entry[0], f"{entry[1]}/{RESTORE_WORKSPACE}")):
        other_bytes, other_inodes = _walk(workspace)
        size_bytes, inodes = size_bytes - other_bytes, inodes - other_inodes
    # A size of 0 means that there are no files.
    return max(size_bytes, 1), inodes


def _walk(entry: Entry) -> tuple[int, int]:
    size_bytes, inodes = 0, 0
    with open_beneath(*entry) as directory:
        for child in walk_beneath(directory):
            links = 1 if stat.S_ISDIR(child.status.st_mode) else child.status.st_nlink
            size_bytes += child.status.st_blocks * 512 // max(links, 1)
            inodes += 1
    return size_bytes, inodes


def read_xattrs(path: str, *, follow_symlinks: bool = False) -> dict[str, bytes]:
    """Return a file's extended attributes. Raises OSError on failure."""
    xattrs = {}
    try:
        for name in os.listxattr(path, follow_symlinks=follow_symlinks):
            if name not in _IGNORED_XATTRS:
                xattrs[name] = os.getxattr(path, name, follow_symlinks=follow_symlinks)
    except OSError as error:
        if error.errno not in (errno.ENOTSUP, errno.ENODATA):
            raise
    return xattrs


def apply_attributes(path: str, status: os.stat_result, xattrs: dict[str, bytes]) -> None:
    """Set a file's owner, mode, times and extended attributes. Raises OSError on failure."""
    os.chown(path, status.st_uid, status.st_gid)
    current = read_xattrs(path, follow_symlinks=True)
    for name in current.keys() - xattrs.keys():
        os.removexattr(path, name)
    for name, value in xattrs.items() - current.items():
        os.setxattr(path, name, value)
    os.chmod(path, stat.S_IMODE(status.st_mode))
    os.utime(path, ns=(status.st_atime_ns, status.st_mtime_ns))


def delete_tree(directory: str, name: str) -> None:
    """Delete an entry of an open directory if it exists, even if it has read-only directories."""
    if os.geteuid() != 0 and not os.path.islink(f"{directory}/{name}"):
        subprocess.run(("chmod", "-Rf", "u+rwX", "--", name), cwd=directory)
    delete(Path(name), directory)


def sync(*directories: str) -> None:
    """Make the entries of directories durable."""
    for directory in directories:
        sync_directory(Path(directory))


def list_mounts() -> dict[Path, str]:
    """Return the file system type of each mount point."""
    return {Path(mount.point): mount.type for mount in read_mounts()}


def reject_nested_mounts(directory: Path) -> None:
    """Raise Rejected if a file system is mounted below `directory`, because a copy would omit it.

    The path must not contain symbolic links.
    """
    if nested := next((point for point in list_mounts() if directory in point.parents), None):
        raise Rejected(f"a file system is mounted at {str(nested)!r}; make it a separate volume")


def find_filesystem(directory: str) -> str:
    """Return the type of the file system that contains `directory`."""
    path, types = Path(directory).resolve(), list_mounts()
    return next(filter(None, map(types.get, (path, *path.parents))), "")


def sync_tree(directory: str) -> None:
    """Make everything in `directory` durable."""
    sync_filesystem(directory)
    if not find_filesystem(directory).startswith("fuse"):
        return
    # The kernel does not pass syncfs on to FUSE servers such as GlusterFS.
    for entry in walk_beneath(directory):
        with contextlib.ExitStack() as stack:
            handle = os.open(entry.name, os.O_PATH | os.O_NOFOLLOW, dir_fd=entry.parent_fd)
            stack.callback(os.close, handle)
            if stat.S_IFMT(os.fstat(handle).st_mode) in (stat.S_IFREG, stat.S_IFDIR):
                fd = os.open(f"/proc/self/fd/{handle}", os.O_RDONLY)
                stack.callback(os.close, fd)
                os.fsync(fd)


def sync_filesystem(directory: str) -> None:
    """Write all modified data of the file system that contains `directory` to disk."""
    with open_fd(directory, os.O_RDONLY | os.O_DIRECTORY) as fd:
        if _libc.syncfs(fd) != 0:
            number = ctypes.get_errno()
            raise OSError(number, f"syncfs: {os.strerror(number)}")
