"""Carries out the handovers of a stack's update or rollback."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence, Set

from skep.domain.base import replace
from skep.domain.exposure import get_declared, list_takers, subtract
from skep.domain.messages.endpoints import is_serving
from skep.domain.rows.handovers import Exposure, ServiceHandover, Successor
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Network, Service, Task
from skep.domain.rows.stacks import Stack
from skep.domain.rows.states import DesiredState, TaskState
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.scheduler.core.requirements import has_capacity
from skep.manager.orchestration.stops import stop_task
from skep.manager.workloads.resources.core.checks import mark_removed
from skep.manager.workloads.stacks.core.handover import storage
from skep.manager.workloads.stacks.core.releases.dependencies import DependencyChecker
from skep.manager.workloads.stacks.core.releases.records import list_services

# Per service and network. Each rename adds the address that clients may have resolved before it.
VIPS_LIMIT = 8


def advance_handovers(
    tx: Transaction, stack: Stack, checker: DependencyChecker, others: Set[str]
) -> None:
    """Take the next step of a stack's handovers, except those of the `others`."""
    crowded = _find_crowded(tx, _list_predecessors(tx, stack, others))
    for old in _list_predecessors(tx, stack, others):
        _advance(tx, old, checker, crowded)
        checker.invalidate(old.name)


def finish_handovers(tx: Transaction, stack: Stack, others: Set[str]) -> None:
    """End a stack's handovers, because its update or rollback has completed.

    The handovers of the `others` continue, because they belong to unfinished deploys.
    """
    declared = {spec.name for spec in stack.spec.services}
    for old in _list_predecessors(tx, stack, others):
        if old.handover and old.handover.is_pruned and old.name not in declared:
            retire(tx, old)
        else:
            _pass_on_claims(tx, old)
            tx.update(replace(old, handover=None))
    storage.settle_owners(tx, stack, others)


def is_handover_of(old: Service, names: Set[str]) -> bool:
    """Return whether a service has a handover that involves any of the named services."""
    involved = (old.name, *(new.name for new in old.list_successors()))
    return old.handover is not None and not names.isdisjoint(involved)


def retire(tx: Transaction, old: Service) -> None:
    """Remove a pruned service. Its successors get everything that it still has."""
    if old.is_removing:
        return
    _pass_on_claims(tx, old)
    pass_on_routes(tx, old)
    mark_removed(tx, _pass_on_vips(tx, old))


def pass_on_routes(tx: Transaction, old: Service) -> None:
    """Give the successors their routes, because a service switches or is removed.

    Every service with routes for the host withholds them, which would leave their requests to a
    broader route. From now on, each withholds only the routes that it hands over itself.
    """
    gained = {new.name: set(new.gains.requests) for new in old.list_successors()}
    for row in list_services(tx, old.stack_id or "") if any(gained.values()) else ():
        if (handover := row.handover) is None or row.id == old.id:
            continue
        successors = []
        for new in handover.successors:
            moved = gained.get(new.name, set()).difference(handover.released.requests)
            gains = subtract(new.gains, Exposure(requests=tuple(moved)))
            successors.append(replace(new, gains=gains))
        if (changed := replace(handover, successors=tuple(successors))) != handover:
            tx.update(replace(row, handover=changed))


def is_awaited(view: View, service: Service) -> bool:
    """Return whether another service still serves what this one is meant to take over."""
    return any(
        new.name == service.name and not (new.is_heir or new.is_stop_first or new.gains.is_empty)
        for old in view.all(Service)
        if old.handover and old.stack_id == service.stack_id
        if not (old.is_removing or old.handover.is_switched)
        for new in old.handover.successors
    )


def _list_predecessors(view: View, stack: Stack, others: Set[str]) -> Iterator[Service]:
    for name in [row.name for row in list_services(view, stack.id) if row.handover]:
        # An earlier step may have written to the row, because it is also a successor.
        old = view.named(Service, name)
        if old is not None and not is_handover_of(old, others):
            yield old


