"""Finds the successors that inherit a service's storage, and passes its volumes on to them.

A deploy that drops a service and assigns its storage to another one is a rename. Both would write
to that storage, so it is rejected unless it prunes the old service. The new service is its heir: it
is scheduled where the data is stored, and starts when the old one has exited
(`skep.manager.orchestration.volumes.writers`).
"""

from __future__ import annotations

from collections.abc import Collection, Container, Iterator, Mapping, Sequence, Set

from skep.domain.base import replace
from skep.domain.revisions import by_name
from skep.domain.rows.handovers import ServiceHandover
from skep.domain.rows.objects import Service, Volume
from skep.domain.rows.stacks import Stack
from skep.domain.spec.imagename import parse_image
from skep.domain.spec.service import PROCESS, ServiceSpec, StackSpec, UpdateOrder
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
from skep.manager.orchestration import ledger
from skep.manager.orchestration.services.handovers import stops_for
from skep.manager.orchestration.volumes.anonymous import volumes_of_service
from skep.manager.workloads.resources.core.checks import mark_removed

# An anonymous volume keeps its service's earlier names, so that a rollback to one finds it.
_NAMES_LIMIT = 16
_Similarity = tuple[bool, ...]


def apply_renames(
    tx: Transaction, stack: StackSpec, dropped: Sequence[Service], pruned: Collection[str]
) -> dict[str, tuple[str, ...]]:
    """Pass volumes on to the new services, and return the heirs of each affected service by name.

    `dropped` lists the services that are missing from the new spec, which has not been written yet.
    `pruned` names those that the deploy removes.

    Raises:
        CallError: An old service is not pruned, and both services would write to the storage, or it
            is ambiguous which service takes over an anonymous volume.
    """
    active = (row for row in dropped if row.name not in stack.omitted)
    owned = {row.name: volumes_of_service(tx, row, tx.all(Volume)) for row in active}
    pairs = [(old, new) for old in dropped for new in stack.services if _may_succeed(tx, new, old)]
    similarity = {}
    for old, new in pairs:
        if score := _compare(tx, new, old, owned.get(old.name, ())):
            # Named storage identifies a service's predecessor.
            predecessors = [row for row in dropped if write_same_storage(row.spec, new)]
            if not predecessors or old in predecessors:
                similarity[old.name, new.name] = score
    matches = set(_match_heirs(similarity))
    heirs: dict[str, tuple[str, ...]] = {spec.name: () for spec in stack.services}
    for old, new in pairs:
        names = [volume.name for volume in owned.get(old.name, ())]
        inherited = names if (old.name, new.name) in matches else []
        if not (inherited or write_same_storage(old.spec, new) or writes_to_any(new, names)):
            continue
        if old.name in pruned:
            _inherit_volumes(tx, old, new, inherited)
            heirs[old.name] = (*heirs.get(old.name, ()), new.name)
        elif old.name not in stack.omitted and _may_write(old):
            raise failed_precondition(_describe_conflict(old.spec, new, inherited))
    return heirs


def remove_abandoned_heirs(
    tx: Transaction, stack: StackSpec, services: Sequence[Service], pruned: Collection[str]
) -> None:
    """Remove the heirs that a deploy drops, before they can start next to their predecessors.

    Raises:
        CallError: The deploy does not prune such an heir.
    """
    declared, givers = by_name(stack.services), [row for row in services if row.handover]
    for heir in (row for row in services if row.name not in declared):
        olds = (old for old in givers if heir.name in _list_storage_takers(old))
        if not any(heir.name in o.heirs or write_same_storage(o.spec, heir.spec) for o in olds):
            continue
        if heir.name not in pruned:
            raise failed_precondition(
                f"service {heir.name!r} is waiting to take over storage, but is no longer in the "
                "stack; to undo the rename, deploy with --prune"
            )
        mark_removed(tx, heir)


def return_locations(tx: Transaction, stack: StackSpec, dropped: Sequence[Service]) -> None:
    """Copy missing slot locations from dropped successors to the services being restored.

    Such a slot has lost its data during the rename, and has started again on another node.
    """
    for old in dropped:
        for new in stack.services:
            if _may_succeed(tx, new, old) and write_same_storage(old.spec, new):
                for volume in [row for row in tx.all(Volume) if writes_to_any(new, (row.name,))]:
                    if (changed := ledger.inherit(volume, old.name, new.name)) != volume:
                        tx.update(changed)


def must_return_storage(view: View, stack: StackSpec, old: Service) -> bool:
    """Return whether a service that a rollback restores needs a dropped service to stop writing."""
    volumes = volumes_of_service(view, old, view.all(Volume))
    for new in stack.services:
        current = view.named(Service, new.name)
        is_recreated = current is not None and current.is_removing and not new.mode.is_job
        if not (is_recreated or _may_succeed(view, new, old)):
            continue
        may_share = new.update.order is UpdateOrder.START_FIRST
        if _previously_owned(new, volumes) or (write_same_storage(old.spec, new) and not may_share):
            return True
    return False


