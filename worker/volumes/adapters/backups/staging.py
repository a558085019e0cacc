"""Replaces a volume's files in steps that can be repeated or undone after a crash at any point.

Each restore has a directory in the volume's workspace, with these entries:

    PHASE.SOURCE   an empty file that is renamed for each phase, which works on a full disk
    new            the staged files, unless the source is a retained copy
    old            the volume's previous files
    reverted       the restored files, after a revert

In the end, the directory is deleted or becomes a retained copy; see `retained`.

Without a phase, the directory holds nothing of value. The workspace is next to the volume, where
tasks cannot see it. A volume that is a mount point has to contain its workspace, and its entries
are moved one by one. Other nodes or tasks may be able to modify a workspace, so directories are
accessed through descriptors, and symbolic links are never followed.
"""

from __future__ import annotations

import contextlib
import enum
import os
from collections.abc import Sequence
from pathlib import Path

from skep.errors import Rejected
from skep.runtime.beneath import open_beneath
from skep.worker.storage.adapters.directories import MODE, RESTORE_WORKSPACE, restore_workspace
from skep.worker.volumes.adapters.backups import retained
from skep.worker.volumes.adapters.backups.attributes import apply_attributes, read_xattrs
from skep.worker.volumes.adapters.backups.mounts import sync_tree
from skep.worker.volumes.adapters.backups.retained import (
    KEPT,
    PREVIOUS,
    REVERTED,
    Entry,
    RetainedCopies,
    delete_tree,
    exists,
    has_files,
    sync,
)


class Phase(enum.Enum):
    """The progress of a restore. A move is recorded before it starts."""

    STAGED = "staged"
    REMOVING_OLD = "removing-old"
    INSTALLING_NEW = "installing-new"
    SWAPPED = "swapped"
    REMOVING_NEW = "removing-new"
    INSTALLING_OLD = "installing-old"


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
        return retained.measure(self._volume)

    def clear(self) -> None:
        """Delete the volume's files. No task may be using the volume."""
        if exists(self._volume):
            directory = self._open(*self._volume)
            for name in set(os.listdir(directory)) - {self._name}:
                delete_tree(directory, name)

    def copy_attributes(self, directory: str, name: str) -> None:
        """Give an entry of an open directory the owner and mode of the volume."""
        target = self._open(directory, name)
        if exists(self._volume):
            volume = self._open(*self._volume)
            apply_attributes(target, os.stat(volume), read_xattrs(volume))
        else:
            os.chmod(target, MODE)

    def list_retained(self) -> dict[str, Entry]:
        """Return the files of the retained copies by ID, and the volume's own files under ""."""
        entries = {"": self._volume} if exists(self._volume) else {}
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
        elif exists(self._volume):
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
            raise retained.describe_missing()
        return entry

    def _check_staged(self, operation_id: str, source: str) -> None:
        entry = self._locate_staged(operation_id, source)
        if source.startswith(KEPT) and not has_files(entry):
            raise retained.describe_missing()
        if source:
            self._open(*entry)

    def _move_out(self, directory: str, name: str) -> None:
        if self.is_in_volume and not exists((directory, name)):
            self._create_like(self._parent, directory, name)
        if self.is_in_volume or not exists((directory, name)):
            self._move(self._volume, (directory, name))

    def _move(self, source: Entry, target: Entry) -> None:
        """Move a tree if it exists. Each argument is an open directory and a name in it."""
        if not self.is_in_volume:
            if exists(source):
                os.rename("/".join(source), "/".join(target))
            sync(source[0], target[0])
        elif exists(source):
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
        if not exists((self._parent, self._name)):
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
