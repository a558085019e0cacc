"""Checks and records automatic stack rollbacks, which change services without a request."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

from skep.domain.base import replace
from skep.domain.rows.objects import Revision, Service, revision_id
from skep.domain.rows.stacks import Stack, StackRevision, stack_revision_id
from skep.domain.spec.service import ServiceSpec
from skep.manager.database.store.core.command import Change
from skep.manager.database.store.core.tables import Tables

_AUTOMATIC = "automatic rollback to "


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

    def applied(self, changes: Sequence[Change], tables: Tables) -> None:
        """Inspect a committed command."""
        self._tables = tables
        created = [change.row for change in changes if change.old is None]
        for row in created:
            if isinstance(row, StackRevision) and row.note.startswith(_AUTOMATIC):
                self._check_services(row, tables)
                self._check_specs(row, changes, tables)
                self._record(row, [new for new in created if isinstance(new, Revision)], tables)
        for row in created:
            if isinstance(row, Service) and (stack := tables.get(Stack, row.stack_id or "")):
                latest = next(reversed(self.list_rollbacks(stack.name)), None)
                if latest is not None and row.name in latest.missing:
                    self.recreated.append((latest.revision, latest.specs[row.name]))

    def list_rollbacks(self, stack_name: str) -> list[StackRollback]:
        """Return a stack's automatic rollbacks, oldest first."""
        return [rollback for rollback in self.rollbacks if rollback.stack == stack_name]

    def list_unpruned(self, stack_name: str) -> list[str]:
        """Return the services that remain because the stack's update or rollback is paused."""
        tables = self._tables
        stack = None if tables is None else tables.named(Stack, stack_name)
        if tables is None or stack is None or not (stack.update and stack.update.state.is_paused):
            return []
        listed = {spec.name for spec in stack.spec.services}
        own = (row for row in tables.all(Service) if row.stack_id == stack.id)
        return [row.name for row in own if row.name not in listed and not row.is_removing]

    def _record(self, row: StackRevision, revisions: Sequence[Revision], tables: Tables) -> None:
        specs = {spec.name: spec for spec in row.spec.services}
        restored = {
            revision.spec.name: revision
            for revision in revisions
            if revision.spec.name in specs and revision.note.startswith(_AUTOMATIC)
        }
        missing = frozenset(name for name in specs if not _is_live(tables, name))
        self.rollbacks.append(StackRollback(row.spec.name, row.number, specs, restored, missing))

    def _check_services(self, row: StackRevision, tables: Tables) -> None:
        """Check that the stack has its base revision's services, unless the rollback is partial."""
        number = row.restores
        base = tables.get(StackRevision, stack_revision_id(row.stack_id, number))
        if base is None:
            return  # The new revision has evicted it from the history.
        names = {spec.name for spec in row.spec.services if not spec.mode.is_job}
        expected = {spec.name for spec in base.spec.services if not spec.mode.is_job}
        if row.partial is not None:
            # A retained service may have superseded a service of the base revision.
            expected = names & (expected | set(row.partial.services))
        # `ReleaseChecker` verifies the later changes that a rollback keeps.
        if (names ^ expected) - _list_kept(row, tables):
            self._fail(f"stack rollback to {number} has {sorted(names)}, not {sorted(expected)}")

    def _check_specs(self, row: StackRevision, changes: Sequence[Change], tables: Tables) -> None:
        """Check that every updated service that is not retained gets its previous spec back."""
        stacks = (change.old for change in changes if isinstance(change.old, Stack))
        old = next((stack for stack in stacks if stack.id == row.stack_id), None)
        if old is None or old.update is None or old.revision != row.predecessor:
            return  # The same command also contains the deploy.
        retained = () if row.partial is None else row.partial.services
        for update in old.update.services:
            service = tables.named(Service, update.name)
            if service is None or service.is_removing or update.name in retained:
                continue
            is_undone = update.revision in row.undoes or not _list_other_deploys(row, tables)
            if not is_undone or update.name in _list_kept(row, tables):
                continue
            if not update.revision:
                continue  # The deploy only scaled it, so `before` may predate a retained release.
            if _is_outdated_target(service, update.before or 0, row, tables):
                continue
            if _undoes_rollback(row, tables):
                continue  # This brings back the deploys that the earlier rollback had undone.
            target = tables.get(Revision, revision_id(service.id, update.before or 0))
            if target is None or service.spec.mode.is_job:
                continue
            undone = (tables.get(Revision, revision_id(service.id, n)) for n in row.undoes)
            if any(r and r.number < target.number and r.spec == target.spec for r in undone):
                continue  # The target only restored the spec of a deploy that is undone too.
            # The same command may contain a later write to the service.
            rows = (version for change in changes for version in (change.old, change.row))
            specs = [version.spec for version in rows if isinstance(version, Service | Revision)]
            # Scaling during the update is kept.
            replicas = target.spec.replicas
            if all(replace(s, replicas=replicas) != target.spec for s in (service.spec, *specs)):
                self._fail(f"stack rollback did not restore {update.name} to {update.before}")


def _is_outdated_target(service: Service, before: int, row: StackRevision, tables: Tables) -> bool:
    """Return whether a rollback has undone revision `before` of a service, or a part of it."""
    history = [other for other in tables.all(StackRevision) if other.stack_id == row.stack_id]
    between = (other for other in history if other.undoes and before < other.number < row.number)
    return any(before in other.undoes for other in history) or any(
        tables.get(Revision, revision_id(service.id, other.number)) for other in between
    )


def _undoes_rollback(row: StackRevision, tables: Tables) -> bool:
    undone = (tables.get(StackRevision, stack_revision_id(row.stack_id, n)) for n in row.undoes)
    return any(other is not None and row.restores in other.undoes for other in undone)


def _list_other_deploys(row: StackRevision, tables: Tables) -> list[StackRevision]:
    """Return the revisions since the last complete one, unless there is only one."""
    stack = tables.get(Stack, row.stack_id)
    assert stack is not None, row
    first = min(row.restores, stack.complete_revision)
    rows = (other for other in tables.all(StackRevision) if other.stack_id == row.stack_id)
    between = [other for other in rows if first < other.number < row.number]
    return between if len(between) > 1 else []


def _list_kept(row: StackRevision, tables: Tables) -> set[str]:
    """Return the services that keep changes, provided that something else can have made any."""
    stack = tables.get(Stack, row.stack_id)
    kept = set(() if stack is None or stack.update is None else stack.update.kept)
    if _list_other_deploys(row, tables):
        return kept
    own = (r for r in tables.all(Revision) if r.predecessor and r.number != row.number)
    updated = {
        r.spec.name
        for r in own
        if tables.get(StackRevision, stack_revision_id(row.stack_id, r.number)) is None
    }
    # A rollback does not recreate a service that was deleted before it had released its version.
    return kept & updated.union(() if stack is None else stack.unreleased)


def _is_live(tables: Tables, name: str) -> bool:
    service = tables.named(Service, name)
    return service is not None and not service.is_removing
