"""Handles service renames: deploys that remove a service and assign its storage to a new service.

Both services would write to that storage, so the deploy is rejected unless it prunes the old
service. The new service then becomes its successor, as in a stop-first update: it is scheduled
where the data is stored. The old service runs until the new one is prepared, and the new one starts
when the old one has exited (`skep.manager.orchestration.volumes.writers`).
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass

from skep.domain.base import replace
from skep.domain.rows.objects import Service, Task, Volume
from skep.domain.rows.stacks import Stack
from skep.domain.rows.states import DesiredState, TaskState
from skep.domain.rows.updates import StackUpdate
from skep.domain.spec.imagename import parse_image
from skep.domain.spec.service import ServiceSpec, StackSpec
from skep.domain.storage import (
    is_anonymous,
    is_single_replica,
    may_retain_anonymous_volumes,
    normalize_path,
    storage_of,
    writable_storage_of,
    write_same_storage,
    writes_to_any,
)
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.scheduler.core.requirements import has_capacity
from skep.manager.orchestration.volumes.anonymous import volumes_of_service
from skep.manager.workloads.resources.core.checks import mark_removed

# An anonymous volume keeps its service's earlier names, so that a rollback to one finds it.
_NAMES_LIMIT = 16


@dataclass(frozen=True)
class Rename:
    """A service removed by a deploy, paired with the new service that takes over its storage."""

    old: Service
    new: ServiceSpec
    anonymous: tuple[Volume, ...] = ()
    """The anonymous volumes of the old service that the new one inherits."""


def find_renames(view: View, stack: StackSpec, dropped: Sequence[Service]) -> list[Rename]:
    """Return the renames in a deploy that has not been written yet.

    `dropped` lists the stack's services that are missing from the new spec.

    Raises:
        CallError: It is ambiguous which service takes over an anonymous volume.
    """
    heirs = _match_heirs(view, stack, dropped)
    renames = []
    for old in dropped:
        volumes = () if old.name in stack.omitted else _anonymous_volumes(view, old)
        for new in stack.services:
            if not _may_succeed(view, new, old):
                continue
            is_heir = heirs.get(old.name) == new.name
            names = (volume.name for volume in volumes)
            if is_heir or write_same_storage(old.spec, new) or writes_to_any(new, names):
                renames.append(Rename(old, new, volumes if is_heir else ()))
    return renames


def apply_renames(
    tx: Transaction, stack: StackSpec, renames: Sequence[Rename], pruned: Collection[str]
) -> list[Rename]:
    """Make each new service the successor of the old one, and return the applied renames.

    `pruned` lists the names of the services that the deploy removes.

    Raises:
        CallError: An old service is not pruned, and both services would write to the storage.
    """
    applied: list[Rename] = []
    for rename in renames:
        old = rename.old
        if old.name in pruned:
            is_merge = any(earlier.new.name == rename.new.name for earlier in applied)
            _inherit_volumes(tx, rename, is_merge=is_merge)
            applied.append(rename)
        elif old.name not in stack.omitted and _may_write(old):
            raise failed_precondition(_describe_conflict(rename))
    affected = (*(spec.name for spec in stack.services), *(rename.old.name for rename in applied))
    successors = {name: _undo_rename(tx, stack, name, pruned) for name in affected}
    for rename in applied:
        successors[rename.old.name] = (*successors.get(rename.old.name, ()), rename.new.name)
    for name, names in successors.items():
        service = tx.named(Service, name)
        if service is not None and service.successors != names:
            tx.update(replace(service, successors=names))
    return applied


def _undo_rename(
    tx: Transaction, stack: StackSpec, name: str, pruned: Collection[str]
) -> tuple[str, ...]:
    """Handle a deploy that drops a service's successors before they have taken over.

    The successors must not start alongside the original service. Pruned successors are removed
    immediately. The others keep waiting, and their names are returned.
    """
    old = tx.named(Service, name)
    declared = {spec.name for spec in stack.services}
    waiting = []
    for successor in () if old is None else old.successors:
        new = tx.named(Service, successor)
        if new is None or new.is_removing or successor in declared:
            continue
        if successor in pruned:
            mark_removed(tx, new)
        else:
            waiting.append(successor)
    return tuple(waiting)


def has_never_started(view: View, service: Service) -> bool:
    """Return whether a service should have tasks but none has been allowed to start."""
    return _should_have_tasks(service) and all(
        task.healthy_at_ns is None and task.desired_state is not DesiredState.RUNNING
        for task in view.tasks_of_service(service.id)
    )


def reject_circular_handovers(view: View, stack: StackSpec) -> None:
    """Reject a deploy in which a service hands its storage to one of its dependencies.

    Raises:
        CallError: The two services would wait for each other forever.
    """
    specs = {spec.name: spec for spec in stack.services if writable_storage_of(spec)}
    for giver in stack.services if specs and stack.dependencies else ():
        current = view.named(Service, giver.name)
        if current is None or not writable_storage_of(current.spec):
            continue
        for taker in (
            specs[name] for name in sorted(_dependencies_of(stack, giver.name) & specs.keys())
        ):
            is_given_up = not write_same_storage(giver, taker)
            if is_given_up and _takes_over(view, taker, current.spec):
                raise failed_precondition(
                    f"service {taker.name!r} takes over storage from {giver.name!r}, which depends "
                    "on it and would keep writing until then; deploy once without that dependency"
                )


def hand_over(tx: Transaction, update: StackUpdate) -> None:
    """Remove an update's pruned services once their successors are ready to take over."""
    inactive = {*update.removed, *(change.name for change in update.services if change.is_waiting)}
    for name in update.removed:
        old = tx.named(Service, name)
        if old is None or old.is_removing:
            continue
        rows = (
            tx.named(Service, successor)
            for successor in old.successors
            if successor not in inactive
        )
        successors = [new for new in rows if new is not None]
        if successors and all(_is_prepared(tx, new, old) for new in successors):
            mark_removed(tx, old)


