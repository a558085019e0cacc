"""Decides which copy a directory is, and whether it is stale.

A volume's identity is in a *marker* next to its directory, so that it follows a copied data root
but not a backup or a move. The marker is bound to the directory by its *fingerprint*. Volumes that
the agent cannot access have their marker in the agent's state instead.

The agent also remembers where each copy was last written, and counts the writers that have exited.
A directory that was copied before the last writer exited has a marker with a lower count.

A host path has no identity: any files will do, unless `find_path_problem` applies. Its ID only
names the agent's record of having used it.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Protocol

from skep.domain.base import Struct, TaskId, replace
from skep.domain.rows.copies import CopyWriter, ExpectedCopy, Handover, LocalCopy
from skep.domain.rows.positions import HeldTask
from skep.domain.spec.storage import Mount

BACKUP_IDS_LIMIT = 16


class ReplacedFiles(Struct, frozen=True, kw_only=True):
    """What a marker said before an operation replaced the files, for a revert."""

    operation_id: str
    last_writer: CopyWriter | None = None
    backup_ids: tuple[str, ...] = ()
    handover: Handover | None = None


class Marker(Struct, frozen=True, kw_only=True):
    """The identity and the history of a copy."""

    id: str
    fingerprint: str = ""
    parent: str = ""
    generation: int = 0
    """Increases whenever a task or a job has finished writing."""
    is_replacing: bool = False
    """Whether a job may be replacing the directory, so that `fingerprint` does not apply."""
    is_adopted: bool = False
    """See `LocalCopy.is_adopted`."""
    last_writer: CopyWriter | None = None
    backup_ids: tuple[str, ...] = ()
    replaced: ReplacedFiles | None = None
    starts: int | None = 0
    """See `LocalCopy.starts`."""
    handover: Handover | None = None
    """See `LocalCopy.handover`."""


class Boot(Struct, frozen=True, kw_only=True):
    """One boot of the node. A field is empty if it is unknown."""

    id: str = ""
    disk: str = ""
    """The fingerprint of the agent's directory."""


class Place(Struct, frozen=True, kw_only=True):
    """Where a directory is among the node's file systems."""

    mount_point: str = ""
    """The quoted path of the mount that contains the directory, or "" if that is unknown."""
    inode: int = 0
    mounts: tuple[str, ...] = ()
    """The lasting mount points below the directory, relative to it. For a `KnownCopy`, those that
    were there when a writer last started.
    """


class FoundCopy(Struct, frozen=True, kw_only=True):
    """What is on the disk under the name of a volume, or at a host path."""

    name: str
    directory: str = ""
    fingerprint: str | None = ""
    """Changes if the directory is recreated or mounted over. None if it does not exist, and empty
    if nothing is known about it.
    """
    parent: str = ""
    """The fingerprint of the directory that holds the marker."""
    place: Place = Place()
    mount_points: frozenset[str] = frozenset()
    """All of the node's mount points, quoted like `Place.mount_point`."""
    boot: Boot = Boot()
    marker: Marker | None = None
    can_mark: bool = False
    """Whether the agent can store a marker next to the directory."""
    label_id: str = ""
    """The ID in the volume's labels, which an agent without root sets in place of a marker."""
    is_listed: bool = False
    """Whether a container engine has a record of the volume. See `CopyStore.protect`."""
    is_external: bool = False
    """Whether a plugin or a device holds the files, so that the volume is only a definition."""
    is_remote: bool = False
    """See `LocalCopy.is_remote`."""
    is_admin_only: bool = False
    """See `LocalCopy.is_admin_only`."""
    is_empty: bool = False
    foreign_user: str = ""
    is_unreadable: bool = False
    """Whether the file system failed or did not respond. Nothing else is known then."""


class ForeignMount(Struct, frozen=True, kw_only=True):
    """A mount of a running container that is not one of the agent's tasks."""

    volume: str = ""
    """Empty for a bind mount, and if `pid` is set."""
    directory: str = ""
    is_writable: bool = True
    pid: int = 0
    """The main process of a *stray*: a container that the engine does not list, a task that the
    agent has no record of, or a container with a relative mount, which the engine cannot name.
    """
    container_id: str = ""
    """Set for the last kind of stray, which its engine can stop."""
    task_name: str = ""
    """The service and slot, if the container has another node's ID. That is either a former
    identity of this machine, or a node of a local cluster, which shares the engine.
    """


class KnownCopy(Struct, frozen=True, kw_only=True):
    """The agent's record of where a volume was last written, or that a host path was used."""

    engine: str
    name: str
    directory: str
    place: Place = Place()
    marker: Marker
    is_marked: bool
    """Whether the marker is also stored next to the directory."""
    generation: int = 0
    """The generation of the latest writes, even if they could not be recorded in the marker."""
    writers: tuple[TaskId, ...] = ()
    """The tasks that may be writing to `directory`."""
    last_task: HeldTask | None = None
    """The regular task that started last with write access, for managers that have lost it."""
    boot: Boot = Boot()


