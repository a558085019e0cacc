"""Container files on the node: records, configs, secrets, and network namespace links.

Secrets are stored on a tmpfs, never on disk, and are removed when their task exits. Nothing is
fsynced, because containers do not survive a power failure.
"""

from __future__ import annotations

import contextlib
import functools
import os
import shutil
import stat
import threading
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

from skep.domain import node_limits
from skep.domain.fairness import ConcurrencyLimiter
from skep.errors import Rejected, Retryable
from skep.explain.text import data_size
from skep.runtime import quarantine
from skep.runtime.confinement import kernel
from skep.runtime.diskwork import open_fd, write_all
from skep.worker.engine.adapters.secret_store import is_in_memory
from skep.worker.engine.docker.core.mounts import FileMount, TaskFile, parse_owner
from skep.worker.engine.docker.core.records import (
    RECORD_FILE,
    ContainerRecord,
    decode_record,
    encode_record,
)
from skep.worker.engine.docker.runtime.create import AMBIENT, CGROUP_SUFFIX

RUN_DIR = Path("/run/skep")
# Skep's OCI runtime reads the links from this directory.
LINKS_DIR = RUN_DIR / "containers"
_MOUNT_LOCK = threading.Lock()
_PROJECT = "project"

_CHARGE_FILE = "charge"


def _link(path: Path, target: str) -> None:
    """Atomically create or replace a symbolic link."""
    temporary = path.with_name(f".{path.name}")
    temporary.unlink(missing_ok=True)
    temporary.symlink_to(target)
    temporary.rename(path)


@dataclass(frozen=True)
class ContainerPaths:
    """Locations of a node's container files. Records and configs are stored in `directory`."""

    directory: Path
    node_id: str
    run: Path = RUN_DIR
    links: Path = LINKS_DIR

    @property
    def secrets(self) -> Path:
        """The secrets directory, which is on a tmpfs."""
        return self.run / self.node_id / "secrets"

    @property
    def running(self) -> Path:
        """The directory with a copy of each running task's record, which lasts until a reboot."""
        return self.run / self.node_id


