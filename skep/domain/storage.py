"""The storage model: which of a task's data is persistent, and where it is stored.

Every decision to start, move, replace or remove a task uses these functions, so that all code paths
agree on what counts as storage. docs/concepts/data-safety.md describes the resulting behavior.
"""

from __future__ import annotations

import enum
import hashlib
import posixpath
import re
from collections.abc import Iterable

from skep.domain.base import Struct, lookup, replace
from skep.domain.filesystems import Filesystem, filesystem_of
from skep.domain.members import SLOT, find_slot_in_name
from skep.domain.options.templates import may_expand_to
from skep.domain.project import display_volume
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Task, TaskRole, Volume
from skep.domain.spec.service import DOCKER, ServiceMode, ServiceSpec, UpdateOrder
from skep.domain.spec.storage import LOCAL, Mount, MountKind
from skep.domain.volumes import is_node_local, slot_name_of

SYSTEM_PATHS = (
    *("/run", "/var/run", "/proc", "/sys", "/dev", "/tmp/.X11-unix"),
    *("/etc/localtime", "/etc/timezone", "/etc/hostname"),
)
"""Bind mounts at or below these paths provide access to the node and hold no data."""

ANONYMOUS_VOLUMES_LIMIT = 64
"""Maximum number of anonymous volumes per task. Each is listed in the task's status and may become
a row.
"""

_SOCKET_SUFFIXES = (".sock", ".socket")
PER_TASK_TEMPLATES = (".Task.ID", ".Task.Name", ".Task.Address")
"""Templates that expand differently for each task in a slot."""


class StorageKind(enum.Enum):
    """Where the data of a mount is stored."""

    LOCAL = "local"
    """A named volume on one node."""
    SHARED = "shared"
    """A named volume that every node can mount: `driver: shared`, NFS, or a volume plugin."""
    ANONYMOUS = "anonymous"
    """An anonymous volume that is retained when its task is replaced."""
    BIND = "bind"
    """A directory or file on the node."""


class Storage(Struct, frozen=True):
    """A mount with data that outlives the task."""

    kind: StorageKind
    name: str
    """Volume name or normalized host path; may contain templates. Empty for an anonymous volume,
    which is named when its first task is prepared."""
    mount: Mount
    is_behind_volume: bool = False
    """Whether this is the host path that backs a volume through `driver_opts`. The volume itself is
    listed separately.
    """

    @property
    def display_name(self) -> str:
        """See `Volume.display_name`."""
        return display_volume(self.name, self.mount.project.root if self.mount.project else "")

    @property
    def is_writable(self) -> bool:
        """Whether tasks can change the data."""
        return not self.mount.is_read_only

    @property
    def is_local(self) -> bool:
        """Whether the data is on one node and the mount is not marked `x-movable`.

        A bind mount may still be on a network file system, which only the node knows.
        """
        return self.kind is not StorageKind.SHARED and not self.mount.is_movable

    def may_be(self, name: str) -> bool:
        """Return whether this storage may resolve to the volume or host path `name` in any slot."""
        is_path = name.startswith("/")
        return is_path is (self.kind is StorageKind.BIND) and may_expand_to(self.name, name)

    def may_reach(self, name: str) -> bool:
        """Return whether this storage may resolve to `name`, or is its parent or child path."""
        is_bind = self.kind is StorageKind.BIND and name.startswith("/")
        return self.may_be(name) or (is_bind and are_nested(self.name, name))

    def overlaps(self, other: Storage) -> bool:
        """Return whether two mounts on the same node expose the same files.

        This is the case if they use the same volume or network export, or if one host path contains
        the other. A mount of the root directory overlaps only with another such mount.
        """
        if not self.name or not other.name:
            return False
        if StorageKind.BIND in (self.kind, other.kind):
            return self.kind is other.kind and are_nested(self.name, other.name)
        export = export_of(self.mount)
        is_same = self.name == other.name or (
            export is not None and export == export_of(other.mount)
        )
        subpaths = (self.mount.subpath, other.mount.subpath)
        return is_same and (not all(subpaths) or are_nested(*subpaths))


