"""Container files on the node: records, configs, secrets, and network namespace links.

Secrets are stored on a tmpfs, never on disk, and are removed when their task exits. Nothing is
fsynced, because containers do not survive a power failure.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import shutil
import threading
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

from skep.errors import Rejected, Retryable
from skep.runtime import quarantine
from skep.worker.engine.docker.core.mounts import FileMount, TaskFile, owner_of
from skep.worker.engine.docker.core.records import (
    RECORD_FILE,
    ContainerRecord,
    decode_record,
    encode_record,
)
from skep.worker.engine.docker.runtime.create import CGROUP_SUFFIX

RUN_FOLDER = Path("/run/skep")
# Skep's OCI runtime reads the links from this directory.
LINKS_FOLDER = RUN_FOLDER / "containers"
_MEMORY = frozenset({"tmpfs", "ramfs"})
_MS_NOSUID, _MS_NODEV, _MS_NOEXEC = 2, 4, 8
_MNT_DETACH = 2
_MOUNTING = threading.Lock()


def _link(path: Path, target: str) -> None:
    """Atomically create or replace a symbolic link."""
    temporary = path.with_name(f".{path.name}")
    temporary.unlink(missing_ok=True)
    temporary.symlink_to(target)
    temporary.rename(path)


@dataclass(frozen=True)
class Places:
    """Locations of a node's container files. Records and configs are stored in `directory`."""

    folder: Path
    node_id: str
    run: Path = RUN_FOLDER
    links: Path = LINKS_FOLDER

    @property
    def secrets(self) -> Path:
        """The secrets directory, which is on a tmpfs."""
        return self.run / self.node_id / "secrets"


class Files:
    """The container files of one node.

    All methods block and raise OSError unless documented otherwise.
    """

    def __init__(self, places: Places) -> None:
        self._places = places

    def records(self) -> list[ContainerRecord]:
        """Return all readable records and quarantine the rest.

        A quarantined record can be recovered from its container's label.
        """
        records, root = [], self._places.folder
        with contextlib.suppress(FileNotFoundError):
            for directory in root.iterdir():
                # Skip directories that Skep did not create, such as lost+found.
                if not directory.name.isalnum():
                    continue
                path, reason = (
                    directory / RECORD_FILE,
                    "record is corrupt or was written by a newer release",
                )
                try:
                    record = decode_record(path.read_bytes())
                except (FileNotFoundError, NotADirectoryError):
                    continue
                except OSError as error:
                    quarantine.raise_passing(error)
                    record, reason = None, str(error)
                if record is not None and record.task_id == directory.name:
                    records.append(record)
                else:
                    quarantine.set_aside(root, path, reason)
        return records

    def write(self, record: ContainerRecord) -> None:
        """Write a task's record. Raises Retryable on disk errors."""
        try:
            directory = self._folder(record.task_id)
            temporary = directory / (RECORD_FILE + ".new")
            temporary.write_text(encode_record(record))
            temporary.rename(directory / RECORD_FILE)
        except OSError as error:
            raise Retryable(f"failed to write container record: {error}") from error

    def write_files(self, task_id: str, files: Iterable[TaskFile]) -> tuple[FileMount, ...]:
        """Write a task's configs and secrets, and return their mounts.

        Raises:
            Rejected: No tmpfs is available for the secrets.
            Retryable: A disk error occurred.
        """
        try:
            self.forget_files(task_id)
            return tuple(self._write(task_id, number, file) for number, file in enumerate(files))
        except OSError as error:
            raise Retryable(f"failed to write configs or secrets: {error}") from error

    def locate_hook_log(self, task_id: str) -> Path:
        """Return the path of the file with a task's hook output, which may not exist."""
        return self._places.folder / task_id / "hooks.log"

    def forget_hook_log(self, task_id: str) -> None:
        """Remove a task's hook output, ignoring errors."""
        with contextlib.suppress(OSError):
            self.locate_hook_log(task_id).unlink()

    def forget_secrets(self, task_id: str) -> None:
        """Remove a task's secrets."""
        shutil.rmtree(self._places.secrets / task_id, ignore_errors=True)

    def forget_files(self, task_id: str) -> None:
        """Remove a task's configs and secrets."""
        self.forget_secrets(task_id)
        shutil.rmtree(self._places.folder / task_id / "configs", ignore_errors=True)

    def link(self, record: ContainerRecord) -> None:
        """Create the links that tell the runtime a container's network namespace and cgroup."""
        if not record.namespace:
            return
        links, name = self._places.links, record.container_id
        links.mkdir(parents=True, exist_ok=True, mode=0o755)
        if record.cgroup_parent:
            _link(links / f"{name}{CGROUP_SUFFIX}", record.cgroup_parent)
        # The runtime requires this link, so create it last.
        _link(links / name, record.namespace)

    def unlink(self, container_id: str) -> None:
        """Remove the links created by `link`."""
        if container_id:
            for name in (container_id, f"{container_id}{CGROUP_SUFFIX}"):
                (self._places.links / name).unlink(missing_ok=True)

    def forget(self, task_id: str) -> None:
        """Remove all of a task's files."""
        self.forget_secrets(task_id)
        shutil.rmtree(self._places.folder / task_id, ignore_errors=True)

    def _folder(self, task_id: str) -> Path:
        directory = self._places.folder / task_id
        directory.mkdir(parents=True, exist_ok=True, mode=0o700)
        return directory

    def _write(self, task_id: str, number: int, file: TaskFile) -> FileMount:
        if file.is_secret:
            hold_in_memory(self._places.secrets)
            directory = self._places.secrets / task_id
        else:
            directory = self._folder(task_id) / "configs"
        directory.mkdir(parents=True, exist_ok=True, mode=0o700)
        path = directory / str(number)
        flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC
        fd = os.open(path, flags, 0o600)
        try:
            view = memoryview(file.data)
            while view:
                view = view[os.write(fd, view) :]
            os.fchown(fd, *owner_of(file.reference))
            os.fchmod(fd, file.reference.mode)
        finally:
            os.close(fd)
        return FileMount(source=str(path), target=file.target)