class ContainerFiles:
    """The container files of one node.

    All methods block and raise OSError unless documented otherwise.
    """

    def __init__(self, paths: ContainerPaths) -> None:
        self._paths = paths
        self._ledger = _FileLedger(paths.directory)

    def read_records(self) -> list[ContainerRecord]:
        """Return all readable container records, and quarantine unreadable ones.

        A lost record is recovered from its copy, or later from its container's label.
        """
        records = {record.task_id: record for record in self._read_saved()}
        for path in self._paths.running.glob("*.json"):
            with contextlib.suppress(OSError):
                if (copy := decode_record(path.read_bytes())) and copy.task_id == path.stem:
                    saved = records.get(copy.task_id)
                    records[copy.task_id] = saved if saved and saved.started else copy
        return list(records.values())

    def _read_saved(self) -> list[ContainerRecord]:
        records, root = [], self._paths.directory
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
                    quarantine.raise_if_transient(error)
                    record, reason = None, str(error)
                if record is not None and record.task_id == directory.name:
                    records.append(record)
                else:
                    quarantine.quarantine_path(root, path, reason)
        return records

    def find_record(self, task_id: str) -> ContainerRecord | None:
        """Return a task's saved record, or None if it is missing or unreadable."""
        try:
            return decode_record((self._paths.directory / task_id / RECORD_FILE).read_bytes())
        except OSError:
            return None

    def write(self, record: ContainerRecord) -> None:
        """Write a task's record. Raises Retryable on disk errors."""
        self._write_copy(record.task_id, record if record.started and not record.exit else None)
        try:
            directory = self._ensure_directory(record.task_id)
            temporary = directory / (RECORD_FILE + ".new")
            temporary.write_text(encode_record(record))
            temporary.rename(directory / RECORD_FILE)
        except OSError as error:
            raise Retryable(f"failed to write container record: {error}") from error

    def _write_copy(self, task_id: str, record: ContainerRecord | None) -> None:
        """Replace or remove the copy of a record. An agent without root has no copies."""
        path = self._paths.running / f"{task_id}.json"
        with contextlib.suppress(OSError):
            path.unlink(missing_ok=True)
            if record is not None:
                path.parent.mkdir(parents=True, exist_ok=True)
                path.touch(mode=0o600)
                path.write_text(encode_record(record))

    def write_files(
        self, task_id: str, files: Iterable[TaskFile], account: str, size_bytes: int
    ) -> tuple[FileMount, ...]:
        """Write a task's configs and secrets, and return their mounts.

        `account` is first charged `size_bytes`, which includes the task's project files.

        Raises:
            Rejected: The account has used its share, or no tmpfs is available for the secrets.
            Retryable: A disk error occurred.
        """
        try:
            self.remove_files(task_id)
            self._ledger.charge(task_id, account, size_bytes)
            return tuple(self._write(task_id, number, file) for number, file in enumerate(files))
        except OSError as error:
            raise Retryable(f"failed to write configs or secrets: {error}") from error

    def locate_hook_log(self, task_id: str) -> Path:
        """Return the path of a task's hook log, which may not exist."""
        return self._paths.directory / task_id / "hooks.log"

    def remove_hook_log(self, task_id: str) -> None:
        """Remove a task's hook output, ignoring errors."""
        with contextlib.suppress(OSError):
            self.locate_hook_log(task_id).unlink()

    def ensure_project_directory(self, task_id: str) -> Path:
        """Return the directory for a task's read-only copies of project paths.

        It is a separate tmpfs among the task's secrets, because its files may be executable. Raises
        Rejected if it cannot be mounted. Without root, it is a private directory on disk.
        """
        if os.geteuid() != 0:
            directory = self._ensure_directory(task_id) / _PROJECT
            directory.mkdir(exist_ok=True, mode=0o700)
            return directory
        ensure_tmpfs(self._paths.secrets)
        directory = self._paths.secrets / task_id / _PROJECT
        directory.parent.mkdir(exist_ok=True, mode=0o700)
        directory.mkdir(exist_ok=True, mode=0o700)
        if not directory.is_mount():
            _mount_tmpfs(directory, kernel.NOSUID | kernel.NODEV)
        return directory

    def remove_secrets(self, task_id: str) -> None:
        """Remove a task's secrets and its copies of project paths."""
        if os.path.ismount(project := self._paths.secrets / task_id / _PROJECT):
            kernel.detach(str(project))
        shutil.rmtree(self._paths.secrets / task_id, ignore_errors=True)
        shutil.rmtree(self._paths.directory / task_id / _PROJECT, ignore_errors=True)
        self._ledger.release(task_id)

    def remove_files(self, task_id: str) -> None:
        """Remove a task's configs and secrets."""
        self.remove_secrets(task_id)
        shutil.rmtree(self._paths.directory / task_id / "configs", ignore_errors=True)

    def link(self, record: ContainerRecord) -> None:
        """Create the network namespace and cgroup symlinks for the OCI runtime."""
        if not (record.namespace or record.has_ambient_capabilities):
            return
        links, name = self._paths.links, record.container_id
        links.mkdir(parents=True, exist_ok=True, mode=0o755)
        if record.cgroup_parent:
            _link(links / f"{name}{CGROUP_SUFFIX}", record.cgroup_parent)
        # The runtime requires this link, so create it last.
        _link(links / name, record.namespace or AMBIENT)

    def unlink(self, container_id: str) -> None:
        """Remove the links created by `link`."""
        if container_id:
            for name in (container_id, f"{container_id}{CGROUP_SUFFIX}"):
                (self._paths.links / name).unlink(missing_ok=True)

    def remove_task(self, task_id: str) -> None:
        """Remove all of a task's files."""
        self.remove_secrets(task_id)
        self._write_copy(task_id, None)
        shutil.rmtree(self._paths.directory / task_id, ignore_errors=True)

    def _ensure_directory(self, task_id: str) -> Path:
        directory = self._paths.directory / task_id
        directory.mkdir(parents=True, exist_ok=True, mode=0o700)
        return directory

    def _write(self, task_id: str, number: int, file: TaskFile) -> FileMount:
        if file.is_secret:
            ensure_tmpfs(self._paths.secrets)
            directory = self._paths.secrets / task_id
        else:
            directory = self._ensure_directory(task_id) / "configs"
        directory.mkdir(parents=True, exist_ok=True, mode=0o700)
        path = directory / str(number)
        flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC
        with open_fd(path, flags, 0o600) as fd:
            write_all(fd, file.data)
            os.fchown(fd, *parse_owner(file.reference))
            os.fchmod(fd, file.reference.mode & ~(stat.S_ISUID | stat.S_ISGID))
        return FileMount(source=str(path), target=file.target)