class CopyStore(Protocol):
    """The local volumes of one engine, and the host paths that its tasks mount.

    Methods raise Retryable or OSError on failure, and return even if a file system hangs.
    """

    async def scan(self, names: Collection[str], *, is_complete: bool) -> Mapping[str, FoundCopy]:
        """Return the host paths among `names`, and the volumes among them that exist.

        A complete scan adds all other named volumes, and sets `foreign_user`.
        """

    async def list_foreign_mounts(self, volumes: Collection[str] = ()) -> Sequence[ForeignMount]:
        """Return the current foreign mounts. With `volumes`, other mounts may be omitted."""

    async def inspect(self, name: str, directory: str) -> FoundCopy:
        """Inspect a volume's current or former directory, even if the engine is not running.

        The result `is_empty` if the directory is missing, or contains only directories.
        """

    async def is_deleted(self, known: KnownCopy) -> bool:
        """Return True only if the directory that a task has mounted is certainly deleted."""

    async def mark(self, on_disk: FoundCopy, marker: Marker) -> None:
        """Store a marker durably. Raises Retryable if it is no longer `on_disk.marker`."""

    async def create(self, mount: Mount) -> None:
        """Create a missing volume, unless only the preparation of a task can do that."""

    async def protect(self, on_disk: FoundCopy, waiting: Collection[TaskId]) -> None:
        """Take a listed volume away from its engine, so that no prune can delete it.

        This changes its directory, but not its identity. It has no effect while the engine needs
        the volume for a running container, or for one of the tasks that are `waiting` to start.
        """


def identify(on_disk: FoundCopy | None, known: KnownCopy | None) -> Marker | None:
    """Return the marker that applies to a directory, or None if Skep has not used it."""
    if on_disk is None:
        return None
    if is_path(on_disk.name):
        return None if known is None or find_path_problem(on_disk, known) else known.marker
    if on_disk.can_mark:
        marker = on_disk.marker
    elif on_disk.label_id and (known is None or known.marker.id != on_disk.label_id):
        marker = Marker(id=on_disk.label_id, fingerprint=on_disk.label_id, starts=None)
    else:
        marker = None if known is None or known.is_marked else known.marker
    if marker is None or marker.is_replacing:
        return marker
    if on_disk.fingerprint is None or (
        known and known.marker.id == marker.id and list_unmounted(on_disk, known)
    ):
        return None
    # If the parent differs too, the directory was copied along with its marker.
    is_copied = on_disk.can_mark and marker.parent != on_disk.parent
    is_same = on_disk.fingerprint == marker.fingerprint
    return marker if is_copied or is_same else None


def find_path_problem(on_disk: FoundCopy, known: KnownCopy) -> str:
    """Return why tasks must wait for a host path that they have used, or "" if they need not."""
    if is_volatile(on_disk.name) and on_disk.boot.id != known.boot.id:
        return ""
    if known.place.mount_point and known.place.mount_point not in on_disk.mount_points:
        return f"{known.place.mount_point} is no longer a mount point"
    if on_disk.fingerprint is None:
        return "it is missing"
    below = (ascii(f"{on_disk.name}/{point}") for point in list_unmounted(on_disk, known))
    return next((f"{point} is no longer a mount point" for point in below), "")


def list_unmounted(on_disk: FoundCopy | None, known: KnownCopy | None) -> list[str]:
    """Return the mount points below a copy's directory that have lost their disks."""
    if on_disk is None or known is None:
        return []
    return [point for point in known.place.mounts if point not in on_disk.place.mounts]


def is_stale(on_disk: FoundCopy, marker: Marker, known: KnownCopy | None) -> bool:
    """Return whether a directory was copied from `known.directory` before its last writes."""
    if known is None or known.marker.id != marker.id or marker.is_replacing:
        return False
    if on_disk.directory == known.directory and _is_copied_machine(on_disk.boot, known.boot):
        return False
    is_moved = on_disk.fingerprint != known.marker.fingerprint or (
        not on_disk.can_mark and on_disk.directory != known.directory
    )
    return is_moved and (bool(known.writers) or marker.generation < known.generation)


def _is_copied_machine(now: Boot, then: Boot) -> bool:
    """Return whether the node has booted from a copy of its disk.

    The agent stops before its tasks, so even after a clean shutdown its record lists writers. But a
    record that was copied along with a directory knows of no later writes than that directory has.
    """
    return bool(then.disk) and now.disk != then.disk and now.id != then.id


def bind(marker: Marker, on_disk: FoundCopy) -> Marker:
    """Return a marker that applies only to the directory that was found."""
    fingerprint = on_disk.fingerprint or ""
    return replace(marker, fingerprint=fingerprint, parent=on_disk.parent, is_replacing=False)


