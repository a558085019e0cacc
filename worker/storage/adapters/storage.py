"""A node's storage: looks up volume drivers and resolves the mount sources for tasks."""

from __future__ import annotations

import contextlib
import errno
import hashlib
import os
import socket
import tempfile
import threading
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path

from skep.domain.base import lookup
from skep.domain.spec.storage import LOCAL, SHARED, Mount, MountKind
from skep.domain.volumes import volume_name_problem
from skep.errors import Rejected, Retryable
from skep.runtime.beneath import open_beneath
from skep.runtime.confinement import kernel
from skep.worker.storage.adapters.directories import local, shared
from skep.worker.storage.core.driver import (
    ENTRY_POINTS,
    DriverPlaces,
    MountSource,
    StorageDriver,
    VolumeSpec,
)
from skep.worker.storage.core.entering import path_below

_ADDRESS = "addr="

PINS = Path("/run/skep-volumes")


class MountDriver:
    """A `StorageDriver` equivalent to Docker's `local` driver with mount options, as for NFS.

    As in Docker, the options are passed to the kernel unchanged.
    """

    def ready(self) -> str:
        return ""

    def create(self, volume: VolumeSpec) -> None:
        """Do nothing, because the file system already exists."""

    def mount(self, volume: VolumeSpec) -> MountSource:
        device = lookup(volume.options, "device")
        if not device:
            raise Rejected(f"volume {volume.name}: the 'device' option is required")
        options = (lookup(volume.options, "o") or "").split(",")
        return MountSource(
            device=device,
            type=lookup(volume.options, "type") or "none",
            options=",".join(filter(None, map(_resolve_address, options))),
        )

    def unmount(self, volume: VolumeSpec) -> None:
        """Do nothing, because `mount` mounts nothing on the node."""

    def remove(self, volume: VolumeSpec) -> None:
        raise Rejected(f"cannot delete the data of volume {volume.name}: it is not managed by Skep")


def _resolve_address(option: str) -> str:
    """Resolve the host name in an `addr=` option, because the kernel requires an IP address."""
    if not option.startswith(_ADDRESS):
        return option
    name = option.removeprefix(_ADDRESS)
    try:
        return _ADDRESS + str(socket.getaddrinfo(name, None)[0][4][0])
    except OSError as error:
        raise Retryable(f"cannot resolve {name}: {error.strerror}") from None


DriverFactory = Callable[[DriverPlaces], StorageDriver]

# The local driver with options.
_MOUNTED = "local with options"
_BUILTIN_DRIVERS: Mapping[str, DriverFactory] = {
    LOCAL: local,
    _MOUNTED: lambda _: MountDriver(),
    SHARED: shared,
}


