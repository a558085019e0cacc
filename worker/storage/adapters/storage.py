"""A node's storage: finds the driver of a volume, and says what tasks mount of it."""

from __future__ import annotations

import contextlib
import errno
import os
import socket
from collections.abc import Callable, Iterator, Mapping

from skep.domain.base import lookup
from skep.domain.spec.storage import LOCAL, SHARED, Mount, MountKind
from skep.domain.volumes import why_invalid_name
from skep.errors import Rejected, Retryable
from skep.runtime.beneath import open_beneath
from skep.worker.storage.adapters.folders import local, shared
from skep.worker.storage.adapters.pins import Pins
from skep.worker.storage.core.driver import (
    ENTRY_POINTS,
    DriverPlaces,
    MountSource,
    StorageDriver,
    VolumeSpec,
)
from skep.worker.storage.core.entering import path_below

# Docker's `local` driver with options: NFS, CIFS, or anything else that mount(2) can mount.
#
# The options mean what they mean to Docker, which passes them to the kernel as they are.

_ADDRESS = "addr="


class Mounted:
    """See `skep.worker.storage.core.driver.StorageDriver`."""

    def __init__(self, _places: DriverPlaces) -> None:
        pass

    def ready(self) -> str:
        return ""

    def create(self, volume: VolumeSpec) -> None:
        """See `StorageDriver.create`."""

    def mount(self, volume: VolumeSpec) -> MountSource:
        device = lookup(volume.options, "device")
        if not device:
            raise Rejected(f"volume {volume.name}: the option 'device' says what to mount")
        words = (lookup(volume.options, "o") or "").split(",")
        return MountSource(
            device=device,
            type=lookup(volume.options, "type") or "none",
            options=",".join(filter(None, map(_resolved, words))),
        )

    def unmount(self, volume: VolumeSpec) -> None:
        """See `StorageDriver.unmount`."""

    def remove(self, volume: VolumeSpec) -> None:
        raise Rejected(f"volume {volume.name}: its files are not Skep's to delete")


def _resolved(option: str) -> str:
    """The kernel wants an address where people write a name."""
    if not option.startswith(_ADDRESS):
        return option
    name = option.removeprefix(_ADDRESS)
    try:
        return _ADDRESS + str(socket.getaddrinfo(name, None)[0][4][0])
    except OSError as error:
        raise Retryable(f"{name} can't be resolved: {error.strerror}") from None


Make = Callable[[DriverPlaces], StorageDriver]

# The local driver with options.
_MOUNTED = "local with options"
_OWN: Mapping[str, Make] = {LOCAL: local, _MOUNTED: Mounted, SHARED: shared}


class Storage:
    """See the module. Methods block, and raise what drivers raise. `places` are the folders for
    drivers."""

    def __init__(self, places: DriverPlaces) -> None:
        self.places = places
        self._drivers: dict[str, StorageDriver | None] = {}
        self._pins = Pins(places.own)

    def driver(self, name: str, *, has_options: bool = False) -> StorageDriver | None:
        """The driver of this name; None if it is none of Skep's, but perhaps a container
        engine's."""
        name = name or LOCAL
        if name == LOCAL and has_options:
            name = _MOUNTED
        if name not in self._drivers:
            make = _OWN.get(name) or _installed(name)
            self._drivers[name] = None if make is None else make(self.places)
        return self._drivers[name]

    def is_engines(self, mount: Mount) -> bool:
        """Whether a container engine mounts it by itself."""
        return (
            mount.kind is not MountKind.VOLUME
            or mount.driver in ("", LOCAL)
            or self.driver(mount.driver) is None
        )

    def source(self, mount: Mount, owner: tuple[int, int] | None = None) -> MountSource:
        """The source to mount for a task's volume, which is created first if necessary. A new one
        belongs to `owner`. Other nodes can redirect the path of a shared volume: use it only
        through `open_directory`, `pin` or `skep.worker.storage.core.entering`."""
        if mount.source and (why := why_invalid_name(mount.source)):
            raise Rejected(why)
        driver = self.driver(mount.driver, has_options=bool(mount.driver_options))
        if driver is None:
            raise Rejected(
                f"volume {mount.source}: this node has no storage driver '{mount.driver}'; it may "
                "be one of a container engine, or the package with it is missing"
            )
        volume = VolumeSpec(
            name=mount.source, options=mount.driver_options, labels=mount.labels, owner=owner
        )
        driver.create(volume)
        return driver.mount(volume)

    @contextlib.contextmanager
    def open_directory(self, device: str) -> Iterator[str]:
        """Yield a path to a source's directory that other nodes cannot redirect, valid in this
        process. Raises OSError, also if a link is in place of a shared volume."""
        if below := path_below(self.places.shared, device):
            with open_beneath(self.places.shared, below) as directory:
                yield directory
        else:
            yield device

    def pin(self, mount: Mount, task_id: str) -> MountSource:
        """Like `source`, but other nodes cannot redirect it, so a container engine may get it. It
        is valid until `release`. An agent that is not root cannot mount, and only checks it."""
        source = self.source(mount)
        if not path_below(self.places.shared, source.device):
            return source
        try:
            with self.open_directory(source.device) as directory:
                if os.geteuid() != 0:
                    return source
                return source._replace(device=self._pins.pin(mount.source, directory, task_id))
        except OSError as error:
            why = (
                "a link or file is in its place" if error.errno == errno.ENOTDIR else error.strerror
            )
            raise Retryable(f"volume {mount.source}: {source.device}: {why}") from error

    def release(self, task_id: str) -> None:
        """Undo `pin` for all volumes of a task. Raises Retryable."""
        try:
            if os.geteuid() == 0:
                self._pins.release(task_id)
        except OSError as error:
            raise Retryable(f"its shared volumes can't be unmounted: {error}") from error

    def why_not_ready(self, name: str = SHARED) -> str:
        """Why volumes of this driver can't be used at present; "" if they can."""
        driver = self.driver(name)
        return f"there is no storage driver '{name}'" if driver is None else driver.ready()


def _installed(name: str) -> Make | None:
    """A driver of another package."""
    # Few nodes need it, and it takes 2 MB.
    from importlib.metadata import entry_points

    found: Make | None = None
    for each in entry_points(group=ENTRY_POINTS, name=name):
        found = each.load()
    return found
