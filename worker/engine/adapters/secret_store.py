"""Keeps the secrets of tasks' variables on a tmpfs, so that they survive a restart of the agent.

A restarted agent runs checks and hooks before it reaches a manager. Each task has a directory, in
which the process engine also writes its environment files. No call here waits for a disk.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import stat
from pathlib import Path

import msgspec

from skep.domain.base import TaskId
from skep.domain.options.templates import Secrets
from skep.errors import Rejected
from skep.worker.engine.dependencies import SecretStore
from skep.worker.storage.adapters.directories import read_mounts

# Only root can write to the first. The second is for local clusters and nodes in containers.
PARENTS = (Path("/run"), Path("/dev/shm"))
_VALUES_FILE = "secrets"
_MEMORY_FILESYSTEMS = frozenset({"tmpfs", "ramfs"})


def is_in_memory(directory: Path) -> bool:
    """Return whether a directory is on a file system that has no disk. Raises OSError."""
    device = os.stat(directory).st_dev
    device_id = f"{os.major(device)}:{os.minor(device)}"
    return any(m.device == device_id and m.type in _MEMORY_FILESYSTEMS for m in read_mounts())


def read(directory: Path) -> Secrets:
    """Return the secrets in a task's directory, or none if they are missing or incomplete."""
    try:
        return msgspec.msgpack.decode((directory / _VALUES_FILE).read_bytes(), type=dict[str, str])
    except (FileNotFoundError, msgspec.DecodeError):
        return {}


def _is_private(directory: Path) -> bool:
    """Return whether a directory is this user's alone. Any user can create one in /dev/shm."""
    try:
        status = directory.lstat()
    except OSError:
        return False
    return status.st_uid == os.geteuid() and status.st_mode == stat.S_IFDIR | 0o700


class PersistentSecretStore(SecretStore):
    """A `SecretStore` that lasts until the machine reboots. An empty store leaves no files."""

    def __init__(self, node_id: str, parents: tuple[Path, ...] = PARENTS) -> None:
        super().__init__()
        self._roots = [parent / f"skep-secrets-{node_id}" for parent in parents]
        self._directories: dict[TaskId, Path] = {}
        for root in filter(_is_private, self._roots):
            for directory in root.iterdir():
                self._directories[TaskId(directory.name)] = directory
                super().save(TaskId(directory.name), read(directory))

    def locate(self, task_id: TaskId) -> str:
        """Return a task's directory, or "" if it has no secrets."""
        return str(self._directories.get(task_id, ""))

    def save(self, task_id: TaskId, secrets: Secrets) -> None:
        if not task_id.isalnum():
            raise Rejected(f'invalid task ID "{task_id}"')
        directory = self._directories[task_id] = self._ensure_root() / task_id
        directory.mkdir(mode=0o700, exist_ok=True)
        (directory / _VALUES_FILE).write_bytes(msgspec.msgpack.encode(secrets))
        super().save(task_id, secrets)

    def remove(self, task_id: TaskId) -> None:
        super().remove(task_id)
        if (directory := self._directories.pop(task_id, None)) is not None:
            shutil.rmtree(directory, ignore_errors=True)
            with contextlib.suppress(OSError):  # Other tasks have secrets.
                directory.parent.rmdir()

    def _ensure_root(self) -> Path:
        for root in self._roots:
            with contextlib.suppress(OSError):
                if not _is_private(root) and is_in_memory(root.parent):
                    root.mkdir(mode=0o700)
            if _is_private(root):
                return root
        choices = " nor ".join(str(root) for root in self._roots)
        raise Rejected(
            f"variables with secrets need a private directory on a tmpfs, but neither {choices} "
            "could be created"
        )