def storage_of(spec: ServiceSpec) -> tuple[Storage, ...]:
    """Return the mounts of a service that hold data, including read-only mounts.

    Image-declared volumes are not in the spec; see `Task.volumes`.
    """
    mounts = spec.task.run.mounts
    if not mounts:
        return ()
    classified = (
        *(_classify(spec, mount) for mount in mounts),
        *(_classify_device(spec, mount) for mount in mounts if mount.driver_options),
    )
    return tuple(storage for storage in classified if storage is not None)


def writable_storage_of(spec: ServiceSpec) -> tuple[Storage, ...]:
    """Return a service's writable data mounts."""
    return tuple(storage for storage in storage_of(spec) if storage.is_writable)


def list_pinning_storage(spec: ServiceSpec) -> list[Storage]:
    """Return the local volumes and writable host paths, which keep a slot on its node."""
    local = (storage for storage in storage_of(spec) if storage.is_local)
    return [item for item in local if item.is_writable or item.kind is not StorageKind.BIND]


def has_identity(spec: ServiceSpec, storage: Storage) -> bool:
    """Return whether each copy of a service's storage must stay the same from task to task.

    Storage that starts empty by design is exempt, and so is storage that no node holds. A volume
    that mounts a device is only a definition; a host path behind it is listed separately.
    """
    if not (spec.mode.is_counted and storage.is_local):
        return False
    if storage.kind is StorageKind.BIND:
        return storage.is_writable and storage.name != "/"
    return is_directory_volume(storage.mount)


def is_directory_volume(mount: Mount) -> bool:
    """Return whether a volume keeps its files in a directory of its node's engine."""
    has_device = bool({"type", "device"} & dict(mount.driver_options).keys())
    return mount.driver in ("", LOCAL) and not has_device


def list_copies(spec: ServiceSpec, task: Task, stack: str, node: Node) -> dict[str, bool]:
    """Return the copies that the leader must record before a task starts on a node.

    Each volume name or host path maps to whether the task writes to it. Nodes and the leader both
    use this function, because a task waits until its assignment lists all of these copies.
    """
    if task.role is TaskRole.TRIAL:
        return {}
    copies = dict.fromkeys((name for _, name in task.volumes), True)
    for storage in storage_of(spec):
        if not (storage.name and has_identity(spec, storage)):
            continue
        name = slot_name_of(replace(storage.mount, source=storage.name), spec, task, stack, node)
        if name and storage.kind is StorageKind.BIND:
            name = normalize_path(name)
            if filesystem_of(node, name) is not Filesystem.LOCAL:
                continue
        if name:
            copies[name] = copies.get(name, False) or storage.is_writable
    return copies


def has_writable_storage(spec: ServiceSpec, tasks: Iterable[Task] = ()) -> bool:
    """Return whether a service writes data that outlives its tasks.

    Args:
        spec: The service's spec.
        tasks: The service's tasks, used to detect retained image-declared volumes.
    """
    return bool(writable_storage_of(spec)) or any(task.volumes for task in tasks)


def write_same_storage(first: ServiceSpec, second: ServiceSpec) -> bool:
    """Return whether tasks of both specs can write to the same named volume or host path."""
    # Comparing all pairs in full would take too long for services with a hundred mounts.
    theirs: dict[object, list[tuple[str, Storage]]] = {}
    for other in writable_storage_of(second):
        roots, path = _locate(other)
        for root in roots:
            theirs.setdefault(root, []).append((path, other))
    for mine in writable_storage_of(first) if theirs else ():
        roots, path = _locate(mine)
        for other_path, other in (pair for root in roots for pair in theirs.get(root, ())):
            if (path.startswith(other_path) or other_path.startswith(path)) and mine.overlaps(
                other
            ):
                return True
    return False