def settle_owners(tx: Transaction, stack: Stack) -> None:
    """Make the surviving service the sole owner of inherited anonymous volumes.

    Called after an update or rollback. A service that later reuses the other name must not get
    these volumes.
    """
    for volume in tx.all(Volume):
        mount = volume.anonymous
        if mount is None or len(mount.services) == 1 or volume.stack != stack.name:
            continue
        rows = (tx.named(Service, name) for name in mount.services)
        owners = tuple(row.name for row in rows if row is not None and not row.is_removing)
        if len(owners) == 1:
            former = tuple(name for name in mount.services if name not in owners)
            history = tuple(dict.fromkeys((*mount.former_services, *former)))[-_NAMES_LIMIT:]
            tx.update(
                replace(
                    volume,
                    anonymous=replace(mount, services=owners, former_services=history),
                    locations=tuple(
                        place for place in volume.locations if place.service_name not in former
                    ),
                    lost=tuple(place for place in volume.lost if place.service_name not in former),
                )
            )


def _dependencies_of(stack: StackSpec, name: str) -> set[str]:
    """Return the direct and indirect dependencies of a service."""
    names = [name]
    for reached in names:
        edges = (edge for edge in stack.dependencies if edge.service == reached)
        names += [edge.on for edge in edges if edge.on not in names]
    return set(names[1:])


def _takes_over(view: View, new: ServiceSpec, old: ServiceSpec) -> bool:
    """Return whether this deploy makes a service a new writer of the old spec's storage."""
    current = view.named(Service, new.name)
    is_shared = current is not None and write_same_storage(current.spec, old)
    return write_same_storage(new, old) and not is_shared


def _is_prepared(view: View, new: Service, old: Service) -> bool:
    """Return whether a successor is ready to take over.

    A successor without replicas or active runs has nothing to prepare.
    """
    if not _should_have_tasks(new) or (new.job is not None and not new.job.active):
        return True
    tasks = (task for task in view.tasks_of_service(new.id) if task.revision == new.task_revision)
    return any(task.is_wanted and _can_take_over(view, task, old) for task in tasks)