def ensure_tmpfs(directory: Path) -> None:
    """Ensure that a directory is on a tmpfs. Raises Rejected if one cannot be mounted."""
    # A node's first tasks start concurrently, and a second tmpfs would hide the files in the first.
    with _MOUNT_LOCK:
        _ensure_tmpfs(directory)


def _ensure_tmpfs(directory: Path) -> None:
    directory.mkdir(parents=True, exist_ok=True, mode=0o711)
    if is_in_memory(directory):
        return
    _mount_tmpfs(directory, kernel.INERT)


def _mount_tmpfs(directory: Path, flags: int) -> None:
    try:
        kernel.mount("skep", str(directory), flags, "tmpfs", "mode=0711")
    except OSError as error:
        raise Rejected(f"failed to mount a tmpfs for secrets: {error.strerror}") from error


def unmount_tmpfs(directory: Path) -> None:
    """Unmount a tmpfs mounted by `ensure_tmpfs`."""
    if directory.is_dir() and directory.is_mount() and is_in_memory(directory):
        kernel.detach(str(directory))
        with contextlib.suppress(OSError):
            directory.rmdir()
            directory.parent.rmdir()


class _FileLedger:
    """The charges of the tasks in `directory`. All methods block, and are thread-safe.

    The agent writes these files, so they count toward no task's cgroup. Each charge is also
    recorded in its task's directory, because tasks outlive the agent.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._lock = threading.Lock()
        memory_bytes = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
        self._pool = ConcurrencyLimiter("bytes", node_limits.file_pool_bytes(memory_bytes))

    def charge(self, task_id: str, account: str, size_bytes: int) -> None:
        """Charge an account for a task's files, replacing any earlier charge of the task.

        Raises:
            Rejected: The files exceed the account's share.
            OSError: The charge cannot be recorded.
        """
        with self._lock:
            self._release(task_id)
            if not (account and size_bytes):
                return
            if size_bytes > (available := self._pool.count_available(account)):
                raise Rejected(
                    f"the task's configs, secrets and project files need {data_size(size_bytes)} "
                    f"of memory, but {account} has {data_size(available)} left on this node; mount "
                    "fewer or smaller files, or run fewer tasks per node"
                )
            (self._directory / task_id).mkdir(parents=True, exist_ok=True, mode=0o700)
            (self._directory / task_id / _CHARGE_FILE).write_text(f"{size_bytes} {account}")
            self._charges[task_id] = account, size_bytes
            self._pool.charge(account, size_bytes)

    def release(self, task_id: str) -> None:
        """Cancel a task's charge, if it has one."""
        with self._lock:
            self._release(task_id)

    def _release(self, task_id: str) -> None:
        if (charge := self._charges.pop(task_id, None)) is not None:
            self._pool.charge(charge[0], -charge[1])
            with contextlib.suppress(OSError):
                (self._directory / task_id / _CHARGE_FILE).unlink()

    @functools.cached_property
    def _charges(self) -> dict[str, tuple[str, int]]:
        """The account and size by task ID, starting with the charges of the previous agent."""
        charges = {}
        for path in self._directory.glob(f"*/{_CHARGE_FILE}"):
            with contextlib.suppress(OSError, ValueError):
                size, account = path.read_text().split(" ", 1)
                # Nothing would release a task that never got a container.
                if path.with_name(RECORD_FILE).exists():
                    charges[path.parent.name] = account, int(size)
                    self._pool.charge(account, int(size))
        return charges
