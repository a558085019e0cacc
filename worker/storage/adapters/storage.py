"""A node's storage: looks up volume drivers and resolves the mount sources for tasks."""

from __future__ import annotations

import contextlib
import errno
import hashlib
import os
import socket
from collections.abc import Callable, Iterator, Mapping

from skep.domain.base import lookup
from skep.domain.spec.storage import LOCAL, SHARED, Mount, MountKind
from skep.domain.volumes import volume_name_problem
from skep.errors import Rejected, Retryable
from skep.runtime.beneath import open_beneath
from skep.worker.storage.adapters.directories import local, shared
from skep.worker.storage.adapters.pins import Pins
from skep.worker.storage.core.driver import (
    ENTRY_POINTS,
    DriverPlaces,
    MountSource,
    StorageDriver,
    VolumeSpec,
)
from skep.worker.storage.core.entering import path_below

_ADDRESS = "addr="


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
        self._pins = Pins(places.own)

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
