"""Manages named volumes and their retained copies, and fills in their drivers in service specs.

The data lives on nodes. When a volume's row is removed, each node gets an entry in
`Node.removed_volumes` and deletes the data as soon as it can. The data of shared volumes is deleted
by `skep.manager.cluster.nodeproxy.volumes`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator

from skep.domain.base import NodeId, VolumeId, replace
from skep.domain.checks.service import check_labels
from skep.domain.messages.control import RemoveRequest, RemoveResponse
from skep.domain.messages.execution import (
    VolumeAction,
    VolumeJob,
    VolumeRequest,
)
from skep.domain.messages.files import CreateVolumeRequest, RemoveRetainedCopyRequest, VolumeView
from skep.domain.options.items import VOLUME_NAME
from skep.domain.rows.copies import RETAINED_COPIES_LIMIT, RETENTION_NS, RetainedCopy
from skep.domain.rows.ledger import Copy, CopyRole
from skep.domain.rows.nodes import Node, RemovedVolume
from skep.domain.rows.objects import Object, Service, Task, Volume
from skep.domain.rows.states import TaskState, order
from skep.domain.rows.users import User
from skep.domain.spec.service import ServiceSpec
from skep.domain.spec.storage import LOCAL, SHARED, Mount, MountKind
from skep.domain.storage import may_be_named, retained_targets
from skep.domain.volumes import can_use, is_node_local, volume_name_problem
from skep.errors import CallError, Code, invalid_field
from skep.explain.text import data_size, short_id
from skep.manager.database.rpc.errors import already_exists, failed_precondition
from skep.manager.database.store.core import rejections
from skep.manager.database.store.core.authors import caller_principal, is_limited
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration import ledger
from skep.manager.orchestration.dispatcher.core.nodes import node_name, nodes_sharing_engine
from skep.manager.orchestration.services.revisions import spec_of
from skep.manager.orchestration.volumes import copies
from skep.manager.orchestration.volumes.anonymous import volumes_of_service
from skep.manager.orchestration.volumes.copies import (
    locked_reason,
)
from skep.manager.workloads.resources.core.checks import NAMES_LIMIT, find_removal_blocker
from skep.manager.workloads.resources.core.find import find
from skep.manager.workloads.resources.core.volume_users import VolumeMatcher, VolumeUsers

NewId = Callable[[], str]

REMOVED_LIMIT = 1000
"""Maximum number of one deployer's removed volumes that may await deletion on a node. They no
longer count toward any quota, and a task that never exits can block their deletion.
"""

_DISCARD = ", or pass --no-retain"


def create_volume(tx: Transaction, request: CreateVolumeRequest, new_id: NewId) -> VolumeView:
    """Create a volume, or return the existing volume if it is identical.

    Raises:
        Rejected: The name, labels or driver options are invalid.
        CallError: A different volume with this name exists.
    """
    if not VOLUME_NAME.fullmatch(request.name):
        raise invalid_field(
            "name",
            f"invalid volume name {request.name[:80]!r}: must contain only letters, digits, '_', "
            "'.' and '-'",
        )
    check_labels(request.labels, "labels")
    check_labels(request.driver_options, "driver_options")
    driver = "" if request.driver == LOCAL else request.driver
    if driver == SHARED and request.driver_options:
        raise invalid_field("driver_options", "the 'shared' driver does not accept options")
    row = tx.named(Volume, request.name)
    if row is None:
        row = Volume(
            id=VolumeId(new_id()),
            name=request.name,
            driver=driver,
            driver_options=request.driver_options,
            labels=request.labels,
        )
        tx.create(row)
    elif (row.driver, row.driver_options) != (driver, request.driver_options):
        raise already_exists(
            f"name: a volume named {request.name!r} already exists with {_describe_driver(row)}; "
            "choose another name",
            "name",
        )
    return next(iter(volume_views(tx, [row])))


def with_drivers(tx: Transaction, spec: ServiceSpec, field: str, stack: str = "") -> ServiceSpec:
    """Fill in the drivers of existing volumes that a spec references only by name.

    A row is created for each shared volume on first use.

    Raises:
        CallError: A volume exists with an incompatible driver, or the service's new engine cannot
            access its data.
    """
    run = spec.task.run
    mounts = []
    for index, mount in enumerate(run.mounts):
        if mount.kind is MountKind.VOLUME and mount.source:
            path = f"{field}.task.run.mounts[{index}]"
            with rejections.attempt(tx):
                mount = mount if "{{" in mount.source else _with_driver(tx, mount, path, stack)
                _check_engine(tx, spec, mount, path)
        mounts.append(mount)
    if tuple(mounts) == run.mounts:
        return spec
    return replace(spec, task=replace(spec.task, run=replace(run, mounts=tuple(mounts))))


def _with_driver(tx: Transaction, mount: Mount, field: str, stack: str) -> Mount:
    row = tx.named(Volume, mount.source)
    if row is None:
        if mount.driver == SHARED:
            # Its data is located by name, so the name doubles as the ID.
            id_ = VolumeId(mount.source)
            labels = mount.labels
            tx.create(Volume(id=id_, name=id_, stack=stack, driver=SHARED, labels=labels))
        return mount
    if not mount.driver and not mount.driver_options:
        return replace(mount, driver=row.driver, driver_options=row.driver_options)
    if SHARED in (mount.driver, row.driver) and mount.driver != row.driver:
        raise failed_precondition(
            f"{field}.source: volume {row.name!r} already exists with {_describe_driver(row)}, "
            "and its data cannot be moved to a different driver; choose another name",
            f"{field}.source",
        )
    return mount


def _check_engine(view: View, spec: ServiceSpec, mount: Mount, field: str) -> None:
    """Reject an engine change that would give a service an empty volume.

    Each engine stores its local volumes separately.
    """
    current = view.named(Service, spec.name)
    if not is_node_local(mount) or mount.is_movable or mount.driver_options:
        return
    if current is not None and current.spec.task.engine == spec.task.engine:
        return
    source = mount.source.replace("{{.Service.Name}}", spec.name)
    for row in filter(None, view.all(Volume) if "{{" in source else [view.named(Volume, source)]):
        places = (*row.ledger.bound, *row.ledger.former)
        engines = {place.copy.engine for place in places if place.service_name == spec.name} - {""}
        if not engines or spec.task.engine in engines or not may_be_named(source, row.name):
            continue
        raise failed_precondition(
            f"{field}.source: volume {row.name!r} was created by engine {min(engines)!r} and "
            f"cannot be mounted by engine {spec.task.engine!r}; to keep the data, run 'skep "
            f"service scale {spec.name}=0' and 'skep volume export {row.name} FILE --raw', "
            "deploy the service with another volume and --accept-new-storage, scale it to 1 and "
            "back to 0 to create that volume, and run 'skep volume import VOLUME FILE'",
            f"{field}.source",
        )


def _describe_driver(row: Volume) -> str:
    names = ", ".join(name for name, _ in row.driver_options)
    return f"the driver '{row.driver or LOCAL}'{f' and the options {names}' if names else ''}"


def remove_volume(tx: Transaction, request: RemoveRequest) -> RemoveResponse:
    """Remove an unused volume and schedule the deletion of its data on all nodes.

    For a bind mount, only the record of its location is removed. A row with an invalid name has no
    data or users.
    """
    row = find(tx, Volume, request.ref)
    if not row.is_bind and volume_name_problem(row.name):
        tx.remove(Volume, row.id)
        return RemoveResponse(id=row.id, name=row.name)
    if reason := find_volume_user(tx, row) or _describe_retention(tx, row) or locked_reason(row):
        raise failed_precondition(reason)
    tx.remove(Volume, row.id)
    if row.is_bind:
        return RemoveResponse(id=row.id, name=row.name)
    retained = row.ledger.retained if row.is_per_node else ()
    nodes = _delete_data(tx, row, [*row.ledger.held, *retained])
    return RemoveResponse(id=row.id, name=row.name, nodes=nodes)


def delete_old_copy(tx: Transaction, volume: Volume, copy: RetainedCopy) -> None:
    """Schedule the deletion of the files that a move has left on a node."""
    tx.update(ledger.delete(volume, copy))
    # Only admins move volumes, so this does not count against the owner's limit.
    _delete_data(tx, replace(volume, owner=""), (copy,), spares_retained=True)


def delete_unknown_copy(tx: Transaction, volume: Volume, copy: Copy) -> None:
    """Schedule the deletion of an unknown copy, and of no other files under its name."""
    tx.update(ledger.delete(volume, copy))
    _delete_data(tx, replace(volume, owner=""), (copy,), spares_retained=True)


def _delete_data(
    tx: Transaction,
    row: Volume,
    places: Iterable[Copy | RetainedCopy],
    *,
    spares_retained: bool = False,
) -> tuple[NodeId, ...]:
    """Schedule the deletion of a volume's data in some places, and return their nodes."""
    removed: dict[NodeId, dict[str, RemovedVolume]] = {}
    for place in places:
        expected = row.expect_copy(place.node_id, place.engine)
        if isinstance(place, Copy) and place.role is CopyRole.UNKNOWN:
            expected = place.as_expected(row.name)
        entry = RemovedVolume(
            id=row.id,
            name=row.name,
            engine=place.engine,
            owner=row.owner,
            principal=caller_principal(tx.caller),
            requested_at_ns=tx.now_ns,
            copy=expected,
            spares_retained=spares_retained,
        )
        for node in nodes_sharing_engine(tx, place.node_id, place.engine):
            removed.setdefault(node.id, {})[place.engine] = entry
    for node_id, entries in removed.items():
        if (current := tx.get(Node, node_id)) is not None:
            _check_removed(current, row.owner)
            pending = (*current.removed_volumes, *entries.values())
            tx.update(replace(current, removed_volumes=pending))
    return tuple(removed)


