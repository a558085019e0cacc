"""Pins shared volumes to local paths that other nodes cannot redirect.

A container engine follows symlinks in the paths it is given, and any node can replace a shared
volume's directory with a symlink. The engine therefore gets a bind mount that was created from an
open directory. Each volume has:

    current      symlink to the latest mount; the path that is passed to the engine
    mount-*      bind mounts; a recreated or remounted volume gets a new one
    tasks/ID     the tasks that use the mounts

Pins are in /run, because deleting the agent's directory would otherwise delete the volumes' data.
"""

from __future__ import annotations

import contextlib
import errno
import hashlib
import os
import tempfile
import threading
from pathlib import Path

from skep.runtime.confinement import kernel

PINS = Path("/run/skep-volumes")


class Pins:
    """The pinned volumes of the node with local storage directory `local_dir`.

    Methods block, require root, and raise OSError on failure.
    """

    def __init__(self, local_dir: str) -> None:
        digest = hashlib.sha256(os.fsencode(os.path.realpath(local_dir))).hexdigest()
        self._directory = PINS / digest[:16]
        # Never held while accessing a file server, which could hang.
        self._lock = threading.Lock()

    def pin(self, name: str, directory: str, task_id: str) -> str:
        """Bind-mount a directory or file for a task, and return a stable path to the mount.

        The path stays valid until `release` is called for the task.
        """
        volume = self._directory / name
        with self._lock:
            # Otherwise, local users could run binaries in the volumes with their owners'
            # permissions.
            PINS.mkdir(mode=0o700, exist_ok=True)
            (volume / "tasks").mkdir(parents=True, exist_ok=True)
            (volume / "tasks" / task_id).touch()
        self.update(name, directory)
        return str(volume / "current")

    def update(self, name: str, directory: str) -> None:
        """Make a pin refer to this directory or file, if any task uses the pin."""
        volume = self._directory / name
        current = volume / "current"
        with contextlib.suppress(OSError):
            if current.samefile(directory):
                return
        with self._lock:
            if not any((volume / "tasks").glob("*")):
                return
            if os.path.isdir(directory):
                target = tempfile.mkdtemp(prefix="mount-", dir=volume)
            else:
                fd, target = tempfile.mkstemp(prefix="mount-", dir=volume)
                os.close(fd)
            kernel.mount(directory, target, kernel.BIND)
            link = volume / "next"
            link.unlink(missing_ok=True)
            link.symlink_to(target)
            link.replace(current)

    def release(self, task_id: str) -> None:
        """Unmount the volumes that are no longer used by any other task.

        Mounts inside containers are not affected.
        """
        with self._lock:
            if not self._directory.exists():
                return
            for volume in list(self._directory.iterdir()):
                (volume / "tasks" / task_id).unlink(missing_ok=True)
                if not any((volume / "tasks").glob("*")):
                    _unpin(volume)
            if not any(self._directory.iterdir()):
                self._directory.rmdir()


def _unpin(volume: Path) -> None:
    for link in ("current", "next"):
        (volume / link).unlink(missing_ok=True)
    for name in os.listdir(volume):
        kernel.detach(str(volume / name))
        try:
            (os.rmdir if (volume / name).is_dir() else os.unlink)(volume / name)
        except OSError as error:
            if error.errno != errno.EBUSY:
                raise
            # The next release tries again.
            return
    volume.rmdir()