class Storage:
    """The storage drivers of one node. `places` holds the directories that drivers can use.

    Methods block and propagate the drivers' errors.
    """

    def __init__(self, places: DriverPlaces) -> None:
        self.places = places
        self._drivers: dict[str, StorageDriver | None] = {}
        self._pins = _Pins(places.own)

    def driver(self, name: str, *, has_options: bool = False) -> StorageDriver | None:
        """Return a driver by name, or None if it is not a Skep driver.

        An unknown name may refer to a container engine's driver.
        """
        name = name or LOCAL
        if name == LOCAL and has_options:
            name = _MOUNTED
        if name not in self._drivers:
            factory = _BUILTIN_DRIVERS.get(name) or _load_plugin(name)
            self._drivers[name] = None if factory is None else factory(self.places)
        return self._drivers[name]

    def is_engine_managed(self, mount: Mount) -> bool:
        """Return whether the container engine handles this mount itself."""
        return (
            mount.kind is not MountKind.VOLUME
            or mount.driver in ("", LOCAL)
            or self.driver(mount.driver) is None
        )

    def source(self, mount: Mount, owner: tuple[int, int] | None = None) -> MountSource:
        """Return the mount source for a task's volume, creating the volume if necessary.

        A new volume is owned by `owner`. Other nodes can redirect the path of a shared volume, so
        access it only through `open_directory`, `pin` or `skep.worker.storage.core.entering`.
        """
        if mount.source and (reason := volume_name_problem(mount.source)):
            raise Rejected(reason)
        driver = self.driver(mount.driver, has_options=bool(mount.driver_options))
        if driver is None:
            raise Rejected(
                f"volume {mount.source}: storage driver '{mount.driver}' not found on this node; "
                "it may be a container engine driver, or its package may not be installed"
            )
        volume = VolumeSpec(
            name=mount.source, options=mount.driver_options, labels=mount.labels, owner=owner
        )
        driver.create(volume)
        return driver.mount(volume)

    @contextlib.contextmanager
    def open_directory(self, device: str) -> Iterator[str]:
        """Yield a path to a source's directory that other nodes cannot redirect.

        The path is valid only in this process. Raises OSError on failure, including when a shared
        volume has been replaced by a symlink.
        """
        if relative := path_below(self.places.shared, device):
            with open_beneath(self.places.shared, relative) as directory:
                yield directory
        else:
            yield device

    def pin(self, mount: Mount, task_id: str) -> MountSource:
        """Return a pinned mount source that is safe to pass to a container engine.

        Other nodes cannot redirect it, and it is valid until `release`. A non-root agent cannot
        mount, so it only validates the path.
        """
        source = self.source(mount)
        if not path_below(self.places.shared, source.device):
            return source
        try:
            with self.open_directory(source.device) as directory:
                if os.geteuid() != 0:
                    return source
                return source._replace(device=self._pins.pin(mount.source, directory, task_id))
        except OSError as error:
            reason = (
                "it has been replaced by a symlink or file"
                if error.errno == errno.ENOTDIR
                else error.strerror
            )
            raise Retryable(f"volume {mount.source}: {source.device}: {reason}") from error

    def pin_path(self, key: str, path: str, task_id: str) -> str:
        """Return a path for a container engine that refers to an open file or directory.

        It is valid until `release`. Tasks that use the same `key` share the pin. Requires root, and
        raises OSError on failure.
        """
        return self._pins.pin(_name_pin(key), path, task_id)

    def update_path(self, key: str, path: str) -> None:
        """Give the containers that have yet to start a file that has replaced a pinned one."""
        self._pins.update(_name_pin(key), path)

    def release(self, task_id: str) -> None:
        """Undo `pin` for all volumes of a task. Raises Retryable on failure."""
        try:
            if os.geteuid() == 0:
                self._pins.release(task_id)
        except OSError as error:
            raise Retryable(f"cannot unmount the task's shared volumes: {error}") from error

    def why_not_ready(self) -> str:
        """Return the reason the shared driver is not ready, or "" if it is ready."""
        return shared(self.places).ready()


def _name_pin(key: str) -> str:
    # Volume names cannot start with "_".
    return f"_{hashlib.sha256(key.encode()).hexdigest()[:32]}"


def _load_plugin(name: str) -> DriverFactory | None:
    """Return the factory of a third-party driver, or None if it is not installed."""
    # Imported lazily: few nodes need it, and it uses 2 MB of memory.
    from importlib.metadata import entry_points

    factory: DriverFactory | None = None
    for entry_point in entry_points(group=ENTRY_POINTS, name=name):
        factory = entry_point.load()
    return factory


class _Pins:
    """The pinned volumes of the node with local storage directory `local_dir`.

    A container engine follows symlinks in the paths it is given, and any node can replace a shared
    volume's directory with a symlink. The engine therefore gets a bind mount that was created from
    an open directory. Each volume has:

        current      symlink to the latest mount; the path that is passed to the engine
        mount-*      bind mounts; a recreated or remounted volume gets a new one
        tasks/ID     the tasks that use the mounts

    Pins are in /run, because deleting the agent's directory would otherwise delete the volumes'
    data.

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