def _advance(
    tx: Transaction, old: Service, checker: DependencyChecker, crowded: dict[str, list[Task]]
) -> None:
    handover = old.handover
    assert handover is not None, old.name
    successors = [new for new in handover.successors if new.name in checker.specs]
    if not successors:
        return
    is_crowded = any(new.name in crowded for new in successors)
    if is_crowded and handover.is_pruned and not checker.is_rollback:
        changed = (
            replace(new, is_stop_first=True) if new.name in crowded else new
            for new in handover.successors
        )
        tx.update(replace(old, handover=replace(handover, successors=tuple(changed))))
        for task in (task for new in successors for task in crowded.get(new.name, ())):
            # Its replacement is only prepared, and may therefore use the predecessor's resources.
            stop_task(tx, task, "it does not fit next to its predecessor", remove=True)
        return
    is_stop_first = any(new.is_stop_first for new in successors)
    is_switched = _should_switch(tx, old, successors, checker)
    may_stop = is_crowded or (
        _are_prepared(tx, old, successors, checker) if is_stop_first else is_switched
    )
    has_writer = is_stop_first or any(new.is_heir for new in successors)
    if handover.is_pruned and may_stop and (has_writer or is_crowded):
        retire(tx, old)
        return
    if is_switched and not handover.is_switched:
        _pass_on_claims(tx, old)
        pass_on_routes(tx, old)
    delays_update = handover.delays_update and not may_stop
    advanced = replace(handover, is_switched=is_switched, delays_update=delays_update)
    if advanced != handover:
        tx.update(replace(old, handover=advanced))


def _should_switch(
    view: View, old: Service, successors: Sequence[Successor], checker: DependencyChecker
) -> bool:
    """Return whether the successors should have the traffic now."""
    assert old.handover is not None, old.name
    if all(checker.is_ready(new.name) for new in successors):
        return True
    are_up = all(_is_up(view, new.name, checker) for new in successors)
    can_serve = old.is_sleeping or any(map(is_serving, view.tasks_of_service(old.id)))
    if old.handover.is_switched:
        # The new tasks of a service that remains may no longer serve what it has released.
        return are_up or not (can_serve and old.handover.is_pruned)
    return are_up and not can_serve


def _is_up(view: View, name: str, checker: DependencyChecker) -> bool:
    """Return whether a successor serves requests with its new spec, or is not meant to."""
    new = view.named(Service, name)
    if new is None or checker.is_waiting(name):
        return False
    if new.is_rolled_back and not checker.is_rollback:
        return False
    return not _should_have_tasks(new) or any(map(is_serving, _list_new_tasks(view, new)))


def _are_prepared(
    view: View, old: Service, successors: Sequence[Successor], checker: DependencyChecker
) -> bool:
    """Return whether the successors have proven all that they can while the predecessor runs."""
    assert old.handover is not None, old.name
    takers = (checker.specs[new.name] for new in list_takers(old.handover) if new in successors)
    # A job may be waiting for another successor to run.
    if any(checker.is_waiting(spec.name) and not spec.mode.is_job for spec in takers):
        return False
    applied = (new for new in successors if not checker.is_waiting(new.name))
    present = [(new, row) for new in applied if (row := view.named(Service, new.name))]
    serving = len({task.slot for task in view.tasks_of_service(old.id) if is_serving(task)})
    return any(new.is_stop_first for new, _ in present) and all(
        _is_prepared(view, row, serving, is_stop_first=new.is_stop_first) for new, row in present
    )


def _is_prepared(view: View, new: Service, needed: int, *, is_stop_first: bool) -> bool:
    """Return whether all slots of a successor are prepared, or at least `needed` of them."""
    if not _should_have_tasks(new):
        return True
    if new.is_rolled_back:
        return False
    tasks = _list_new_tasks(view, new)
    prepared = {
        task.slot
        for task in tasks
        if (
            task.status.state is TaskState.READY and _has_engine(view, task, new)
            if task.desired_state is DesiredState.READY
            # It may not become healthy until a stop-first successor has started.
            else task.status.is_available or (task.status.is_up and not is_stop_first)
        )
    }
    # The tasks of other successors may need the resources that the predecessor frees.
    slots = {task.slot for task in tasks if is_stop_first or task.node_id is not None}
    return bool(prepared) and len(prepared) >= min(needed, len(slots))


