"""Named volumes: creating and removing their rows, and what specs that only name one take from it.

The files are on nodes. When the row is removed, each node is left with an entry in
`Node.removed_volumes`, and deletes them as soon as it can. Those of shared volumes are deleted by
`skep.manager.nodeproxy.volumes`."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator

from skep.domain.base import NodeId, VolumeId, replace
from skep.domain.checks.service import check_labels
from skep.domain.messages.control import RemoveRequest, RemoveResponse
from skep.domain.messages.files import CreateVolumeRequest, RenewVolumeRequest, VolumeView
from skep.domain.options.items import VOLUME_NAME
from skep.domain.rows.nodes import Node, RemovedVolume
from skep.domain.rows.objects import Object, Service, Task, Volume
from skep.domain.rows.states import TaskState, order
from skep.domain.spec.service import ServiceSpec
from skep.domain.spec.storage import LOCAL, SHARED, Mount, MountKind
from skep.domain.volumes import is_node_local, why_invalid_name
from skep.errors import refuse
from skep.manager.dispatcher.core.nodes import nodes_with_engine_of
from skep.manager.resources.core.checks import NAMES_LIMIT, why_needed
from skep.manager.resources.core.find import find
from skep.manager.resources.core.losses import resolve_loss
from skep.manager.resources.core.volume_users import VolumeMatcher, VolumeUsers
from skep.manager.rpc.errors import already_exists, failed_precondition
from skep.manager.services.anonymous import volumes_of_service
from skep.manager.services.authors import is_limited
from skep.manager.services.restores import release, why_incomplete, why_locked, why_unusable
from skep.manager.services.revisions import spec_of
from skep.manager.store.core.tables import View
from skep.manager.store.core.transaction import Transaction

NewId = Callable[[], str]

REMOVED_LIMIT = 1000
"""The removed volumes of one deployer whose files a node may have yet to delete. They count to no
quota any more, and a task that doesn't end can keep them."""


def create_volume(tx: Transaction, request: CreateVolumeRequest, new_id: NewId) -> VolumeView:
    """Create a volume, or return the present one if it is the same. Raises Rejected, or CallError
    when the name is taken."""
    if not VOLUME_NAME.fullmatch(request.name):
        raise refuse(
            "name",
            f"{request.name[:80]!r} can't be a volume's name; use letters, digits, '_', '.' and "
            "'-'",
        )
    check_labels(request.labels, "labels")
    check_labels(request.driver_options, "driver_options")
    driver = "" if request.driver == LOCAL else request.driver
    if driver == SHARED and request.driver_options:
        raise refuse("driver_options", "the driver 'shared' has no options")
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
            f"name: a volume called {request.name!r} already exists, with {_described(row)}; "
            "choose another name",
            "name",
        )
    return next(iter(volume_views(tx, [row])))


def with_drivers(tx: Transaction, spec: ServiceSpec, field: str, stack: str = "") -> ServiceSpec:
    """The spec whose mounts have the drivers of existing volumes that they only name. Shared
    volumes that it uses first get a row. Raises CallError for one that exists with another
    driver, or whose files the service's new engine would not find."""
    run = spec.task.run
    mounts = []
    for place, mount in enumerate(run.mounts):
        if mount.kind is MountKind.VOLUME and mount.source and "{{" not in mount.source:
            where = f"{field}.task.run.mounts[{place}]"
            mount = _with_driver(tx, mount, where, stack)
            _check_engine(tx, spec, mount, where)
        mounts.append(mount)
    if tuple(mounts) == run.mounts:
        return spec
    return replace(spec, task=replace(spec.task, run=replace(run, mounts=tuple(mounts))))


def _with_driver(tx: Transaction, mount: Mount, field: str, stack: str) -> Mount:
    row = tx.named(Volume, mount.source)
    if row is None:
        if mount.driver == SHARED:
            # Its files are found by its name, so that needs no other id.
            id_ = VolumeId(mount.source)
            labels = mount.labels
            tx.create(Volume(id=id_, name=id_, stack=stack, driver=SHARED, labels=labels))
        return mount
    if not mount.driver and not mount.driver_options:
        return replace(mount, driver=row.driver, driver_options=row.driver_options)
    if SHARED in (mount.driver, row.driver) and mount.driver != row.driver:
        raise failed_precondition(
            f"{field}.source: volume {row.name!r} exists with {_described(row)}, and its files "
            "can't follow to another; choose another name",
            f"{field}.source",
        )
    return mount


