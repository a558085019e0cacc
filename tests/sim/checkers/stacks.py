"""Checks that the services of stacks are released in order."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from skep.domain.rows.objects import Service
from skep.domain.rows.problems import Phase
from skep.domain.rows.stacks import Stack
from skep.domain.rows.updates import UpdateState
from skep.domain.spec.order import Condition, Dependency
from skep.manager.database.store.core.command import Change
from skep.manager.database.store.core.tables import Tables
from skep.manager.workloads.resources.core.status import service_view


@dataclass
class StackChecker:
    """Calls `fail` with violations."""

    fail: Callable[[str], None]

    def applied(self, changes: Sequence[Change], tables: Tables) -> None:
        """Check the services that get new tasks in a command."""
        for change in changes:
            row, old = change.row, change.old
            if not isinstance(row, Service) or row.stack_id is None or row.is_removing:
                continue
            before = old.task_revision if isinstance(old, Service) else 0
            stack = tables.get(Stack, row.stack_id)
            if row.task_revision == before or stack is None or stack.update is None:
                continue
            # A waiting service may be rolling back an update from the previous deploy.
            is_rollback = row.update is not None and row.update.state.is_rollback
            if stack.update.state is UpdateState.UPDATING and not is_rollback:
                for dependency in stack.spec.dependencies:
                    if dependency.service == row.name and dependency.is_required:
                        self._check_gate(dependency, tables)

    def _check_gate(self, gate: Dependency, tables: Tables) -> None:
        on = tables.named(Service, gate.on)
        if on is None:
            self.fail(f"{gate.service} is released without {gate.on}")
            return
        view = service_view(tables, on)
        if gate.condition is Condition.COMPLETED and view.phase is not Phase.COMPLETED:
            self.fail(f"{gate.service} is released before {gate.on} is complete")
        if gate.condition is Condition.HEALTHY and not view.running:
            self.fail(f"{gate.service} is released before {gate.on} is healthy")