def _can_take_over(view: View, task: Task, old: Service) -> bool:
    """Return whether a task is waiting only for the old service to exit or free its resources.

    With an explicit start-first order, the task does not wait and must be running.
    """
    if task.node_id is not None or not task.status.error:
        is_held = task.desired_state is DesiredState.READY
        return task.status.state is TaskState.READY if is_held else task.status.is_available
    nodes = {
        old_task.node_id for old_task in view.tasks_of_service(old.id) if not old_task.is_terminal
    }
    return any(
        has_capacity(view, node, task, instead_of=old.id) for node in nodes if node is not None
    )


def _may_succeed(view: View, new: ServiceSpec, old: Service) -> bool:
    """Return whether a service could be the successor of `old`, as opposed to an existing peer."""
    if new.mode.is_job is not old.spec.mode.is_job:
        return False
    is_new = view.named(Service, new.name) is None or new.name in old.successors
    return is_new or _takes_over(view, new, old.spec)


def _may_write(service: Service) -> bool:
    """Return whether a service could start tasks without another deploy, even if scaled to zero."""
    job = service.job
    return job is None or service.spec.schedule is not None or bool(job.active)


def _should_have_tasks(service: Service) -> bool:
    return _may_write(service) and service.spec.replicas > 0


def _anonymous_volumes(view: View, service: Service) -> tuple[Volume, ...]:
    return tuple(volumes_of_service(view, service, view.all(Volume)))


def _match_heirs(view: View, stack: StackSpec, dropped: Sequence[Service]) -> dict[str, str]:
    """Return the name of the service that inherits each dropped service's anonymous volumes.

    The most similar pairs are matched first. A tie raises CallError: a wrong guess could start a
    database on another database's data, and skipping the match would start it with an empty volume.
    """
    similarity: dict[tuple[str, str], tuple[bool, ...]] = {}
    # Both services of an unfinished rename have the same volumes, so they do not compete for a
    # successor.
    owned: dict[str, set[str]] = {}
    for old in dropped:
        volumes = () if old.name in stack.omitted else _anonymous_volumes(view, old)
        owned[old.name] = {volume.id for volume in volumes}
        for new in stack.services:
            # Named storage identifies a service's predecessor.
            predecessors = [
                candidate for candidate in dropped if write_same_storage(candidate.spec, new)
            ]
            is_free = not predecessors or old in predecessors
            if is_free and _may_succeed(view, new, old) and _may_inherit(view, new, old, volumes):
                similarity[old.name, new.name] = _compare(new, old, volumes)
    heirs: dict[str, str] = {}
    while similarity:
        best = max(similarity, key=similarity.__getitem__)
        same_volumes = {pair for pair in similarity if owned[pair[0]] == owned[best[0]]}
        same_heir = {pair for pair in similarity if pair[1] == best[1]}
        if tied := [p for p in same_volumes ^ same_heir if similarity[p] == similarity[best]]:
            raise failed_precondition(_describe_tie([best, *tied]))
        heirs.update(same_volumes & same_heir)
        for pair in same_volumes | same_heir:
            del similarity[pair]
    return heirs


def _may_inherit(view: View, new: ServiceSpec, old: Service, volumes: Sequence[Volume]) -> bool:
    """Return whether a new service looks like the old one under a different name.

    That is the case if it runs the same image repository, or declares an anonymous volume at the
    same target.
    """
    if not volumes or not may_retain_anonymous_volumes(new):
        return False
    # A service that was scaled up still has the volumes of its single replica. One that is being
    # renamed has already passed them on, and its successor may have been scaled up.
    if is_single_replica(old.spec) and not is_single_replica(new) and not old.successors:
        return False
    if view.named(Service, new.name) is not None and new.name not in old.successors:
        return False
    is_similar = _has_same_target(new, volumes) or _has_same_repository(new, old.spec)
    return is_similar or _previously_owned(new, volumes)


