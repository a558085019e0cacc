"""Checks that each service is in one release, starts in order, and is numbered like its stack."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass

import msgspec

from skep.domain.rows.objects import IdempotencyRecord, Revision, Service, Task
from skep.domain.rows.problems import Phase
from skep.domain.rows.releases import Release, ReleaseKind
from skep.domain.rows.stacks import Stack, StackRevision, stack_revision_id
from skep.domain.rows.updates import StackUpdate, UpdateState
from skep.domain.spec.order import Condition, Dependency
from skep.domain.storage import has_writable_storage
from skep.manager.database.store.core.command import Change
from skep.manager.database.store.core.tables import Tables
from skep.manager.orchestration.services.group_rules import group_of
from skep.manager.workloads.resources.core.status import service_view
from tests.sim.checkers.updates import is_serving

# A user who changes one service does not wait for its dependencies.
_DIRECT = ("/UpdateService", "/RollbackService")


@dataclass
class StackChecker:
    """Calls `fail` with violations."""

    fail: Callable[[str], None]

    def applied(self, changes: Sequence[Change], tables: Tables) -> None:
        """Check the releases in a command, and the services that they give new tasks."""
        started = {
            row.name: row
            for change in changes
            if isinstance(row := change.row, Service) and not row.is_removing
            if not isinstance(change.old, Service) or change.old.task_revision != row.task_revision
        }
        for change in changes:
            if isinstance(row := change.row, IdempotencyRecord) and row.method.endswith(_DIRECT):
                started.pop(msgspec.msgpack.decode(row.response, type=Service).name, None)
        for index, change in enumerate(changes):
            row, old = change.row, change.old
            if isinstance(row, Revision) and old is None:
                self._check_number(row, changes, tables)
            if not isinstance(row, Release) or not (stack := tables.get(Stack, row.stack_id)):
                continue
            self._check_membership(stack, tables)
            # A new release can get the ID of one that its request deletes.
            before = old.status if isinstance(old, Release) and old.number == row.number else None
            if before and before.state.is_active and row.status.state is UpdateState.COMPLETED:
                for name in (
                    () if stack.is_down else _list_monitored(row, tables, row.updated_at_ns)
                ):
                    self.fail(f"the update of {stack.name} completes while {name} is monitored")
            # A request that changes a finished service first commits it in a row of its own.
            if (before or row.is_open) and _is_ordered(row, stack, tables):
                stack = _find_replaced(row, changes[index:]) or stack
                for name in sorted(
                    started.keys() & _list_applied(row.status) - _list_applied(before)
                ):
                    if started[name].revision < row.number:
                        continue  # The release that this one takes over has started it.
                    self._check_gates(started[name], stack, changes, tables)
                    self._check_overlap(started[name], row, stack, tables)

    def _check_membership(self, stack: Stack, tables: Tables) -> None:
        releases = (row for row in tables.releases_of(stack.id) if row.is_open)
        for name, count in Counter(c.name for row in releases for c in row.changes).items():
            if count > 1:
                self.fail(f"{name} belongs to {count} open releases")

    def _check_gates(
        self, service: Service, stack: Stack, changes: Sequence[Change], tables: Tables
    ) -> None:
        owners = _list_owners(service, tables)
        for edge in stack.spec.dependencies:
            if edge.service == service.name and edge.is_required and edge.on not in owners:
                self._check_gate(edge, changes, tables)

    def _check_overlap(
        self, service: Service, release: Release, stack: Stack, tables: Tables
    ) -> None:
        """Check that what no rollback undoes does not start while a dependency is monitored."""
        spec = service.spec
        is_final = spec.mode.is_job or spec.task.run.pre_start or has_writable_storage(spec)
        if not (is_final or release.status.keep_on_failure):
            return
        upstream = [service.name]
        for name in upstream:
            edges = (edge for edge in stack.spec.dependencies if edge.service == name)
            upstream += [edge.on for edge in edges if edge.on not in upstream]
        for name in _list_monitored(release, tables, service.updated_at_ns):
            if name in upstream[1:] and name not in _list_owners(service, tables):
                self.fail(f"{service.name} cannot be undone, but starts while {name} is monitored")

    def _check_number(self, row: Revision, changes: Sequence[Change], tables: Tables) -> None:
        """Check that a new revision of a service does not reuse the number of an earlier deploy."""
        service = tables.get(Service, row.service_id)
        if service is None or service.stack_id is None:
            return
        deploy = tables.get(StackRevision, stack_revision_id(service.stack_id, row.number))
        releases = (change.old for change in changes if isinstance(change.old, Release))
        waiting = (item for old in releases for item in old.status.services if item.is_waiting)
        if any((item.name, item.revision) == (service.name, row.number) for item in waiting):
            return  # The change has waited while later deploys changed other services.
        # One command may contain a change and the next deploy.
        later = (new for new in tables.all(StackRevision) if new.stack_id == service.stack_id)
        if deploy and any(
            new.number > row.number and new.created_at_ns < row.created_at_ns for new in later
        ):
            self.fail(f"{service.name} reuses number {row.number} of an earlier stack revision")

    def _check_gate(self, gate: Dependency, changes: Sequence[Change], tables: Tables) -> None:
        on = tables.named(Service, gate.on)
        if on is None:
            self.fail(f"{gate.service} is released without {gate.on}")
            return
        view = service_view(tables, on, alone=True)
        # A later write in the same command may have rerun the job, or ended the task.
        olds = [change.old for change in changes]
        rows = (on, *(old for old in olds if isinstance(old, Service) and old.id == on.id))
        was_up = any(isinstance(t, Task) and t.service_id == on.id and is_serving(t) for t in olds)
        if gate.condition is Condition.COMPLETED and not any(_has_run(r, tables) for r in rows):
            self.fail(f"{gate.service} is released before {gate.on} is complete")
        if gate.condition is Condition.HEALTHY and not (view.running or was_up):
            self.fail(f"{gate.service} is released before {gate.on} is healthy")


def _find_replaced(release: Release, later: Sequence[Change]) -> Stack | None:
    """Return a release's stack from before a `later` write of the command gave it another spec."""
    for change in later:
        match change.old, change.row:
            case Stack() as old, Stack() as new if new.id == release.stack_id:
                if new.revision > max(old.revision, release.number):
                    return old
    return None


def _has_run(job: Service, tables: Tables) -> bool:
    """Return whether a job has completed, or a rollback has restored it without a run."""
    is_restored = job.job is not None and bool(job.job.runs) and job.latest_run is None
    view = service_view(tables, job, alone=True)
    return view.phase is Phase.COMPLETED or (is_restored and view.is_converged)


def _is_ordered(release: Release, stack: Stack, tables: Tables) -> bool:
    """Return whether a release waits for dependencies. A rollback does only after `skep down`."""
    if release.kind is not ReleaseKind.ROLLBACK:
        return True
    row = tables.get(StackRevision, stack_revision_id(stack.id, release.number))
    return row is not None and row.predecessor == stack.down_revision


def _list_applied(status: StackUpdate | None) -> set[str]:
    return {change.name for change in (status.services if status else ()) if not change.is_waiting}


def _list_owners(service: Service, tables: Tables) -> tuple[str, ...]:
    """Return the services that change along with a service. The fake engine checks their order."""
    group = group_of(tables, service)
    return () if group is None else group.find_owners(service.name)


def _list_monitored(release: Release, tables: Tables, now_ns: int) -> list[str]:
    """Return the services of a release that have a new task in its monitor period."""
    rows = (tables.named(Service, name) for name in sorted(_list_applied(release.status)))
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