def hold_in_memory(folder: Path) -> None:
    """Ensure that a directory is on a tmpfs. Raises Rejected if one cannot be mounted."""
    # A node's first tasks start concurrently, and a second tmpfs would hide the files in the first.
    with _MOUNTING:
        _hold_in_memory(folder)


def _hold_in_memory(folder: Path) -> None:
    folder.mkdir(parents=True, exist_ok=True, mode=0o711)
    if _kind_of(folder) in _MEMORY:
        return
    libc = ctypes.CDLL(None, use_errno=True)
    flags = _MS_NOSUID | _MS_NODEV | _MS_NOEXEC
    if libc.mount(b"skep", os.fsencode(folder), b"tmpfs", flags, b"mode=0711") != 0:
        reason = os.strerror(ctypes.get_errno())
        raise Rejected(f"failed to mount a tmpfs for secrets at {folder}: {reason}")


def let_go_of_memory(folder: Path) -> None:
    """Unmount a tmpfs mounted by `ensure_tmpfs`."""
    if folder.is_dir() and folder.is_mount() and _kind_of(folder) in _MEMORY:
        ctypes.CDLL(None).umount2(os.fsencode(folder), _MNT_DETACH)
        with contextlib.suppress(OSError):
            folder.rmdir()
            folder.parent.rmdir()


def _kind_of(folder: Path) -> str:
    """Return the type of the file system that contains a directory."""
    device = os.stat(folder).st_dev
    device_id = f"{os.major(device)}:{os.minor(device)}"
    for line in Path("/proc/self/mountinfo").read_text().splitlines():
        head, _, tail = line.partition(" - ")
        if head.split()[2] == device_id:
            return tail.split()[0]
    return ""
