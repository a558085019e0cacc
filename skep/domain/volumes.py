"""Volumes: which exist on a single node, their names for one slot of a service, and which nodes can
use those that all nodes share."""

from __future__ import annotations

from collections.abc import Callable, Iterator

from skep.domain import wire_text
from skep.domain.base import Pairs, lookup, replace
from skep.domain.options.items import VOLUME_NAME
from skep.domain.options.templates import TemplateValues, expand_name
from skep.domain.rows.nodes import Node, NodeDescription
from skep.domain.rows.objects import Task
from skep.domain.spec.service import RunSpec, ServiceSpec
from skep.domain.spec.storage import LOCAL, SHARED, Mount, MountKind
from skep.errors import Rejected

STORAGE_NOTE = "storage."
"""With the name of a driver behind it, the note by which a node says whether it can use volumes of
that driver: "ready", or `NOT_READY`, a colon, and why it can't."""

NOT_READY = "none"

# Drivers that keep data on the node that created the volume. We can't tell for other drivers; most
# exist to share data between nodes.
_NODE_DRIVERS = ("", LOCAL)
_ANOTHER_NODE = NodeDescription(hostname="another", address="another", os="another", arch="another")

NETWORK_FILESYSTEMS = frozenset(
    (
        *("nfs", "nfs4", "cifs", "smb3", "smbfs", "glusterfs", "ceph", "lustre", "beegfs", "9p"),
        *("afs", "gfs2", "ocfs2", "gpfs", "fuse.glusterfs", "fuse.sshfs", "fuse.ceph-fuse"),
        *("fuse.juicefs", "fuse.seaweedfs", "fuse.rclone", "fuse.s3fs", "fuse.gcsfuse"),
    )
)
"""File system types that have the same files on every machine that mounts them."""


def why_invalid_name(name: str) -> str:
    """Say that no volume can have this name; "" if one can. Earlier releases stored whatever a
    template resulted in, so stored names need this check too."""
    return "" if VOLUME_NAME.fullmatch(name) else f"{name[:80]!r} is not a valid volume name"


def is_node_local(mount: Mount) -> bool:
    """Whether a mount is a named volume whose content is on a single node."""
    if mount.kind is not MountKind.VOLUME or not mount.source:
        return False
    return mount.driver in _NODE_DRIVERS and not _is_shared(mount.driver_options)


def _is_shared(options: Pairs) -> bool:
    """Whether these options make the local driver mount a remote file system."""
    kind = (lookup(options, "type") or "").strip().lower()
    if kind in NETWORK_FILESYSTEMS:
        return True
    words = (lookup(options, "o") or "").split(",")
    return any(word.strip().lower().startswith("addr=") for word in words)


def has_storage(notes: Pairs, run: RunSpec) -> bool:
    """Whether a node, by its notes, can use the volumes that a service asks for. Nodes say nothing
    of drivers that are the container engine's."""
    return all(
        mount.kind is not MountKind.VOLUME or can_use(notes, mount.driver) for mount in run.mounts
    )


def can_use(notes: Pairs, driver: str) -> bool:
    """Whether a node, by its notes, can use volumes of this driver."""
    if driver in _NODE_DRIVERS:
        return True
    said = lookup(notes, STORAGE_NOTE + driver)
    return driver != SHARED if said is None else wire_text.split_note(said)[0] != NOT_READY


def why_not_usable(notes: Pairs) -> str:
    """Why a node, by its notes, can't use shared volumes; "" if it can, or says nothing."""
    state, why = wire_text.split_note(lookup(notes, STORAGE_NOTE + SHARED) or "")
    return why if state == NOT_READY else ""


def is_named_late(mount: Mount) -> bool:
    """Whether a mount is a shared volume whose name depends on what uses it."""
    return mount.kind is MountKind.VOLUME and mount.driver == SHARED and "{{" in mount.source


def slot_volumes(
    spec: ServiceSpec, task: Task, stack: str, which: Callable[[Mount], bool] = is_node_local
) -> Iterator[tuple[str, Mount]]:
    """The node-local volumes of a task's slot, or others, by name. Volumes whose names depend on
    the task or node are left out, since they don't belong to the slot."""
    for mount in spec.task.run.mounts:
        if not which(mount):
            continue
        if name := slot_name_of(mount, spec, task, stack):
            yield name, mount


def slot_name_of(
    mount: Mount, spec: ServiceSpec, task: Task, stack: str, node: Node | None = None
) -> str:
    """Return the source of a mount in a task's slot, or "" if it depends on the task. Without a
    `node`, it is also "" if it depends on the node. A volume's template that results in no valid
    name gives "" as well: the node rejects that task."""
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
        if mount.kind is MountKind.VOLUME and why_invalid_name(name):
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
        service_id=task.service_id,
        service_name=task.service_name,
        service_labels=spec.labels,
        stack_name=stack,
    )
