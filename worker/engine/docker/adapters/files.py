"""The node's files for containers: records, configs, secrets, and links to network namespaces.

Secrets are on a tmpfs, never on a disk, and are removed at their task's end. Nothing is synced,
since no container survives a power failure."""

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
# The runtime reads the links there.
LINKS_FOLDER = RUN_FOLDER / "containers"
_MEMORY = frozenset({"tmpfs", "ramfs"})
_MS_NOSUID, _MS_NODEV, _MS_NOEXEC = 2, 4, 8
_MNT_DETACH = 2
_MOUNTING = threading.Lock()


def _link(path: Path, target: str) -> None:
    """Create or replace a link atomically."""
    temporary = path.with_name(f".{path.name}")
    temporary.unlink(missing_ok=True)
    temporary.symlink_to(target)
    temporary.rename(path)


@dataclass(frozen=True)
class Places:
    """The places of a node's files for containers. Records and configs are in `folder`."""

    folder: Path
    node_id: str
    run: Path = RUN_FOLDER
    links: Path = LINKS_FOLDER

    @property
    def secrets(self) -> Path:
        """The folder of secrets, which is on a tmpfs."""
        return self.run / self.node_id / "secrets"


class Files:
    """The files of one node's containers. All methods block, and raise OSError unless
    documented."""

    def __init__(self, places: Places) -> None:
        self._places = places

    def records(self) -> list[ContainerRecord]:
        """All readable records. The others are set aside: their containers have them, too."""
        found, root = [], self._places.folder
        with contextlib.suppress(FileNotFoundError):
            for folder in root.iterdir():
                # Others are not Skep's, such as lost+found.
                if not folder.name.isalnum():
                    continue
                path, why = folder / RECORD_FILE, "it is damaged, or of a newer release"
                try:
                    record = decode_record(path.read_bytes())
                except (FileNotFoundError, NotADirectoryError):
                    continue
                except OSError as error:
                    quarantine.raise_passing(error)
                    record, why = None, str(error)
                if record is not None and record.task_id == folder.name:
                    found.append(record)
                else:
                    quarantine.set_aside(root, path, why)
        return found

    def write(self, record: ContainerRecord) -> None:
        """Write a task's record. Raises Retryable for errors of the disk."""
        try:
            folder = self._folder(record.task_id)
            temporary = folder / (RECORD_FILE + ".new")
            temporary.write_text(encode_record(record))
            temporary.rename(folder / RECORD_FILE)
        except OSError as error:
            raise Retryable(f"its record can't be written: {error}") from error

    def write_files(self, task_id: str, files: Iterable[TaskFile]) -> tuple[FileMount, ...]:
        """Write a task's configs and secrets. Raises Rejected if secrets can't be kept off the
        disk, Retryable for errors of the disk."""
        try:
            self.forget_files(task_id)
            return tuple(self._write(task_id, number, file) for number, file in enumerate(files))
        except OSError as error:
            raise Retryable(f"its configs or secrets can't be written: {error}") from error

    def locate_hook_log(self, task_id: str) -> Path:
        """Return the path of the file with a task's hook output, which may not exist."""
        return self._places.folder / task_id / "hooks.log"

    def forget_hook_log(self, task_id: str) -> None:
        """Remove a task's hook output, if possible."""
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
        """Set the network namespace and the control groups that a container will have."""
        if not record.namespace:
            return
        links, name = self._places.links, record.container_id
        links.mkdir(parents=True, exist_ok=True, mode=0o755)
        if record.cgroup_parent:
            _link(links / f"{name}{CGROUP_SUFFIX}", record.cgroup_parent)
        # The runtime requires this link, so it comes last.
        _link(links / name, record.namespace)

    def unlink(self, container_id: str) -> None:
        """Undo `link`."""
        if container_id:
            for name in (container_id, f"{container_id}{CGROUP_SUFFIX}"):
                (self._places.links / name).unlink(missing_ok=True)

    def forget(self, task_id: str) -> None:
        """Remove all of a task's files."""
        self.forget_secrets(task_id)
        shutil.rmtree(self._places.folder / task_id, ignore_errors=True)

    def _folder(self, task_id: str) -> Path:
        folder = self._places.folder / task_id
        folder.mkdir(parents=True, exist_ok=True, mode=0o700)
        return folder

    def _write(self, task_id: str, number: int, file: TaskFile) -> FileMount:
        if file.is_secret:
            hold_in_memory(self._places.secrets)
            folder = self._places.secrets / task_id
        else:
            folder = self._folder(task_id) / "configs"
        folder.mkdir(parents=True, exist_ok=True, mode=0o700)
        path = folder / str(number)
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
    """Put a folder on a tmpfs. Raises Rejected if it can't."""
    # The first tasks of a node start together, and a second tmpfs would hide the first one's files.
    with _MOUNTING:
        _hold_in_memory(folder)


def _hold_in_memory(folder: Path) -> None:
    folder.mkdir(parents=True, exist_ok=True, mode=0o711)
    if _kind_of(folder) in _MEMORY:
        return
    libc = ctypes.CDLL(None, use_errno=True)
    flags = _MS_NOSUID | _MS_NODEV | _MS_NOEXEC
    if libc.mount(b"skep", os.fsencode(folder), b"tmpfs", flags, b"mode=0711") != 0:
        why = os.strerror(ctypes.get_errno())
        raise Rejected(f"secrets need a tmpfs at {folder}, and none can be mounted: {why}")


def let_go_of_memory(folder: Path) -> None:
    """Unmount what `hold_in_memory` has mounted."""
    if folder.is_dir() and folder.is_mount() and _kind_of(folder) in _MEMORY:
        ctypes.CDLL(None).umount2(os.fsencode(folder), _MNT_DETACH)
        with contextlib.suppress(OSError):
            folder.rmdir()
            folder.parent.rmdir()


def _kind_of(folder: Path) -> str:
    """The type of a folder's file system."""
    device = os.stat(folder).st_dev
    wanted = f"{os.major(device)}:{os.minor(device)}"
    for line in Path("/proc/self/mountinfo").read_text().splitlines():
        head, _, tail = line.partition(" - ")
        if head.split()[2] == wanted:
            return tail.split()[0]
    return ""