def find_volume_user(view: View, volume: Volume) -> str:
    """Explain which services prevent the removal of a volume, or return "" if none do.

    The volume of a member that was removed by scaling down is unused once its task has exited.
    """
    matcher, subject = VolumeMatcher(volume.name), f"volume {volume.name!r}"

    def is_needed(spec: ServiceSpec) -> bool:
        slot = matcher.find_only_slot(spec) if spec.has_members and spec.replicas else None
        return matcher.is_used_by(spec) and (slot is None or slot <= spec.replicas)

    if not find_removal_blocker(view, subject, matcher.is_used_by):
        return ""
    return find_removal_blocker(view, subject, is_needed) or describe_usage(view, volume)


def _check_removed(node: Node, owner: str) -> None:
    if owner and sum(entry.owner == owner for entry in node.removed_volumes) >= REMOVED_LIMIT:
        raise failed_precondition(
            f"node {node.name!r} still has to delete {REMOVED_LIMIT} removed volumes of {owner}; "
            "try again once the node is up and the tasks that used them have exited"
        )


def volume_views(view: View, rows: Iterable[Volume]) -> tuple[VolumeView, ...]:
    """Return volumes with the services that use them."""
    return tuple(iterate_volume_views(view, rows))


def iterate_volume_views(view: View, rows: Iterable[Volume]) -> Iterator[VolumeView]:
    """Yield volume views one at a time, so that the caller can pause between them."""
    users = VolumeUsers(view)
    for row in rows:
        names = users.find(row.name) | {service.name for service in _owners(view, row)}
        yield VolumeView(volume=row, services=tuple(sorted(names)))