def _check_engine(view: View, spec: ServiceSpec, mount: Mount, field: str) -> None:
    """Each engine stores local volumes separately, so a service that changes its engine would start
    with an empty one."""
    row, current = view.named(Volume, mount.source), view.named(Service, spec.name)
    if row is None or not is_node_local(mount) or mount.is_movable or mount.driver_options:
        return
    if current is not None and current.spec.task.engine == spec.task.engine:
        return
    places = (*row.places, *row.former_places)
    engines = {place.engine for place in places if place.service_name == spec.name} - {""}
    if engines and spec.task.engine not in engines:
        raise failed_precondition(
            f"{field}.source: volume {row.name!r} has the data of engine {min(engines)!r}, which "
            f"engine {spec.task.engine!r} cannot mount; use another volume, and move the files "
            "with "
            "'skep volume backup' and 'skep volume restore'",
            f"{field}.source",
        )


def _described(row: Volume) -> str:
    options = ", ".join(f"{name}={value}" for name, value in row.driver_options)
    return f"the driver '{row.driver or LOCAL}'{f' and {options}' if options else ''}"


def remove_volume(tx: Transaction, request: RemoveRequest) -> RemoveResponse:
    """Remove an unused volume, and have all nodes delete the files that they have of it. For a bind
    mount, this only forgets where its data is. A row with an invalid name has no files or users."""
    row = find(tx, Volume, request.ref)
    if not row.is_bind and why_invalid_name(row.name):
        tx.remove(Volume, row.id)
        return RemoveResponse(id=row.id, name=row.name)
    why = why_needed(tx, f"volume {row.name!r}", VolumeMatcher(row.name).is_used_by)
    if why := why or _why_retained(tx, row) or why_locked(row):
        raise failed_precondition(why)
    tx.remove(Volume, row.id)
    if row.is_bind:
        return RemoveResponse(id=row.id, name=row.name)
    removed: dict[NodeId, dict[str, RemovedVolume]] = {}
    for place in (*row.places, *row.former_places):
        entry = RemovedVolume(
            id=row.id,
            name=row.name,
            engine=place.engine,
            owner=row.owner,
            is_confined=is_limited(tx.caller),
        )
        for node in nodes_with_engine_of(tx, place.node_id, place.engine):
            removed.setdefault(node.id, {})[place.engine] = entry
    for node_id, entries in removed.items():
        if (found := tx.get(Node, node_id)) is not None:
            _check_removed(found, row.owner)
            left = (*found.removed_volumes, *entries.values())
            tx.update(replace(found, removed_volumes=left))
    return RemoveResponse(id=row.id, name=row.name, nodes=tuple(removed))


def _check_removed(node: Node, owner: str) -> None:
    if owner and sum(each.owner == owner for each in node.removed_volumes) >= REMOVED_LIMIT:
        raise failed_precondition(
            f"node {node.name!r} has yet to delete the files of {REMOVED_LIMIT} removed volumes of "
            f"{owner}; try again when it is up and the tasks that used them have ended"
        )


def volume_views(view: View, rows: Iterable[Volume]) -> tuple[VolumeView, ...]:
    """Volumes and the services that use them."""
    return tuple(iterate_volume_views(view, rows))


def iterate_volume_views(view: View, rows: Iterable[Volume]) -> Iterator[VolumeView]:
    """Like `volume_views`, but one at a time, so that the caller can pause between them."""
    users = VolumeUsers(view)
    for row in rows:
        names = users.find(row.name) | {service.name for service in _owners(view, row)}
        yield VolumeView(volume=row, services=tuple(sorted(names)))


