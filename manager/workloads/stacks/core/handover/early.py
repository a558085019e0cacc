"""Proves the successors in a split that cannot start yet because of their dependencies.

A dependency may need the predecessor's exit, so the predecessor cannot wait until it is met. Such a
successor is created ahead of its turn instead, with `Service.awaits_dependencies`.
"""

from __future__ import annotations

from collections.abc import Mapping

from skep.domain.base import replace
from skep.domain.rows.handovers import ServiceHandover
from skep.domain.rows.objects import Service
from skep.domain.rows.stacks import Stack
from skep.domain.rows.updates import ServiceChange
from skep.domain.spec.order import DependencyGraph
from skep.domain.spec.service import ServiceSpec, StackSpec
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.services.revisions import needs_new_tasks
from skep.manager.workloads.stacks.core.dependencies import DependencyChecker


def find_due(view: View, stack: Stack, checker: DependencyChecker) -> dict[str, int]:
    """Return the successors that a predecessor's stop waits for, each with the time since when."""
    changes = {change.name: change for change in stack.update.services} if stack.update else {}
    due = {}
    for handover in _list_handovers(view, stack).values():
        successors = [new for new in handover.successors if new.name in checker.specs]
        first = [new.name for new in successors if new.is_stop_first and checker.has_turn(new.name)]
        since_ns = max((changes[name].since_ns for name in first if name in changes), default=0)
        for new in successors if first else ():
            if _can_be_early(view, checker.specs[new.name]):
                due[new.name] = since_ns or stack.updated_at_ns
    return due


def set_awaiting(tx: Transaction, name: str, *, is_awaiting: bool) -> None:
    """Set or clear `Service.awaits_dependencies`, if the service exists."""
    service = tx.named(Service, name)
    if service is not None and service.awaits_dependencies != is_awaiting:
        tx.update(replace(service, awaits_dependencies=is_awaiting))


def start_if_due(
    tx: Transaction, change: ServiceChange, checker: DependencyChecker
) -> ServiceChange:
    """Let a service that was created early start once its dependencies are met."""
    if change.is_waiting or checker.has_turn(change.name) or change.name not in checker.specs:
        return change
    if reason := checker.wait_reason(change, None):
        return replace(change, message=reason)
    set_awaiting(tx, change.name, is_awaiting=False)
    checker.invalidate(change.name)
    return replace(change, since_ns=tx.now_ns, message="")


def is_unprovable(view: View, stack: Stack, spec: ServiceSpec) -> bool:
    """Return whether a waiting successor may get its new spec only after its predecessor's exit."""
    return not _can_be_early(view, spec) and bool(
        spec.mode.is_job or _find_blocking(stack.spec, _list_handovers(view, stack), spec.name)
    )


def reject_unprovable(view: View, stack: Stack | None, spec: StackSpec) -> None:
    """Reject a split whose predecessor would have to stop before a successor is proven.

    Call it once the deploy's handovers are recorded, and before any new spec is written.

    Raises:
        CallError: An existing successor needs new tasks, and depends on a handover.
    """
    handovers = {} if stack is None else _list_handovers(view, stack)
    specs = {item.name: item for item in spec.services}
    for old, handover in handovers.items():
        names = [new.name for new in handover.successors if new.name in specs]
        first = {new.name for new in handover.successors if new.is_stop_first} & specs.keys()
        for name in (name for name in names if first - {name}):
            row, new = view.named(Service, name), specs[name]
            if row is None or row.awaits_dependencies or new.mode.is_job:
                continue
            if needs_new_tasks(row.spec, new) and (on := _find_blocking(spec, handovers, name)):
                raise failed_precondition(
                    f"service {name!r} takes over from {old!r}, but depends on {on!r}, so its new "
                    f"version cannot be checked before {old!r} stops; deploy once without the "
                    f"depends_on of {name!r}, and then add it again"
                )


def _list_handovers(view: View, stack: Stack) -> dict[str, ServiceHandover]:
    rows = (row for row in view.all(Service) if row.stack_id == stack.id and not row.is_removing)
    return {row.name: row.handover for row in rows if row.handover}


def _can_be_early(view: View, spec: ServiceSpec) -> bool:
    """Return whether applying a spec ahead of its turn leaves all running tasks alone."""
    row = view.named(Service, spec.name)
    return not spec.mode.is_job and (row is None or row.awaits_dependencies)


def _find_blocking(spec: StackSpec, handovers: Mapping[str, ServiceHandover], name: str) -> str:
    """Return a direct or indirect dependency that may wait for a handover, or ""."""
    first = (
        new.name for item in handovers.values() for new in item.successors if new.is_stop_first
    )
    dependencies = DependencyGraph(spec.dependencies).find_dependencies(name)
    return min(dependencies & {*first, *handovers}, default="")