def only_changes_removed_volumes(before: Object | None, after: Object | None) -> bool:
    """Return whether a change affects nothing but a node's `removed_volumes`."""
    if not isinstance(before, Node) or not isinstance(after, Node):
        return False
    written = replace(before, version=after.version, updated_at_ns=after.updated_at_ns)
    return replace(written, removed_volumes=after.removed_volumes) == after


def uses(spec: ServiceSpec, volume: str) -> bool:
    """Return whether a service's tasks may mount a volume or write to a host path.

    Both literal names and templates are matched. To check many specs, reuse one `VolumeMatcher`.
    """
    return VolumeMatcher(volume).is_used_by(spec)


def describe_usage(view: View, volume: Volume) -> str:
    """Describe the tasks that have a volume mounted or are preparing to, or return "".

    Unassigned tasks are ignored.
    """
    placed = (task for task in view.all(Task) if task.node_id is not None and not task.is_terminal)
    matcher = VolumeMatcher(volume.name)
    users = [task for task in placed if _mounts(view, task, volume, matcher)]
    return _describe_users(volume, users)


def _mounts(view: View, task: Task, volume: Volume, matcher: VolumeMatcher) -> bool:
    # Only a prepared task reports whether its image still declares the volume.
    is_prepared = order(task.status.state) >= order(TaskState.READY)
    anonymous = task.status.volumes if is_prepared else task.volumes
    if any(name == volume.name for _, name in anonymous):
        return True
    spec = spec_of(view, task.service_id, task.revision)
    if spec is None or not matcher.is_used_by(spec):
        return False
    slot = matcher.find_only_slot(spec)
    return slot is None or str(slot) == task.slot_name


def _describe_retention(view: View, volume: Volume) -> str:
    """Describe the tasks or the sleeping service that need an anonymous volume, or return ""."""
    owners = _owners(view, volume)
    for service in owners:
        if service.is_sleeping and retained_targets(service.spec, [volume]):
            return (
                f"volume {volume.name!r} is in use by service {service.name!r}, which is "
                "sleeping; stop or remove the service first"
            )
    matcher = VolumeMatcher(volume.name)
    users = [
        task
        for service in owners
        for task in view.tasks_of_service(service.id)
        if task.is_wanted and (task.node_id is None or _mounts(view, task, volume, matcher))
    ]
    return _describe_users(volume, users)