def reclaim_volumes(tx: Transaction, stack: StackSpec) -> None:
    """Return anonymous volumes to the former names that a rollback recreates.

    This is for volumes whose service a user has removed, which leaves no predecessor to inherit
    from. Call it after `apply_renames`: a service that has or inherits a volume at the same target
    keeps that one.
    """
    declared = {spec.name for spec in stack.services}
    rows = (row for row in tx.all(Volume) if row.stack == stack.name)
    mounts = [(row, row.anonymous) for row in rows if row.anonymous]
    owned = {(name, mount.target) for _, mount in mounts for name in mount.services}
    for volume, mount in mounts:
        owners = (tx.named(Service, name) for name in mount.services)
        if declared & {*mount.services} or any(row and not row.is_removing for row in owners):
            continue
        names = (name for name in reversed(mount.former_services) if name in declared)
        name = next(names, "")
        if name and (name, mount.target) not in owned and tx.named(Service, name) is None:
            passed = replace(mount, services=(*mount.services, name)[-_NAMES_LIMIT:])
            tx.update(replace(ledger.inherit(volume, mount.services[-1], name), anonymous=passed))
            owned.add((name, mount.target))


def may_give_up_storage(old: Service, target: ServiceSpec | None) -> bool:
    """Return whether a service stays in its stack, and its next spec has other storage."""
    if target is None or target.task.run.mounts == old.spec.task.run.mounts:
        return False
    return bool(writable_storage_of(old.spec))


def takes_storage(
    view: View, new: ServiceSpec, old: Service, specs: Mapping[str, ServiceSpec]
) -> bool:
    """Return whether `new` becomes the writer of storage that the next spec of `old` gives up."""
    if new.mode.is_job or write_same_storage(specs[old.name], new):
        return False
    is_unfinished = stops_for(old, new.name)
    return write_same_storage(new, old.spec) if is_unfinished else takes_over(view, new, old.spec)


def is_same_application(new: ServiceSpec, old: ServiceSpec) -> bool:
    """Return whether two long-running services have the same image repository or executable."""
    if new.mode.is_job or old.mode.is_job:
        return False
    if new.task.engine == PROCESS:
        return new.task.run.command[:1] == old.task.run.command[:1]
    return _has_same_repository(new, old)


def settle_owners(tx: Transaction, stack: Stack, others: Set[str]) -> None:
    """Make the surviving service the sole owner of inherited anonymous volumes.

    Called after an update or rollback. A service that later reuses the other name must not get
    these volumes. The `others` belong to open releases, whose rollbacks may still need both names.
    """
    for volume in tx.all(Volume):
        mount = volume.anonymous
        if mount is None or len(mount.services) == 1 or volume.stack != stack.name:
            continue
        rows = (tx.named(Service, name) for name in mount.services)
        owners = tuple(row.name for row in rows if row is not None and not row.is_removing)
        if len(owners) == 1 and others.isdisjoint(mount.services):
            former = tuple(name for name in mount.services if name not in owners)
            history = tuple(dict.fromkeys((*mount.former_services, *former)))[-_NAMES_LIMIT:]
            mount = replace(mount, services=owners, former_services=history)
            tx.update(replace(_unbind(volume, former), anonymous=mount))


def _unbind(volume: Volume, names: Container[str], slots: Container[int] | None = None) -> Volume:
    return ledger.unbind(
        volume, lambda at: at.service_name in names and (slots is None or at.slot in slots)
    )


def takes_over(view: View, new: ServiceSpec, old: ServiceSpec) -> bool:
    """Return whether this deploy makes a service a new writer of the old spec's storage."""
    current = view.named(Service, new.name)
    is_shared = current is not None and write_same_storage(current.spec, old)
    return write_same_storage(new, old) and not is_shared


def _may_succeed(view: View, new: ServiceSpec, old: Service) -> bool:
    """Return whether a service could be the successor of `old`, as opposed to an existing peer."""
    if new.mode.is_job is not old.spec.mode.is_job:
        return False
    is_new = view.named(Service, new.name) is None or new.name in _list_storage_takers(old)
    return is_new or takes_over(view, new, old.spec)


def _list_storage_takers(old: Service) -> list[str]:
    handover = old.handover or ServiceHandover()
    return [new.name for new in handover.successors if handover.gives_storage_to(new)]


def _may_write(service: Service) -> bool:
    """Return whether a service could start tasks without another deploy, even if scaled to zero."""
    job = service.job
    return job is None or service.spec.schedule is not None or bool(job.active)


