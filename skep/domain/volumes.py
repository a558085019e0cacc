"""Volume locality, per-slot volume names, and which nodes can use shared volumes."""

from __future__ import annotations

from collections.abc import Callable, Iterator

from skep.domain.base import Pairs, lookup, replace
from skep.domain.options.items import VOLUME_NAME
from skep.domain.options.templates import TemplateValues, expand_name
from skep.domain.rows.nodes import UNAVAILABLE, Node, NodeDescription, unavailable_reason
from skep.domain.rows.objects import Task
from skep.domain.spec.service import RunSpec, ServiceSpec
from skep.domain.spec.storage import LOCAL, SHARED, Mount, MountKind
from skep.errors import Rejected

STORAGE_ATTRIBUTE = "storage."
"""Prefix of the node attribute that reports support for a volume driver, whose name follows. The
value is "ready", or `UNAVAILABLE`.
"""

# Drivers that keep data on the node that created the volume. Other drivers are assumed to share
# data between nodes, as most do.
_NODE_DRIVERS = ("", LOCAL)
_ANOTHER_NODE = NodeDescription(hostname="another", address="another", os="another", arch="another")

NETWORK_FILESYSTEMS = frozenset(
    (
        *("nfs", "nfs4", "cifs", "smb3", "smbfs", "glusterfs", "ceph", "lustre", "beegfs", "9p"),
        *("afs", "gfs2", "ocfs2", "gpfs", "fuse.glusterfs", "fuse.sshfs", "fuse.ceph-fuse"),
        *("fuse.juicefs", "fuse.seaweedfs", "fuse.rclone", "fuse.s3fs", "fuse.gcsfuse"),
    )
)
"""Network file system types, which expose the same files on every machine."""


def volume_name_problem(name: str) -> str:
    """Describe why a volume name is invalid, or return "" if it is valid."""
    return "" if VOLUME_NAME.fullmatch(name) else f"{name[:80]!r} is not a valid volume name"


def is_node_local(mount: Mount) -> bool:
    """Return whether a mount is a node-local named volume."""
    if mount.kind is not MountKind.VOLUME or not mount.source:
        return False
    return mount.driver in _NODE_DRIVERS and not _is_shared(mount.driver_options)


def _is_shared(options: Pairs) -> bool:
    """Return whether these options make the local driver mount a remote file system."""
    kind = (lookup(options, "type") or "").strip().lower()
    if kind in NETWORK_FILESYSTEMS:
        return True
    words = (lookup(options, "o") or "").split(",")
    return any(word.strip().lower().startswith("addr=") for word in words)


def has_storage(attributes: Pairs, run: RunSpec) -> bool:
    """Return whether a node with these attributes can use all volumes of a service.

    Nodes do not report the container engine's own drivers, which are assumed to work.
    """
    return all(
        mount.kind is not MountKind.VOLUME or can_use(attributes, mount.driver)
        for mount in run.mounts
    )


def can_use(attributes: Pairs, driver: str) -> bool:
    """Return whether a node with these attributes can use volumes of this driver."""
    if driver in _NODE_DRIVERS:
        return True
    value = lookup(attributes, STORAGE_ATTRIBUTE + driver)
    return driver != SHARED if value is None else value != UNAVAILABLE


def shared_storage_problem(attributes: Pairs) -> str:
    """Return why a node cannot use shared volumes, or "" if it reports no problem."""
    return unavailable_reason(attributes, STORAGE_ATTRIBUTE + SHARED)


def is_templated_shared_volume(mount: Mount) -> bool:
    """Return whether a mount is a shared volume with a templated name."""
    return mount.kind is MountKind.VOLUME and mount.driver == SHARED and "{{" in mount.source


def slot_volumes(
    spec: ServiceSpec, task: Task, stack: str, predicate: Callable[[Mount], bool] = is_node_local
) -> Iterator[tuple[str, Mount]]:
    """Yield the name and mount of each volume in a task's slot that matches `predicate`.

    Volumes with task-specific or node-specific names are omitted, as they do not belong to the
    slot.
    """
    for mount in spec.task.run.mounts:
        if not predicate(mount):
            continue
        if name := slot_name_of(mount, spec, task, stack):
            yield name, mount


def slot_name_of(
    mount: Mount, spec: ServiceSpec, task: Task, stack: str, node: Node | None = None
) -> str:
    """Return the expanded source of a mount for a task's slot.

    The result is "" if the source depends on the task, or on the node when `node` is not given. It
    is also "" if a volume template expands to an invalid name, in which case the node rejects the
    task.
    """
    source = mount.source
    if "{{" not in source:
        return source
    values = _values(spec, task, stack)
    elsewhere = replace(values, task_id="another", task_name="another", task_address="another")
    values = values if node is None else _on_node(values, node.id, node.description)
    elsewhere = (
        _on_node(elsewhere, "another", _ANOTHER_NODE)
        if node is None
        else _on_node(elsewhere, node.id, node.description)
    )
    try:
        name = expand_name(source, values)
        if mount.kind is MountKind.VOLUME and volume_name_problem(name):
            return ""
        return name if expand_name(source, elsewhere) == name else ""
    except Rejected:
        # The node that runs the task reports the error.
        return ""


def _on_node(values: TemplateValues, node_id: str, node: NodeDescription) -> TemplateValues:
    return replace(
        values,
        node_id=node_id,
        node_hostname=node.hostname,
        node_address=node.address,
        node_os=node.os,
        node_arch=node.arch,
    )


def _values(spec: ServiceSpec, task: Task, stack: str) -> TemplateValues:
    return TemplateValues(
        task_slot=task.slot_name,
        service_id=task.as_origin().service_id,
        service_name=task.as_origin().service_name,
        service_labels=spec.labels,
        stack_name=stack,
    )