def _owners(view: View, volume: Volume) -> list[Service]:
    """Return the services that a retained anonymous volume belongs to."""
    names = () if volume.anonymous is None else volume.anonymous.services
    services = filter(None, (view.named(Service, name) for name in names))
    return [service for service in services if volumes_of_service(view, service, [volume])]


def _describe_users(volume: Volume, tasks: Iterable[Task]) -> str:
    names = sorted(task.name for task in tasks)
    if not names:
        return ""
    shown = ", ".join(names[:NAMES_LIMIT]) + (", ..." if len(names) > NAMES_LIMIT else "")
    return f"volume {volume.name!r} is in use by {shown}; scale their services to 0 first"


def rejection_reason(view: View, volume: Volume, action: VolumeAction) -> str:
    """Return why an action on a volume is not allowed now, or "" if it is."""
    if reason := volume_name_problem(volume.name):
        return f"{reason}, so it has no files; remove it: skep volume rm {volume.id}"
    if action is not VolumeAction.DELETE:
        return ""
    if volume.driver != SHARED:
        return f"volume {volume.display_name!r} is not shared; its files remain on its nodes"
    locked = copies.locked_reason(volume)
    return locked or find_volume_user(view, volume) or describe_usage(view, volume)


def choose_node(
    view: View, volume: Volume, request: VolumeRequest, is_connected: Callable[[NodeId], bool]
) -> Node:
    """Return the best node that can operate on a volume's files.

    Raises:
        CallError: No node qualifies, or several have separate data and none was specified.
    """
    node_ids = {location.node_id for location in volume.ledger.usable}
    target_id: NodeId | None = find(view, Node, request.node).id if request.node else None
    if node_ids and target_id is not None and target_id in volume.ledger.partial_nodes:
        node_ids.add(target_id)
    may_have_files = volume.ledger.losses or (target_id and volume.ledger.old_copy_on(target_id))
    if may_have_files and target_id is not None and request.action is not VolumeAction.IMPORT:
        # A machine that has rejoined may still have the files.
        node_ids.add(target_id)
    if target_id and request.action is VolumeAction.EXPORT and volume.ledger.unknown_on(target_id):
        node_ids.add(target_id)
    candidates = sorted(
        (
            node
            for node in view.all(Node)
            if node.runs_tasks
            and node.is_responsive
            and (target_id is None or node.id == target_id)
            and (node.id in node_ids or (not node_ids and (volume.driver or volume.driver_options)))
            and can_use(node.description.attributes, volume.driver)
        ),
        key=lambda node: node.name,
    )
    if not candidates:
        name = find(view, Node, target_id).name if target_id else ""
        if (
            target_id
            and volume.ledger.old_copy_on(target_id)
            and request.action is VolumeAction.IMPORT
        ):
            raise failed_precondition(
                f"node {name} has only an old copy of volume {volume.display_name!r}, which no "
                "service uses; import without --node to replace the current data"
            )
        subject = f"node {name} is not ready or does not have" if name else "no ready node has"
        raise failed_precondition(f"{subject} the files of volume {volume.display_name!r}")
    if len(candidates) > 1 and node_ids:
        names = ", ".join(node.name for node in candidates)
        raise failed_precondition(
            f"nodes {names} each have separate data in volume {volume.display_name!r}; select one "
            "with --node",
            "node",
        )
    users = VolumeUsers(view)
    return min(
        candidates, key=lambda n: (not is_connected(n.id), not users.may_run_on(volume.name, n))
    )


def build_job(volume: Volume, action: VolumeAction, node_id: NodeId) -> VolumeJob:
    """Return the job with which a node performs an action on a volume."""
    return VolumeJob(
        action=action,
        name=volume.name,
        driver=volume.driver,
        driver_options=volume.driver_options,
        copy=volume.expect_copy(node_id),
    )


def find_unknown(view: View, volume: Volume, ref: str) -> Copy | None:
    """Return the unknown copy on the node with this name or ID, unless slots use that node."""
    copies = (
        copy for copy in volume.ledger.unknown if not volume.ledger.is_usable_on(copy.node_id)
    )
    return next((c for c in copies if ref in (c.node_id, node_name(view, c.node_id))), None)