def _match_heirs(similarity: dict[tuple[str, str], _Similarity]) -> Iterator[tuple[str, str]]:
    """Yield the pairs of a dropped service and the one that inherits its anonymous volumes.

    The most similar pairs are matched first. A tie raises CallError: a wrong guess could start a
    database on another database's data, and skipping the match would start it with an empty volume.
    """
    while similarity:
        best = max(similarity, key=similarity.__getitem__)
        rivals = {pair for pair in similarity if pair[0] == best[0] or pair[1] == best[1]}
        if len(tied := [pair for pair in rivals if similarity[pair] == similarity[best]]) > 1:
            old, new = (", ".join(sorted(set(names))) for names in zip(*tied, strict=True))
            raise failed_precondition(
                f"cannot determine which new service ({new}) takes over the anonymous volumes of "
                f"which removed service ({old}); rename one service per deploy, and add or remove "
                "similar services in a separate deploy"
            )
        yield best
        similarity = {pair: score for pair, score in similarity.items() if pair not in rivals}


def _compare(view: View, new: ServiceSpec, old: Service, volumes: Sequence[Volume]) -> _Similarity:
    """Return how much a new service looks like the old one under a different name, or () if not.

    It must have owned the volumes, run the same image repository, or declare an anonymous volume at
    the same target. The strongest criteria come first.
    """
    is_heir, was_owner = new.name in old.heirs, _previously_owned(new, volumes)
    is_peer = view.named(Service, new.name) is not None and not is_heir
    if not volumes or is_peer or not may_retain_anonymous_volumes(new):
        return ()
    # A service that was scaled up still has the volumes of its single replica. One that is being
    # renamed has already passed them on, and its successor may have been scaled up.
    if is_single_replica(old.spec) and not (is_single_replica(new) or old.heirs or was_owner):
        return ()
    run, old_run = new.task.run, old.spec.task.run
    targets = {normalize_path(mount.target) for mount in run.mounts if is_anonymous(mount)}
    has_target = any(row.anonymous and row.anonymous.target in targets for row in volumes)
    has_image = _has_same_repository(new, old.spec)
    if not (was_owner or has_image or has_target):
        return ()
    has_command = (run.command, run.args) == (old_run.command, old_run.args)
    details = run.mounts == old_run.mounts, has_command, run.env == old_run.env
    return is_heir, was_owner, write_same_storage(old.spec, new), has_image, has_target, *details


def _previously_owned(spec: ServiceSpec, volumes: Sequence[Volume]) -> bool:
    """Return whether a service with this name owned the volumes earlier, as in a rollback."""
    mounts = (volume.anonymous for volume in volumes if volume.anonymous is not None)
    return any(spec.name in (*mount.services, *mount.former_services) for mount in mounts)


def _has_same_repository(spec: ServiceSpec, other: ServiceSpec) -> bool:
    first, second = spec.task.run.image, other.task.run.image
    # A process has no image.
    return bool(first and second) and parse_image(first).name == parse_image(second).name


def _inherit_volumes(
    tx: Transaction, giver: Service, spec: ServiceSpec, inherited: Container[str]
) -> None:
    """Copy the volume locations of the old service's slots to the new service's slots.

    A service that already exists keeps its locations for the slots that the old one does not have,
    and all of them once it has started as the heir. Volumes that the old one has not used are
    left alone. `inherited` names the anonymous volumes that the new service also gets to own.
    """
    old, new = giver.name, spec.name
    heir = tx.named(Service, new)
    tasks = tx.tasks_of_service(heir.id) if heir and new in giver.heirs else ()
    has_started = any(task.healthy_at_ns for task in tasks)
    for volume in tx.all(Volume):
        is_mounted = any(storage.may_reach(volume.name) for storage in storage_of(spec))
        if not is_mounted and volume.name not in inherited:
            continue
        if has_started and new in volume.ledger.services:
            continue
        slots = {place.slot for place in volume.ledger.bound if place.service_name == old}
        changed = _unbind(volume, (new,), slots if heir or not slots else None)
        changed = ledger.inherit(changed, old, new)
        mount = volume.anonymous
        if mount is not None and volume.name in inherited:
            names = (*(name for name in mount.services if name not in (old, new)), old, new)
            changed = replace(changed, anonymous=replace(mount, services=names[-_NAMES_LIMIT:]))
        if changed != volume:
            tx.update(changed)


def _describe_conflict(old: ServiceSpec, new: ServiceSpec, inherited: Collection[str]) -> str:
    shared = (item.name for item in storage_of(new) if any(map(item.overlaps, storage_of(old))))
    name = next(shared, "storage")
    if inherited and not write_same_storage(old, new):
        problem = f"runs the image or mounts the anonymous volume of {old.name!r}"
        risk = "would start without its data"
    else:
        problem, risk = f"takes over {name} from {old.name!r}", "both would write to it"
    return (
        f"service {new.name!r} {problem}, which is no longer in the stack, and {risk}; if this is "
        "a rename, deploy with --prune; to run both services, declare both in the stack file"
    )
