"""Checks and records automatic stack rollbacks, which change services without a request.

When the history reports a deploy as rolled back, the checker derives what that deploy had changed
from the specs that it has seen. `ReleaseChecker` checks that later changes stay.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

from skep.domain.base import replace
from skep.domain.releases import step_parent
from skep.domain.revisions import by_name, is_same_definition
from skep.domain.rows.objects import Revision, Service
from skep.domain.rows.stacks import Stack, StackRevision, stack_revision_id
from skep.domain.rows.updates import RevisionOutcome, UpdateState
from skep.domain.spec.service import ServiceSpec
from skep.domain.storage import has_writable_storage
from skep.manager.database.store.core.command import Change
from skep.manager.database.store.core.tables import Tables

_AUTOMATIC = "automatic rollback to "
_UNDONE = (RevisionOutcome.ROLLED_BACK, RevisionOutcome.PARTIALLY_ROLLED_BACK)


@dataclass
class StackRollback:
    """A committed automatic rollback of a stack."""

    stack: str
    """The name of the stack."""
    revision: int
    """The stack revision that the rollback created."""
    specs: Mapping[str, ServiceSpec]
    """The services of that revision, by name."""
    restored: Mapping[str, Revision]
    """The service revisions that the rollback created, by service name."""
    missing: frozenset[str]
    """The services in `specs` that had already been removed, and may be recreated."""


class StackRollbackChecker:
    """Calls `fail` with violations, and records rollbacks for the simulated operator."""

    def __init__(self, fail: Callable[[str], None]) -> None:
        self.rollbacks: list[StackRollback] = []
        # Services that a rollback has recreated, each with the stack revision of that rollback.
        self.recreated: list[tuple[int, ServiceSpec]] = []
        self._fail = fail
        self._tables: Tables | None = None
        self._specs: dict[str, dict[int, ServiceSpec]] = {}
        """By service ID and revision."""
        self._rolled_out: set[tuple[str, int]] = set()
        """The service revisions that have been current without an unfinished update."""
        self._bases: dict[tuple[str, int], Stack] = {}
        """The stack before each revision that has interrupted no other."""
        self._first_revisions: dict[str, int] = {}
        """The revision with which each existing service was created, by name."""
        self._removed_counts: dict[str, int] = {}
        """The replica count that each removed service had last, by name."""
        self._existing: dict[tuple[str, int], set[str]] = {}
        """The services that existed with each base. A stack still lists those that users remove."""

    def applied(self, changes: Sequence[Change], tables: Tables) -> None:
        """Inspect a committed command."""
        self._tables = tables
        created = [change.row for change in changes if change.old is None]
        for change in changes:
            self._observe(change)
        abandoned = [
            change.row
            for change in changes
            if isinstance(change.row, StackRevision) and isinstance(change.old, StackRevision)
            if change.row.outcome in _UNDONE and change.old.outcome is None
        ]
        for row in created:
            if isinstance(row, StackRevision) and row.note.startswith(_AUTOMATIC):
                self._check_causes(abandoned, created)
                failed = tables.get(StackRevision, stack_revision_id(row.stack_id, row.undoes[0]))
                # A job's retry has the number of a revision that stays.
                if failed is not None and failed.outcome in _UNDONE:
                    self._check_services(failed, row)
                    self._check_specs(failed, row, tables)
                self._record(row, [new for new in created if isinstance(new, Revision)], tables)
        for row in created:
            if isinstance(row, Service) and (stack := tables.get(Stack, row.stack_id or "")):
                latest = next(reversed(self.list_rollbacks(stack.name)), None)
                if latest is not None and row.name in latest.missing:
                    # The stack's spec does not have the count that a user has set since.
                    spec = latest.specs[row.name]
                    count = self._removed_counts.get(row.name, spec.replicas)
                    if row.spec.replicas == count:
                        spec = replace(spec, replicas=count)
                    self.recreated.append((latest.revision, spec))

    def list_rollbacks(self, stack_name: str) -> list[StackRollback]:
        """Return a stack's automatic rollbacks, oldest first."""
        return [rollback for rollback in self.rollbacks if rollback.stack == stack_name]

    def list_unpruned(self, stack_name: str) -> list[str]:
        """Return the services that a paused deploy keeps, because it prunes only on success."""
        tables = self._tables
        stack = None if tables is None else tables.named(Stack, stack_name)
        update = None if stack is None else stack.update
        if tables is None or update is None or update.state is not UpdateState.PAUSED:
            return []
        return [name for name in update.removed if _is_live(tables, name)]

    def _observe(self, change: Change) -> None:
        match change.old, change.row:
            case _, Revision() as row:
                self._specs.setdefault(row.service_id, {})[row.number] = row.spec
            case _, Service() as service:
                if service.is_removing:
                    self._first_revisions.pop(service.name, None)
                    self._removed_counts[service.name] = service.spec.replicas
                else:
                    self._first_revisions.setdefault(service.name, service.revision)
                if service.update is None or not service.update.state.is_on_trial:
                    self._rolled_out.add((service.id, service.revision))
            case Stack() as old, Stack() as new if old.revision != new.revision:
                if old.complete_revision == old.revision:
                    self._bases[new.id, new.revision] = old
                    self._existing[new.id, new.revision] = {
                        name
                        for name, first in self._first_revisions.items()
                        if first < new.revision
                    }

    def _check_causes(self, abandoned: Sequence[StackRevision], created: Sequence[object]) -> None:
        """Check that each revision that is now shown as rolled back has its rollback."""
        rollbacks = (row for row in created if isinstance(row, StackRevision))
        undone = {(row.stack_id, number) for row in rollbacks for number in row.undoes}
        for row in abandoned:
            if (row.stack_id, row.number) not in undone:
                self._fail(f"revision {row.number} is rolled back, but no rollback undoes it")

    def _check_services(self, failed: StackRevision, rollback: StackRevision) -> None:
        """Check that the stack loses the services that a deploy added, and regains the others."""
        base = self._bases.get((failed.stack_id, failed.number))
        if base is None or rollback.predecessor != failed.number:
            return
        old, new = (
            {s.name for s in row.spec.services if not s.mode.is_job} for row in (base, rollback)
        )
        # An adopted orphan was running before the deploy, and a later update commits a service.
        existing = {
            specs[min(specs)].name
            for specs in self._specs.values()
            if specs.keys() - {failed.number, rollback.number}
        }
        retained = () if rollback.partial is None else rollback.partial.services
        lost = (old - new) & self._existing[failed.stack_id, failed.number]
        if lost or new - {*old, *existing, *retained}:
            self._fail(f"stack rollback has {sorted(new)}, not {sorted(old)}")

    def _check_specs(self, failed: StackRevision, rollback: StackRevision, tables: Tables) -> None:
        """Check the services that a deploy has updated, unless they have changed again since."""
        for service in tables.all(Service):
            if service.stack_id != failed.stack_id or service.is_removing:
                continue
            specs = self._specs.get(service.id, {})
            numbers = sorted(number for number in specs if number < rollback.number)
            if len(numbers) < 2 or numbers[-1] != failed.number:
                continue
            if _is_redeclared(tables, service.name, failed, rollback):
                continue
            if rollback.partial is not None and service.name in rollback.partial.services:
                tasks = tuple(tables.tasks_of_service(service.id))
                if not any(has_writable_storage(spec, tasks) for spec in specs.values()):
                    self._fail(f"stack rollback leaves out {service.name}, which has no storage")
                continue
            if (
                rollback.partial is not None
                and step_parent(service.name) in rollback.partial.services
            ):
                continue
            is_alone = (failed.stack_id, failed.number) in self._bases
            is_alone &= (service.id, numbers[-2]) in self._rolled_out
            # The interrupted deploys may have pruned the service and created it again.
            earlier = {
                number: spec
                for history in self._specs.values()
                for number, spec in history.items()
                if spec.name == service.name and number < failed.number
            }
            targets = numbers[-2:-1] if is_alone else sorted(earlier)
            restored = specs.get(rollback.number, specs[failed.number])
            if not any(is_same_definition(earlier[number], restored) for number in targets):
                self._fail(f"stack rollback did not restore {service.name} to one of {targets}")

    def _record(self, row: StackRevision, revisions: Sequence[Revision], tables: Tables) -> None:
        specs = {spec.name: spec for spec in row.spec.services}
        restored = {
            revision.spec.name: revision
            for revision in revisions
            if revision.spec.name in specs and revision.note.startswith(_AUTOMATIC)
        }
        missing = frozenset(name for name in specs if not _is_live(tables, name))
        self.rollbacks.append(StackRollback(row.spec.name, row.number, specs, restored, missing))


def _is_redeclared(
    tables: Tables, name: str, failed: StackRevision, rollback: StackRevision
) -> bool:
    """Return whether a later deploy has changed or dropped a service, even if that still waits."""
    declared = by_name(failed.spec.services).get(name)
    return any(
        by_name(row.spec.services).get(name) != declared
        for row in tables.all(StackRevision)
        if row.stack_id == failed.stack_id and failed.number < row.number < rollback.number
    )


def _is_live(tables: Tables, name: str) -> bool:
    service = tables.named(Service, name)
    return service is not None and not service.is_removing