def only_loses_volumes(before: Object | None, after: Object | None) -> bool:
    """Whether nothing of a node changes but the removed volumes whose files it is to delete."""
    if not isinstance(before, Node) or not isinstance(after, Node):
        return False
    written = replace(before, version=after.version, updated_ns=after.updated_ns)
    return replace(written, removed_volumes=after.removed_volumes) == after


def uses(spec: ServiceSpec, volume: str) -> bool:
    """Whether a service's tasks may mount a volume, or write to a host path: by its name, or by a
    template that can expand to it. For many specs, use one `VolumeMatcher`."""
    return VolumeMatcher(volume).is_used_by(spec)


def why_in_use(view: View, volume: Volume) -> str:
    """Which tasks have a volume mounted, or are being prepared with it; empty if there are none. A
    task without a node does not count."""
    placed = (task for task in view.all(Task) if task.node_id is not None and not task.is_terminal)
    matcher = VolumeMatcher(volume.name)
    users = [task for task in placed if _mounts(view, task, volume, matcher)]
    return _describe_users(volume, users)


def _mounts(view: View, task: Task, volume: Volume, matcher: VolumeMatcher) -> bool:
    # Once a task is prepared, it is known whether its image still declares the volume.
    is_prepared = order(task.status.state) >= order(TaskState.READY)
    anonymous = task.status.volumes if is_prepared else task.volumes
    if any(name == volume.name for _, name in anonymous):
        return True
    spec = spec_of(view, task.service_id, task.revision)
    return spec is not None and matcher.is_used_by(spec)


def _why_retained(view: View, volume: Volume) -> str:
    """Which tasks have a retained anonymous volume or wait for it; empty if there are none."""
    matcher = VolumeMatcher(volume.name)
    users = [
        task
        for service in _owners(view, volume)
        for task in view.tasks_of_service(service.id)
        if task.is_wanted and (task.node_id is None or _mounts(view, task, volume, matcher))
    ]
    return _describe_users(volume, users)


def _owners(view: View, volume: Volume) -> list[Service]:
    """The services that get a retained anonymous volume."""
    names = () if volume.anonymous is None else volume.anonymous.services
    services = filter(None, (view.named(Service, name) for name in names))
    return [service for service in services if volumes_of_service(view, service, [volume])]


def _describe_users(volume: Volume, tasks: Iterable[Task]) -> str:
    names = sorted(task.name for task in tasks)
    if not names:
        return ""
    shown = ", ".join(names[:NAMES_LIMIT]) + (", ..." if len(names) > NAMES_LIMIT else "")
    return f"volume {volume.name!r} is in use by {shown}; scale their services to 0 first"


def renew_volume(tx: Transaction, request: RenewVolumeRequest) -> VolumeView:
    """Let the slots go on that have lost a volume, or accept the files of an interrupted restore.
    Raises CallError if there is nothing to decide."""
    row = find(tx, Volume, request.ref)
    node = find(tx, Node, request.node) if request.node else None
    if request.accepts_partial and row.partly_restored_on and not row.restore_id:
        return next(iter(volume_views(tx, [_accept_partial(tx, row, node)])))
    if why := why_unusable(row):
        raise failed_precondition(why)
    if not row.lost:
        raise failed_precondition(
            f"volume {row.name!r} was not lost with a node; to begin again with an empty one, "
            "remove its files in a task"
        )
    return next(iter(volume_views(tx, [resolve_loss(tx, row, node)])))


def _accept_partial(tx: Transaction, volume: Volume, node: Node | None) -> Volume:
    """End an interrupted restore as if it had succeeded, and return the changed row."""
    node_id = volume.partly_restored_on[0] if node is None else node.id
    if not why_incomplete(volume, node_id):
        raise failed_precondition(why_unusable(volume))
    volume = release(tx, volume, node_id)
    if node is None and volume.partly_restored_on:
        raise failed_precondition(
            f"volume {volume.name!r} is partly restored on several nodes; choose one with --node",
            "node",
        )
    # A restore on a node that has a copy of its own was not meant for the lost slots.
    if volume.lost and all(place.node_id != node_id for place in volume.places):
        return resolve_loss(tx, volume, tx.get(Node, node_id))
    return volume
