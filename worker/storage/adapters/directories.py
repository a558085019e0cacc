"""Directory-backed volumes, either on this node or on storage that all nodes share.

The `volumes` directory is created once when the storage is set up, and never by a node that uses
it. If the shared file system is not mounted, that directory does not exist, so nothing can be
mounted from or written to the underlying mount point.

Any node can replace a shared directory with a symlink, so symlinks are never followed.
"""

from __future__ import annotations

import contextlib
import errno
import hashlib
import os
import subprocess
from pathlib import Path

from skep.domain.filesystems import KernelMount, parse_mounts
from skep.domain.options.items import VOLUME_NAME
from skep.errors import Rejected, Retryable
from skep.runtime.beneath import open_beneath
from skep.worker.storage.core.driver import DriverPlaces, MountSource, VolumeSpec

VOLUMES = "volumes"
# The same mode that Docker uses.
MODE = 0o755
# A volume is renamed before it is deleted, so that no task sees it partly deleted.
_REMOVED = ".removed-"
RESTORE_WORKSPACE = ".skep-restore"
ENGINE_RETENTION = "skep-retained"
"""The directory in an engine's data root that holds the retained copies of its volumes."""

MARKER = ".skep-copy"


class DirectoryDriver:
    """A `StorageDriver` that stores each volume as a directory under `root`/volumes."""

    def __init__(self, root: Path) -> None:
        self._directory = root / VOLUMES

    def ready(self) -> str:
        try:
            with self._open_volumes() as volumes:
                # Opening the directory does not necessarily contact the file system's servers.
                os.stat(volumes)
        except FileNotFoundError:
            return f"{self._directory} does not exist"
        except OSError as error:
            # For example, a file system that has lost its servers.
            return f"{self._directory}: {error.strerror}"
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
        """Do nothing, because `mount` mounts nothing on the node."""

    def remove(self, volume: VolumeSpec) -> None:
        path = self._path(volume)
        removed = _REMOVED + path.name
        try:
            with contextlib.suppress(FileNotFoundError), self._open_volumes() as volumes:
                delete(Path(removed), volumes)
                delete(Path(restore_workspace(path.name)), volumes)
                # The marker of a directory that is already gone must be removed too.
                with contextlib.suppress(FileNotFoundError):
                    os.rename(f"{volumes}/{path.name}", f"{volumes}/{removed}")
                delete(Path(removed), volumes)
                os.unlink(f"{volumes}/{marker_name(path.name)}")
        except OSError as error:
            raise Retryable(f"volume {volume.name}: {path}: {error.strerror}") from error

    def _open_volumes(self) -> contextlib.AbstractContextManager[str]:
        return open_beneath(self._directory, "")

    def _path(self, volume: VolumeSpec) -> Path:
        if not VOLUME_NAME.fullmatch(volume.name):
            # The name was produced by a template.
            raise Rejected(f"invalid volume name {volume.name[:80]!r}")
        return self._directory / volume.name


class SharedDriver(DirectoryDriver):
    """A driver for volumes in the shared directory, which other nodes can write to."""

    def _open_volumes(self) -> contextlib.AbstractContextManager[str]:
        return open_beneath(self._directory.parent, VOLUMES)


def restore_workspace(name: str) -> str:
    """Return the name of the sibling directory in which restores of directory `name` are staged."""
    # The name may already have the maximum length.
    return f"{RESTORE_WORKSPACE}-{name[:50]}-{hashlib.sha256(os.fsencode(name)).hexdigest()[:32]}"


def has_workspace(volume: Path) -> bool:
    """Return whether a workspace is in or next to a volume's directory."""
    sibling = volume.with_name(restore_workspace(volume.name))
    return os.path.lexists(sibling) or os.path.lexists(volume / RESTORE_WORKSPACE)


def delete_files(volume: Path, keep_directory: bool = False) -> None:
    """Delete a local volume's files, but not its workspace. Raises OSError on failure."""
    with contextlib.suppress(FileNotFoundError):
        for name in set(os.listdir(volume)) - {RESTORE_WORKSPACE}:
            delete(volume / name)
        if not (keep_directory or os.listdir(volume) or os.path.ismount(volume)):
            volume.rmdir()


def marker_name(name: str) -> str:
    """Return the name of the sibling file that holds the identity of directory `name`."""
    return f"{MARKER}-{name[:50]}-{hashlib.sha256(os.fsencode(name)).hexdigest()[:32]}"


def backup_state_directory(places: DriverPlaces, volume_name: str) -> Path:
    """Return the directory in which this node keeps its state for a volume's backup jobs."""
    return Path(places.own, "backup-jobs", volume_name).absolute()


def read_mounts(mountinfo: Path = Path("/proc/self/mountinfo")) -> list[KernelMount]:
    """Return a process's mounts without accessing them. Raises OSError on failure."""
    return parse_mounts(os.fsdecode(mountinfo.read_bytes()))


def delete(directory: Path, parent: str | None = None) -> None:
    """Recursively delete a directory written by tasks, if it exists. Raises OSError on failure.

    Uses `rm` because tasks can nest directories more deeply than `shutil.rmtree` can handle. A
    relative path is resolved against `parent`.
    """
    # Every file could produce an error, so stop after the first few.
    script = 'rm -rf -- "$0" 2>&1 | head -c 500'
    result = subprocess.run(
        ("sh", "-c", script, str(directory)),
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        cwd=parent,
    )
    if result.stdout:
        raise OSError(errno.EIO, result.stdout.decode(errors="replace").splitlines()[0])


class UnavailableSharedDriver(DirectoryDriver):
    """A placeholder for the shared driver on nodes without shared storage."""

    def ready(self) -> str:
        return "this cluster has no shared storage; see docs/guides/volumes.md"

    def create(self, volume: VolumeSpec) -> None:
        raise Retryable(f"volume {volume.name}: {self.ready()}")


def local(places: DriverPlaces) -> DirectoryDriver:
    """Return the driver for node-local volumes of process tasks."""
    directory = Path(places.own)
    (directory / VOLUMES).mkdir(parents=True, exist_ok=True, mode=0o700)
    return DirectoryDriver(directory)


def shared(places: DriverPlaces) -> DirectoryDriver:
    """Return the driver for shared volumes."""
    return SharedDriver(Path(places.shared)) if places.shared else UnavailableSharedDriver(Path())