def find_retained(view: View, volume: Volume, ref: str) -> RetainedCopy:
    """Return the available copy that has this ID, in full or as displayed. Raises CallError.

    An old copy is identified by its node.
    """

    def is_match(copy: RetainedCopy) -> bool:
        if copy.id:
            return ref in (copy.id, short_id(copy.id))
        is_unused = not volume.ledger.is_usable_on(copy.node_id)
        return is_unused and ref in (copy.node_id, node_name(view, copy.node_id))

    matches = [copy for copy in volume.ledger.retained if is_match(copy) and copy.is_available]
    if len(matches) != 1:
        raise CallError(
            Code.NOT_FOUND,
            f"volume {volume.name} has no retained copy {ref[:80]!r}; see 'skep volume ls'",
        )
    return matches[0]


def choose_holder(view: View, volume: Volume, copy: RetainedCopy) -> Node | None:
    """Return a responsive node that can access a copy's files, if there is one."""
    if (node := view.get(Node, copy.node_id)) is not None and node.is_responsive:
        return node
    others = () if volume.is_per_node else view.all(Node)
    usable = (row for row in others if can_use(row.description.attributes, volume.driver))
    return next((row for row in usable if row.runs_tasks and row.is_responsive), None)


def require_holder(view: View, volume: Volume, copy: RetainedCopy) -> Node:
    """Return `choose_holder`, or raise CallError."""
    if (node := choose_holder(view, volume, copy)) is None:
        raise failed_precondition(
            f"the retained copy of {volume.name} is on node {node_name(view, copy.node_id)}, which "
            "is not ready"
        )
    return node


def why_cannot_retain(volume: Volume, *, can_discard: bool = True) -> str:
    """Return why a volume cannot get another retained copy, or "" if it can."""
    if sum(copy.is_available for copy in volume.ledger.retained) < RETAINED_COPIES_LIMIT:
        return ""
    return (
        f"volume {volume.name} already has {RETAINED_COPIES_LIMIT} retained copies; delete one "
        f"with 'skep volume rm {volume.name} --retained ID'{_DISCARD if can_discard else ''}"
    )


def check_retained_quota(view: View, user: User, *, can_discard: bool = True) -> None:
    """Raise CallError if the data that restores have set aside in a user's stacks is over quota."""
    volumes = (row for row in view.all(Volume) if row.ledger.retained and user.covers(row.stack))
    copies = (copy for row in volumes for copy in row.ledger.retained if copy.id)
    own = (copy for copy in copies if not copy.restriction or copy.restriction.allows(user.covers))
    size_bytes = sum(copy.size_bytes or 0 for copy in own if copy.is_available)
    if size_bytes > user.quota.disk_bytes:
        raise CallError(
            Code.PERMISSION_DENIED,
            f"the stacks of {user.role.value} {user.id} have {data_size(size_bytes)} of retained "
            f"copies, but the limit is {data_size(user.quota.disk_bytes)}; delete some with 'skep "
            f"volume rm VOLUME --retained ID'{_DISCARD if can_discard else ''}. An admin can "
            f"change the limit: skep user limit {user.id} --disk N",
        )


def set_expiry(copy: RetainedCopy, now_ns: int, *, expires: bool) -> RetainedCopy:
    """Return a copy that expires after the retention period, or never."""
    if not expires:
        return replace(copy, remaining_ns=None, expires_at_ns=None)
    return replace(copy, remaining_ns=RETENTION_NS, expires_at_ns=now_ns + RETENTION_NS)


def remove_retained_copy(tx: Transaction, request: RemoveRetainedCopyRequest) -> RemoveResponse:
    """Schedule the deletion of a retained copy, or of a node's unknown copy.

    Raises:
        CallError: There is no such copy, or an operation has locked the volume.
    """
    volume = find(tx, Volume, request.ref)
    if reason := locked_reason(volume):
        raise failed_precondition(reason)
    if (unknown := find_unknown(tx, volume, request.copy)) is not None:
        if is_limited(tx.caller):
            raise CallError(Code.PERMISSION_DENIED, "only admins can delete an unknown copy")
        delete_unknown_copy(tx, volume, unknown)
        return RemoveResponse(id=volume.id, name=volume.name, nodes=(unknown.node_id,))
    copy = find_retained(tx, volume, request.copy)
    if copy.id:
        tx.update(ledger.retain(volume, replace(copy, is_deleting=True)))
    else:
        delete_old_copy(tx, volume, copy)
    holder = choose_holder(tx, volume, copy)
    return RemoveResponse(
        id=volume.id, name=volume.name, nodes=(holder.id if holder else copy.node_id,)
    )