def find_storage_roots(spec: ServiceSpec) -> list[object]:
    """Return keys for the file systems that a service writes to.

    `write_same_storage` is true only for specs that share a key.
    """
    named = (storage for storage in writable_storage_of(spec) if storage.name)
    return list(dict.fromkeys(root for storage in named for root in _locate(storage)[0]))


def _locate(storage: Storage) -> tuple[tuple[object, ...], str]:
    """Return a mount's file system keys and its path within that file system.

    Mounts overlap only if they share a key and one path is a prefix of the other.
    """
    if storage.kind is StorageKind.BIND:
        return (StorageKind.BIND,), f"{normalize_path(storage.name)}/"
    export, subpath = export_of(storage.mount), storage.mount.subpath
    roots = (storage.name,) if export is None else (storage.name, export)
    return roots, f"{normalize_path(subpath)}/" if subpath else ""


def writes_to_any(spec: ServiceSpec, names: Iterable[str]) -> bool:
    """Return whether tasks of the spec can write to one of these volumes or host paths."""
    writable = writable_storage_of(spec)
    return any(storage.may_be(name) for name in names for storage in writable)


def forbids_overlap(spec: ServiceSpec, tasks: Iterable[Task] = ()) -> bool:
    """Return whether a task must always exit before its replacement starts.

    If the spec sets an update order, this is true for stop-first. Otherwise it is true if the
    service has writable storage. For `tasks`, see `has_writable_storage`.
    """
    if spec.update.order is not None:
        return spec.update.order is UpdateOrder.STOP_FIRST
    return has_writable_storage(spec, tasks)


def is_single_replica(spec: ServiceSpec) -> bool:
    """Return whether a service is replicated and has at most one replica.

    This includes a service that is scaled to zero, so that stopping a service does not change its
    guarantees. For the same reason, an autoscaled service is judged by its maximum.
    """
    replicas = spec.replicas if spec.autoscale is None else spec.autoscale.max_replicas
    return spec.mode is ServiceMode.REPLICATED and replicas <= 1


def may_retain_anonymous_volumes(spec: ServiceSpec) -> bool:
    """Return whether a service's anonymous volumes are retained while it has a single replica.

    Otherwise they are scratch space that is deleted with each task.
    """
    task = spec.task
    return (
        spec.mode is ServiceMode.REPLICATED and task.engine == DOCKER and not task.scratch_volumes
    )


def is_named_after_node(spec: ServiceSpec, storage: Storage) -> bool:
    """Return whether the name of local storage has a node template such as `{{.Node.Hostname}}`.

    Such a name cannot be resolved until the slot has been assigned to a node.
    """
    is_local = storage.kind in (StorageKind.LOCAL, StorageKind.BIND)
    return is_local and spec.mode.is_counted and ".Node." in storage.name


def is_anonymous(mount: Mount) -> bool:
    """Return whether a mount is an anonymous volume on the node's local disk."""
    is_unnamed = mount.kind is MountKind.VOLUME and not mount.source
    return is_unnamed and mount.driver in ("", LOCAL) and not mount.driver_options


def named_targets(spec: ServiceSpec) -> set[str]:
    """Return the normalized targets of all mounts in a spec, except anonymous volumes."""
    mounts = spec.task.run.mounts
    return {normalize_path(mount.target) for mount in mounts if not is_anonymous(mount)}


def retained_targets(spec: ServiceSpec, volumes: Iterable[Volume]) -> set[str]:
    """Return the targets at which a spec would mount its service's retained anonymous volumes."""
    mounts = (row.anonymous for row in volumes) if may_retain_anonymous_volumes(spec) else ()
    targets = {mount.target for mount in mounts if mount and spec.name in mount.services}
    return targets - named_targets(spec)


