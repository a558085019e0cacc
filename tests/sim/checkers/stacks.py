"""Checks that the services of stacks are released in order, and numbered like their stack."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from skep.domain.rows.objects import Revision, Service
from skep.domain.rows.problems import Phase
from skep.domain.rows.stacks import Stack, StackRevision, stack_revision_id
from skep.domain.rows.updates import UpdateState
from skep.domain.spec.order import Condition, Dependency
from skep.domain.storage import has_writable_storage
from skep.manager.database.store.core.command import Change
from skep.manager.database.store.core.tables import Tables
from skep.manager.orchestration.services.groups import group_of
from skep.manager.workloads.resources.core.status import service_view


@dataclass
class StackChecker:
    """Calls `fail` with violations."""

    fail: Callable[[str], None]

    def applied(self, changes: Sequence[Change], tables: Tables) -> None:
        """Check the services that get new tasks in a command."""
        for change in changes:
            row, old = change.row, change.old
            if isinstance(row, Stack) and isinstance(old, Stack):
                self._check_completion(old, row, tables)
            if isinstance(row, Revision) and old is None:
                self._check_number(row, tables)
            if not isinstance(row, Service) or row.stack_id is None or row.is_removing:
                continue
            before = old.task_revision if isinstance(old, Service) else 0
            stack = tables.get(Stack, row.stack_id)
            if row.task_revision == before or stack is None or stack.update is None:
                continue
            # A waiting service may be rolling back an update from the previous deploy.
            is_rollback = row.update is not None and row.update.state.is_rollback
            is_rollback |= _is_manual_rollback(stack, tables)
            if stack.update.state is UpdateState.UPDATING and not is_rollback:
                owners = _list_owners(row, tables)
                for dependency in stack.spec.dependencies:
                    is_gate = dependency.is_required and dependency.on not in owners
                    if dependency.service == row.name and is_gate:
                        self._check_gate(dependency, tables)
                self._check_overlap(row, stack, tables)

    def _check_overlap(self, service: Service, stack: Stack, tables: Tables) -> None:
        """Check that what no rollback undoes does not start while a dependency is monitored."""
        assert stack.update is not None, stack
        spec = service.spec
        is_final = spec.mode.is_job or spec.task.run.pre_start or has_writable_storage(spec)
        if not (is_final or any(c.keep_on_failure for c in stack.update.services)):
            return
        upstream = [service.name]
        for name in upstream:
            edges = (edge for edge in stack.spec.dependencies if edge.service == name)
            upstream += [edge.on for edge in edges if edge.on not in upstream]
        for name in _list_monitored(stack, tables, service.updated_at_ns):
            if name in upstream[1:] and name not in _list_owners(service, tables):
                self.fail(f"{service.name} cannot be undone, but starts while {name} is monitored")

    def _check_completion(self, old: Stack, new: Stack, tables: Tables) -> None:
        before, after = (stack.update and stack.update.state for stack in (old, new))
        if before is UpdateState.UPDATING and after is UpdateState.COMPLETED:
            for name in _list_monitored(new, tables, new.updated_at_ns):
                self.fail(f"the update of {new.name} completes while {name} is monitored")

    def _check_number(self, row: Revision, tables: Tables) -> None:
        """Check that a new revision of a service does not reuse the number of an earlier deploy."""
        service = tables.get(Service, row.service_id)
        if service is None or service.stack_id is None:
            return
        deploy = tables.get(StackRevision, stack_revision_id(service.stack_id, row.number))
        stack = tables.get(Stack, service.stack_id)
        changes = stack.update.services if stack and stack.update else ()
        if any((change.name, change.revision) == (service.name, row.number) for change in changes):
            return  # The change has waited while later deploys changed other services.
        # One command may contain a change and the next deploy.
        later = (new for new in tables.all(StackRevision) if new.stack_id == service.stack_id)
        if deploy and any(
            new.number > row.number and new.created_at_ns < row.created_at_ns for new in later
        ):
            self.fail(f"{service.name} reuses number {row.number} of an earlier stack revision")

    def _check_gate(self, gate: Dependency, tables: Tables) -> None:
        on = tables.named(Service, gate.on)
        if on is None:
            self.fail(f"{gate.service} is released without {gate.on}")
            return
        view = service_view(tables, on, alone=True)
        if gate.condition is Condition.COMPLETED and view.phase is not Phase.COMPLETED:
            self.fail(f"{gate.service} is released before {gate.on} is complete")
        if gate.condition is Condition.HEALTHY and not view.running:
            self.fail(f"{gate.service} is released before {gate.on} is healthy")


def _is_manual_rollback(stack: Stack, tables: Tables) -> bool:
    """Return whether a user is rolling a running stack back, which waits for no dependency."""
    row = tables.get(StackRevision, stack_revision_id(stack.id, stack.revision))
    is_manual = row is not None and bool(row.restores) and not row.is_automatic
    return is_manual and row is not None and row.predecessor != stack.down_revision


def _list_owners(service: Service, tables: Tables) -> tuple[str, ...]:
    """Return the services that change along with a service. The fake engine checks their order."""
    group = group_of(tables, service)
    return () if group is None else group.find_owners(service.name)


def _list_monitored(stack: Stack, tables: Tables, now_ns: int) -> list[str]:
    """Return the services of a stack's update that have a new task in its monitor period."""
    assert stack.update is not None, stack
    names = {change.name for change in stack.update.services}
    rows = (tables.named(Service, spec.name) for spec in stack.spec.services if spec.name in names)
    return [
        row.name
        for row in rows
        if row and row.update and row.update.state is UpdateState.UPDATING and not row.canary
        if any(
            task.is_wanted
            and task.revision == row.task_revision
            and 0 < now_ns - (task.healthy_at_ns or now_ns) < row.update.policy.monitor_ns
            for task in tables.tasks_of_service(row.id)
        )
    ]
