"""Volumes that are folders: on this node, or in one that all nodes share.

The folder of all volumes is made once, when the storage is set up, and never by a node that uses
it. So nothing can be mounted from, or written to, the folder underneath a file system that is not
mounted: there is none of that name.

Any node can put a link in place of a directory that all nodes share, so none is followed.
"""

from __future__ import annotations

import contextlib
import errno
import os
import subprocess
from pathlib import Path

from skep.domain.options.items import VOLUME_NAME
from skep.errors import Rejected, Retryable
from skep.runtime.beneath import open_beneath
from skep.worker.storage.core.driver import DriverPlaces, MountSource, VolumeSpec

VOLUMES = "volumes"
# As Docker's.
MODE = 0o755
# A volume is renamed before its files are deleted, so that no task finds half of them.
_REMOVED = ".removed-"


class Folders:
    """See `skep.worker.storage.core.driver.StorageDriver`. `root` has the folder of all volumes."""

    def __init__(self, root: Path) -> None:
        self._folder = root / VOLUMES

    def ready(self) -> str:
        try:
            with self._open_volumes() as volumes:
                # Opening alone may not reach the file system's servers.
                os.stat(volumes)
        except FileNotFoundError:
            return f"{self._folder} isn't there"
        except OSError as error:
            # Such as a file system that has lost its servers.
            return f"{self._folder}: {error.strerror}"
        return ""

    def create(self, volume: VolumeSpec) -> None:
        path = self._path(volume)
        try:
            with self._open_volumes() as volumes:
                os.mkdir(f"{volumes}/{path.name}", MODE)
                if volume.owner is not None:
                    os.chown(f"{volumes}/{path.name}", *volume.owner, follow_symlinks=False)
        except FileExistsError:
            return
        except OSError as error:
            raise Retryable(f"volume {volume.name}: {path}: {error.strerror}") from error

    def mount(self, volume: VolumeSpec) -> MountSource:
        return MountSource(str(self._path(volume)))

    def unmount(self, volume: VolumeSpec) -> None:
        """See `StorageDriver.unmount`."""

    def remove(self, volume: VolumeSpec) -> None:
        path = self._path(volume)
        removed = _REMOVED + path.name
        try:
            with contextlib.suppress(FileNotFoundError), self._open_volumes() as volumes:
                delete(Path(removed), volumes)
                os.rename(f"{volumes}/{path.name}", f"{volumes}/{removed}")
                delete(Path(removed), volumes)
        except OSError as error:
            raise Retryable(f"volume {volume.name}: {path}: {error.strerror}") from error

    def _open_volumes(self) -> contextlib.AbstractContextManager[str]:
        return open_beneath(self._folder, "")

    def _path(self, volume: VolumeSpec) -> Path:
        if not VOLUME_NAME.fullmatch(volume.name):
            # Templates have made it.
            raise Rejected(f"{volume.name[:80]!r} can't be a volume's name")
        return self._folder / volume.name


class Shared(Folders):
    """Volumes in a directory that other nodes can write to."""

    def _open_volumes(self) -> contextlib.AbstractContextManager[str]:
        return open_beneath(self._folder.parent, VOLUMES)


def delete(folder: Path, parent: str | None = None) -> None:
    """Delete a folder that tasks have filled, if it is there. They may have nested folders deeper
    than Python's own function can follow. A relative path starts at `parent`. Raises OSError."""
    # Each file could have an error of its own, so the program ends with the first ones.
    script = 'rm -rf -- "$0" 2>&1 | head -c 500'
    done = subprocess.run(
        ("sh", "-c", script, str(folder)),
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        cwd=parent,
    )
    if done.stdout:
        raise OSError(errno.EIO, done.stdout.decode(errors="replace").splitlines()[0])


class NoShared(Folders):
    """The shared driver of a node that has no shared storage."""

    def ready(self) -> str:
        return "this cluster has no shared storage; see docs/storage.md"

    def create(self, volume: VolumeSpec) -> None:
        raise Retryable(f"volume {volume.name}: {self.ready()}")


def local(places: DriverPlaces) -> Folders:
    """Volumes of this node alone, for tasks without a container."""
    folder = Path(places.own)
    (folder / VOLUMES).mkdir(parents=True, exist_ok=True, mode=0o700)
    return Folders(folder)


def shared(places: DriverPlaces) -> Folders:
    """Volumes that all nodes share."""
    return Shared(Path(places.shared)) if places.shared else NoShared(Path())