def describe(
    engine: str, on_disk: FoundCopy | None, known: KnownCopy | None, running: Collection[TaskId]
) -> LocalCopy | None:
    """Return what the node reports about a copy, or None if it does not have the copy.

    `running` are the node's running tasks.
    """
    marker, live_directory = identify(on_disk, known), ""
    if on_disk is not None and is_path(on_disk.name):
        path = LocalCopy(name=on_disk.name, engine=engine, id=marker.id if marker else "")
        return path if marker or on_disk.fingerprint is not None else None
    if known is not None and (marker is None or marker.id != known.marker.id):
        # A disk that was unmounted below the directory keeps its files without the task.
        is_in_place = on_disk is not None and on_disk.fingerprint == known.marker.fingerprint
        is_safe = is_in_place and bool(list_unmounted(on_disk, known))
        if not is_safe and any(task_id in running for task_id in known.writers):
            # The directory was hidden or removed, but the task's mount still refers to it.
            marker, live_directory = known.marker, known.directory
            on_disk = on_disk or FoundCopy(name=known.name, directory=known.directory)
        elif on_disk and known.is_marked and not (on_disk.can_mark or on_disk.is_external):
            return None  # The engine still lists a volume on a disk that has been unmounted.
    elif on_disk and marker and known and is_stale(on_disk, marker, known):
        live_directory = known.directory
    if on_disk is None or (marker is None and on_disk.fingerprint is None):
        return None
    return LocalCopy(
        name=on_disk.name,
        engine=engine,
        id=marker.id if marker else "",
        is_empty=on_disk.is_empty and not live_directory,
        is_remote=on_disk.is_remote,
        is_admin_only=on_disk.is_admin_only,
        is_adopted=marker is not None and marker.is_adopted,
        foreign_user=on_disk.foreign_user,
        directory=on_disk.directory,
        live_directory=live_directory,
        last_writer=marker.last_writer if marker else None,
        backup_ids=marker.backup_ids if marker else (),
        starts=marker.starts if marker else None,
        handover=marker.handover if marker else None,
    )


def find_mismatch(
    expected: ExpectedCopy, copy: LocalCopy | None, *, allows_stale: bool = False
) -> str:
    """Return why the copy on the node is not the expected one, or "" if it is."""
    subject = describe_name(expected.name)
    if copy is None:
        return f"{subject} is missing on this node"
    if expected.id and copy.id != expected.id:
        return f"{subject} has been replaced on this node, or its disk is not mounted"
    if expected.id and copy.is_behind(expected.starts):
        return f"{subject} has been reverted to an earlier state on this node"
    if expected.id and copy.handover and copy.is_superseded(expected.handover):
        return f"{subject} has been moved to node {copy.handover.node_name}"
    is_accepted = (
        bool(expected.accepted_directory) and expected.accepted_directory == copy.directory
    )
    if not copy.live_directory or allows_stale or is_accepted:
        return ""
    if copy.live_directory == copy.directory:
        return f"{subject} is stale: {copy.directory} was replaced while a task was writing to it"
    return (
        f"{subject} is stale: the engine now uses {copy.directory}, but the latest writes are in "
        f"{copy.live_directory}"
    )


def find_foreign_use(mounts: Iterable[ForeignMount], name: str, directory: str = "") -> str:
    """Return an error if a mount is of a volume, or is in its directory, and otherwise "".

    A mount of a parent directory, as in a monitoring agent, follows a replaced directory. The
    container is not named, because deployers can read the error.
    """
    for mount in mounts:
        is_named = mount.volume == name
        if not mount.task_name and (is_named or _is_inside(mount, directory)):
            if mount.pid:
                return _describe_stray(mount, name)
            hint = f"see 'docker ps -f volume={name}'" if is_named else f"it mounts {directory}"
            return _describe_unmanaged(name, hint)
    return ""


def find_foreign_writer(mounts: Sequence[ForeignMount], copy: LocalCopy, task_name: str) -> str:
    """Return why a task must not start writing to a volume, or "" if it may.

    A container that the engine lists may have the volume's directory as a bind mount on purpose.
    """
    writable = [mount for mount in mounts if mount.is_writable]
    for mount in writable:
        if mount.pid and mount.task_name in ("", task_name) and _is_inside(mount, copy.directory):
            return _describe_stray(mount, copy.name)
    return find_foreign_use(writable, copy.name)


def _is_inside(mount: ForeignMount, directory: str) -> bool:
    return bool(directory) and f"{mount.directory}/".startswith(f"{directory}/")


def _describe_unmanaged(name: str, hint: str) -> str:
    return (
        f"{describe_name(name)} is in use by a container that Skep does not manage; stop that "
        f"container ({hint})"
    )


def _describe_stray(mount: ForeignMount, name: str) -> str:
    if mount.container_id:
        return _describe_unmanaged(name, f"run 'docker stop {mount.container_id[:12]}' on the node")
    return (
        f"{describe_name(name)} is in use by a container that Skep has no record of; on the node, "
        f"stop it with 'kill {mount.pid}', or with 'kill -KILL {mount.pid}' if it keeps running"
    )


def describe_name(name: str) -> str:
    """Return how messages refer to a volume or a host path."""
    return f"bind mount {name}" if is_path(name) else f"volume {name}"


def is_path(name: str) -> bool:
    """Return whether a name is a host path rather than a volume."""
    return name.startswith("/")


def is_volatile(path: str) -> bool:
    """Return whether a reboot is expected to delete or recreate a normalized host path."""
    return f"{path}/".startswith("/tmp/")
