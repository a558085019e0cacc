"""Finds groups in the database, applies `skep.domain.checks.groups`, and pairs replica counts.

A deploy changes its services one after another, so the rules apply to the specs that a stack will
have once its update has finished. Until then, a dependent without an owner only waits.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from skep.domain.checks.groups import GroupProblem, find_problems
from skep.domain.groups import Group, build_group, owner_of
from skep.domain.rows.objects import Service, Task
from skep.domain.rows.stacks import Stack
from skep.domain.rows.states import TaskState
from skep.domain.spec.service import ServiceSpec
from skep.domain.updates import Obstacle, find_overlap_obstacle, has_state
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.services.scaling import scale

Specs = dict[str, ServiceSpec]


def group_of(view: View, service: Service) -> Group | None:
    """Return a service's group according to the current specs, or None if it shares nothing.

    Services of other stacks are never members.
    """
    members = [service]
    names = {service.name}
    for member in members:
        for other in (view.named(Service, owner_of(member.spec)), *view.dependents_of(member.name)):
            if other and other.name not in names and other.stack_id == service.stack_id:
                names.add(other.name)
                members.append(other)
    return build_group(member.spec for member in members) if len(members) > 1 else None


def list_changed_stacks(tx: Transaction) -> Iterator[tuple[Stack, Specs, Specs]]:
    """Yield the stacks that a transaction changes, with `list_final_specs` before and after it."""
    ids: dict[str, None] = {}
    for old, new in tx.rows():
        if isinstance(new, Stack) and _differs(old, new, "spec", "update", "leaving"):
            ids[new.id] = None
        elif isinstance(new, Service) and _differs(old, new, "spec", "is_removing"):
            ids[new.stack_id or ""] = None
    for stack in filter(None, (tx.get(Stack, stack_id) for stack_id in ids)):
        if not stack.is_removing:
            before = list_final_specs(tx.base, tx.base.get(Stack, stack.id))
            yield stack, before, list_final_specs(tx, stack)


def _differs(old: object, new: object, *fields: str) -> bool:
    return old is None or any(getattr(old, name) != getattr(new, name) for name in fields)


def list_final_specs(view: View, stack: Stack | None) -> Specs:
    """Return the specs of a stack's services as they will be after its update and its teardown."""
    if stack is None:
        return {}
    update = stack.update if stack.update and stack.update.state.is_active else None
    pruned = () if update is None else update.removed
    return {
        row.name: row.spec
        for row in view.all(Service)
        if row.stack_id == stack.id
        if not (row.is_removing or row.name in pruned or row.id in stack.leaving)
        if not (update and row.handover and row.handover.is_pruned)
    } | list_waiting(stack)


def list_waiting(stack: Stack | None) -> Specs:
    """Return the specs that a stack's active update has yet to apply, by service name."""
    if stack is None or stack.update is None or not stack.update.state.is_active:
        return {}
    names = {change.name for change in stack.update.services if change.is_pending}
    return {spec.name: spec for spec in stack.spec.services if spec.name in names} if names else {}


def find_new_problem(stack: Stack, before: Specs, after: Specs) -> GroupProblem | None:
    """Return a problem that a change to a stack's services introduces.

    A paused update can leave a problem behind, which must not block the changes that resolve it.
    """
    order = [item for item in stack.spec.dependencies if {item.service, item.on} <= after.keys()]
    known = set(find_problems(tuple(before.values()), order))
    problems = find_problems(tuple(after.values()), order)
    return next((problem for problem in problems if problem not in known), None)


def find_restore_problem(view: View, stack: Stack, spec: ServiceSpec) -> str:
    """Return why a service's group does not allow one of its earlier specs, or "" if it does."""
    specs = list_final_specs(view, stack)
    problem = find_new_problem(stack, specs, specs | {spec.name: spec})
    return "" if problem is None else problem.message


def list_partners(view: View, service: Service) -> list[Service]:
    """Return the other members of a service's group that are not being removed, owners first."""
    group = group_of(view, service)
    names = () if group is None else group.members
    rows = (view.named(Service, name) for name in names if name != service.name)
    return [row for row in rows if row is not None and not row.is_removing]


def list_unpaired(view: View, service: Service) -> list[Service]:
    """Return the partners of a service that have a different replica count."""
    return [
        row
        for row in list_partners(view, service)
        if row.spec.mode is service.spec.mode and row.spec.replicas != service.spec.replicas
    ]


def scale_partners(tx: Transaction, service: Service) -> None:
    """Give a service's partners its replica count. The caller checks that they allow it."""
    for row in list_unpaired(tx, service):
        scale(tx, row, service.spec.replicas)


def pair_restored_counts(tx: Transaction, name: str) -> None:
    """Give the members of a service's group one count after an automatic rollback.

    Unless one of them is autoscaled, it is the lowest, which needs no quota and adds no writer.
    """
    service = tx.named(Service, name)
    if service is not None and not service.is_removing and list_unpaired(tx, service):
        members = (service, *list_partners(tx, service))
        lead = min(members, key=lambda row: (row.spec.autoscale is None, row.spec.replicas))
        scale_partners(tx, lead)


def find_dependent_obstacle(view: View, service: Service) -> Obstacle | None:
    """Return why a dependent, direct or not, should not run in two instances of a slot at once."""
    group = group_of(view, service)
    for name in () if group is None else group.find_dependents(service.name):
        row = view.named(Service, name)
        if row is None or row.is_stopped or row.spec.update.order is not None:
            continue
        tasks = tuple(view.tasks_of_service(row.id))
        if has_state(row.spec, tasks) or find_overlap_obstacle(row.spec, tasks):
            return Obstacle(f"the dependent {name}, which must not run twice")
    return None


def list_failing_dependents(view: View, tasks: Iterable[Task]) -> tuple[str, ...]:
    """Return the dependents that have tasks next to the healthy `tasks`, but no available one."""
    healthy = (task for task in tasks if task.is_wanted and task.status.may_be_available)
    bound = [dependent for task in healthy for dependent in view.tasks_bound_to(task.id)]
    working = (t for t in bound if t.may_be_available or t.status.state is TaskState.COMPLETE)
    return tuple(sorted({t.service_name for t in bound} - {t.service_name for t in working}))