def _compare(new: ServiceSpec, old: Service, volumes: Sequence[Volume]) -> tuple[bool, ...]:
    """Return a sort key for the similarity of two services, with the strongest criteria first."""
    run, old_run = new.task.run, old.spec.task.run
    return (
        new.name in old.successors,
        _previously_owned(new, volumes),
        write_same_storage(old.spec, new),
        _has_same_repository(new, old.spec),
        _has_same_target(new, volumes),
        run.mounts == old_run.mounts,
        (run.command, run.args) == (old_run.command, old_run.args),
        run.env == old_run.env,
    )


def _previously_owned(spec: ServiceSpec, volumes: Sequence[Volume]) -> bool:
    """Return whether a service with this name owned the volumes earlier, as in a rollback."""
    mounts = (volume.anonymous for volume in volumes if volume.anonymous is not None)
    return any(spec.name in (*mount.services, *mount.former_services) for mount in mounts)


def _has_same_target(spec: ServiceSpec, volumes: Sequence[Volume]) -> bool:
    targets = {
        normalize_path(mount.target) for mount in spec.task.run.mounts if is_anonymous(mount)
    }
    return any(volume.anonymous and volume.anonymous.target in targets for volume in volumes)


def _has_same_repository(spec: ServiceSpec, other: ServiceSpec) -> bool:
    return parse_image(spec.task.run.image).name == parse_image(other.task.run.image).name


def _inherit_volumes(tx: Transaction, rename: Rename, *, is_merge: bool) -> None:
    """Copy the volume locations of the old service's slots to the new service's slots.

    With `is_merge`, the new service has already inherited from another service in this deploy, and
    keeps those locations for the slots that the old service does not have.
    """
    old, new = rename.old.name, rename.new.name
    inherited = {volume.id for volume in rename.anonymous}
    for volume in tx.all(Volume):
        is_mounted = any(storage.may_reach(volume.name) for storage in storage_of(rename.new))
        if not is_mounted and volume.id not in inherited:
            continue
        slots = {place.slot for place in volume.locations if place.service_name == old}
        slots |= {place.slot for place in volume.lost if place.service_name == old}
        places = [
            place
            for place in volume.locations
            if place.service_name != new or (is_merge and place.slot not in slots)
        ]
        lost = [
            place
            for place in volume.lost
            if place.service_name != new or (is_merge and place.slot not in slots)
        ]
        places += [
            replace(place, service_name=new) for place in places if place.service_name == old
        ]
        lost += [replace(place, service_name=new) for place in lost if place.service_name == old]
        changed = replace(volume, locations=tuple(places), lost=tuple(lost))
        mount = volume.anonymous
        if mount is not None and volume.id in inherited:
            names = (*(name for name in mount.services if name not in (old, new)), old, new)
            changed = replace(changed, anonymous=replace(mount, services=names[-_NAMES_LIMIT:]))
        if changed != volume:
            tx.update(changed)


def _describe_conflict(rename: Rename) -> str:
    old, new = rename.old, rename.new
    shared = (
        new_storage.name
        for new_storage in storage_of(new)
        for old_storage in storage_of(old.spec)
        if new_storage.overlaps(old_storage)
    )
    name = next(shared, "storage")
    if rename.anonymous and not write_same_storage(old.spec, new):
        problem = f"runs the image or mounts the anonymous volume of {old.name!r}"
        risk = "would start without its data"
    else:
        problem, risk = f"takes over {name} from {old.name!r}", "both would write to it"
    return (
        f"service {new.name!r} {problem}, which is no longer in the stack, and {risk}; if this is "
        "a rename, deploy with --prune; to run both services, declare both in the stack file"
    )


def _describe_tie(pairs: Sequence[tuple[str, str]]) -> str:
    old, new = (sorted(set(names)) for names in zip(*pairs, strict=True))
    return (
        f"cannot determine which new service ({', '.join(new)}) takes over the anonymous volumes "
        f"of which removed service ({', '.join(old)}); rename one service per deploy, and add or "
        "remove similar services in a separate deploy"
    )