def _has_engine(view: View, task: Task, service: Service) -> bool:
    node = view.get(Node, task.node_id or "")
    return node is not None and node.is_working(service.spec.task.engine)


def _should_have_tasks(service: Service) -> bool:
    has_work = service.job is None or bool(service.job.active)
    return has_work and service.spec.replicas > 0 and not service.is_stopped


def _list_new_tasks(view: View, service: Service) -> list[Task]:
    tasks = view.tasks_of_service(service.id)
    return [task for task in tasks if task.is_wanted and task.revision == service.task_revision]


def _find_crowded(view: View, predecessors: Iterable[Service]) -> dict[str, list[Task]]:
    """Return the tasks of each successor that fits only in the place of its predecessors."""
    by_successor: dict[str, list[Service]] = {}
    for old in predecessors:
        assert old.handover is not None, old.name
        for new in old.handover.successors:
            # The scheduler already places prepared tasks where the pruned ones are.
            if old.handover.delays_update or (old.handover.is_pruned and not new.is_stop_first):
                by_successor.setdefault(new.name, []).append(old)
    crowded = {}
    for name, olds in by_successor.items():
        service = view.named(Service, name)
        tasks = [] if service is None else _list_new_tasks(view, service)
        if not tasks or any(task.node_id is not None or not task.status.error for task in tasks):
            continue
        live = (t for old in olds for t in view.tasks_of_service(old.id) if not t.is_terminal)
        nodes = sorted({task.node_id for task in live if task.node_id is not None})
        ids = [old.id for old in olds]
        if any(has_capacity(view, node, tasks[0], instead_of=ids) for node in nodes):
            crowded[name] = tasks
    return crowded


def _pass_on_claims(tx: Transaction, old: Service) -> None:
    """Backdate the successors' claims, so that another stack's later claim does not win."""
    released = () if old.handover is None else old.handover.claims
    for successor in old.list_successors() if released else ():
        new = tx.named(Service, successor.name)
        if new is None or new.stack_id != old.stack_id:
            continue
        requests = set(get_declared(new.spec).requests)
        claims = {claim.requests: claim for claim in new.claims}
        claims |= {claim.requests: claim for claim in released if claim.requests in requests}
        if (inherited := tuple(claims[key] for key in sorted(claims))) != new.claims:
            tx.update(replace(new, claims=inherited))


def _pass_on_vips(tx: Transaction, old: Service) -> Service:
    """Move the virtual IPs behind a service's names to the successors, and return the service.

    Clients such as nginx resolve a name only when they start.
    """
    handover = old.handover or ServiceHandover()
    # If a later deploy has followed the switch, the aliases count as withheld.
    has_served = any(task.healthy_at_ns for task in tx.tasks_of_service(old.id))
    aliases = {*handover.released.aliases, *(handover.withheld.aliases if has_served else ())}
    aliases.update((use.network, old.name) for use in old.spec.task.networks)
    for new in list_services(tx, old.stack_id or ""):
        if new.id == old.id or (new.handover is not None and new.handover.is_pruned):
            continue
        uses = new.spec.task.networks
        networks = {u.network for u in uses if any((u.network, a) in aliases for a in u.aliases)}
        for row in filter(None, (tx.named(Network, name) for name in sorted(networks))):
            own = sum(vip.network_id == row.id for vip in new.vips)
            moved = [vip for vip in old.vips if vip.network_id == row.id and not vip.is_fixed]
            if own and (moved := moved[: max(VIPS_LIMIT - own, 0)]):
                old = replace(old, vips=tuple(vip for vip in old.vips if vip not in moved))
                new = replace(new, vips=(*new.vips, *moved))
                tx.update(new)
    return old
