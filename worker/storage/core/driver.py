"""The storage driver interface.

A driver is a small class. A third-party package registers one as an entry point in the
`skep.storage` group, under the driver's name. The entry point is a function that takes
`DriverPlaces` and returns the driver.
"""

from __future__ import annotations

from typing import NamedTuple, Protocol

from skep.domain.base import Pairs, Struct

ENTRY_POINTS = "skep.storage"


class DriverPlaces(NamedTuple):
    """The directories that drivers can use."""

    own: str
    """Directory for node-local data."""
    shared: str = ""
    """Shared storage directory, or "" if there is none."""


class VolumeSpec(Struct, frozen=True, kw_only=True):
    """A volume specification.

    `owner` is the user and group that own a new volume's files, and defaults to root.
    """

    name: str
    options: Pairs = ()
    labels: Pairs = ()
    owner: tuple[int, int] | None = None


class MountSource(NamedTuple):
    """A mount source, as specified for mount(8) and Docker's `local` driver.

    The default is a bind mount of the host directory `device`.
    """

    device: str
    type: str = "none"
    options: str = "bind"


class StorageDriver(Protocol):
    """A provider of volumes.

    Methods may block and are called in threads. They raise Rejected for permanent failures on this
    node, and Retryable for temporary failures.
    """

    def ready(self) -> str:
        """Return the reason the driver is not ready on this node, or "" if it is ready."""

    def create(self, volume: VolumeSpec) -> None:
        """Create a volume if it does not exist. Called before each task that uses it."""

    def mount(self, volume: VolumeSpec) -> MountSource:
        """Return the source to mount into a task.

        The source is mounted for each task and unmounted when the task exits. Anything that this
        method mounts on the node stays mounted until `unmount`.
        """

    def unmount(self, volume: VolumeSpec) -> None:
        """Undo the effects of `mount` on this node. Called only when no task uses the volume."""

    def remove(self, volume: VolumeSpec) -> None:
        """Delete a volume's data. Called only when no task on any node uses it."""