def anonymous_volume_name(task: Task, target: str) -> str:
    """Return the name for a new retained volume at `target`, such as "shop_db_data-1f2e3d4c".

    The digest prevents collisions with user-named volumes and with volumes of an earlier service.
    """
    digest = hashlib.sha256(f"{task.service_id}:{target}".encode()).hexdigest()[:8]
    directory = re.sub(r"[^A-Za-z0-9_.-]", "-", posixpath.basename(target))[:32]
    return f"{task.service_name}_{directory}-{digest}"


def may_be_anonymous_volume_of(task: Task, name: str) -> bool:
    """Return whether `name` could be a generated anonymous volume name for the task."""
    return re.fullmatch(rf"{re.escape(task.service_name)}_.*-[0-9a-f]{{8}}", name) is not None


def may_be_named(source: str, name: str) -> bool:
    """Return whether a volume name or host path may expand to `name`. A slot is only a number."""
    if source.startswith("/") is not name.startswith("/"):
        return False
    if "{{" in source.replace(SLOT, "", 1):
        return source == name or may_expand_to(source, name)
    return source == name or find_slot_in_name(source, name) is not None


def is_engine_generated(name: str) -> bool:
    """Return whether a volume name was auto-generated by Docker or Podman."""
    return re.fullmatch(r"[0-9a-f]{64}", name) is not None


def normalize_path(path: str) -> str:
    """Return an absolute path without '.', '..', and repeated or trailing slashes."""
    return posixpath.normpath(f"/{path.lstrip('/')}")


def are_nested(first: str, second: str) -> bool:
    """Return whether two paths are equal or one contains the other.

    The root directory matches only itself.
    """
    shorter, longer = sorted((normalize_path(first), normalize_path(second)), key=len)
    return f"{longer}/".startswith(f"{shorter}/")


def _classify(spec: ServiceSpec, mount: Mount) -> Storage | None:
    if any(template in mount.source for template in PER_TASK_TEMPLATES):
        return None
    source = mount.source.replace("{{.Service.Name}}", spec.name)
    if mount.kind is MountKind.BIND:
        path = normalize_path(source)
        return None if is_system_path(path) else Storage(StorageKind.BIND, path, mount)
    if mount.kind is MountKind.VOLUME and mount.source:
        kind = StorageKind.LOCAL if is_node_local(mount) else StorageKind.SHARED
        return Storage(kind, source, mount)
    if is_anonymous(mount) and is_single_replica(spec) and may_retain_anonymous_volumes(spec):
        return Storage(StorageKind.ANONYMOUS, "", mount)
    return None


def _classify_device(spec: ServiceSpec, mount: Mount) -> Storage | None:
    """Return the host path behind a local volume with the options `o: bind` and `device`."""
    device = lookup(mount.driver_options, "device") or ""
    is_bind = not {"bind", "rbind"}.isdisjoint(_mount_options(mount))
    if not (is_node_local(mount) and is_bind and device.startswith("/")):
        return None
    source = posixpath.join(device, mount.subpath)
    bind = replace(mount, kind=MountKind.BIND, source=source, subpath="", driver_options=())
    storage = _classify(spec, bind)
    return None if storage is None else replace(storage, is_behind_volume=True)


def export_of(mount: Mount) -> tuple[str, str] | None:
    """Return the server and path of a volume on a network file system, or None."""
    device = lookup(mount.driver_options, "device")
    if not device or mount.driver not in ("", LOCAL) or is_node_local(mount):
        return None
    servers = (option for option in _mount_options(mount) if option.startswith("addr="))
    return next(servers, ""), device.rstrip("/")


def _mount_options(mount: Mount) -> list[str]:
    return [option.strip() for option in (lookup(mount.driver_options, "o") or "").split(",")]


def is_system_path(path: str) -> bool:
    """Return whether a normalized host path provides access to the node and holds no data."""
    is_below = any(f"{path}/".startswith(f"{system}/") for system in SYSTEM_PATHS)
    return is_below or path.endswith(_SOCKET_SUFFIXES)
