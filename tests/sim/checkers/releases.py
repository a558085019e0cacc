"""Checks what rollbacks may release, and what they may undo.

Every edit of the operator leaves a unique mark in a spec: a release name or a label. The checker
relies only on these marks, on the rollouts, and on what the operator reports having asked for. It
does not use Skep's records of released versions or deploys.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence

from skep.domain.messages.endpoints import is_serving
from skep.domain.rows.objects import Revision, Service, Task, revision_id
from skep.domain.rows.stacks import Stack, StackRevision
from skep.domain.rows.states import TaskState
from skep.domain.rows.updates import UpdateState
from skep.domain.spec.service import ServiceSpec, StackSpec
from skep.manager.database.store.core.command import Change
from skep.manager.database.store.core.tables import Tables
from tests.sim.cluster.operator_services import VARIABLE, Bad

Mark = tuple[str, str]
"""A service's name, and a release, a label or `PRUNED`."""
PRUNED = "pruned"


def version_of(spec: ServiceSpec) -> Mark:
    """Return the mark of a spec's release."""
    return spec.name, dict(spec.task.run.env).get(VARIABLE, "")


def list_marks(specs: Iterable[ServiceSpec]) -> set[Mark]:
    """Return the marks of the releases and labels in some specs."""
    return {m for s in specs for m in (version_of(s), *((s.name, key) for key, _ in s.labels))}


def _has_service(stack: StackSpec, names: set[str]) -> bool:
    return any(spec.name in names for spec in stack.services)


_UNEXPECTED_ENDS = (TaskState.FAILED, TaskState.REJECTED, TaskState.COMPLETE)


class ReleaseChecker:
    """Calls `fail` with violations. It ignores services without a mark in `steps`."""

    def __init__(self, fail: Callable[[str], None]) -> None:
        self.steps: dict[Mark, int] = {}
        """The step of the operator that last introduced each mark."""
        self.requested: set[Mark] = set()
        """The versions that the operator has deployed since they were last withdrawn."""
        self.in_flight: set[Mark] = set()
        """The versions in the current request, which may arrive after they have been withdrawn."""
        self.released: set[Mark] = set()
        """The promoted canaries, and other versions that were named in a rollback or rolled out."""
        self.last_steps: dict[str, int] = {}
        """The step that last changed each service."""
        self.joined_step = 0
        """The last step that was announced to join an earlier release, or that is in flight."""
        self.aborting = ""
        """The service whose canary the operator may be aborting."""
        self.whole_specs: set[frozenset[Mark]] = set()
        """The marks of each spec that a service has had, or that a rollback has named."""
        self.targets: dict[int, int] = {}
        """The revisions that the operator has named in a rollback, with the last such step."""
        self._origins: dict[int, int] = {}
        """The last step with an edit when each revision number was first used."""
        self._changed: dict[int, set[str]] = {}
        """The services that each revision number has changed, or was meant to."""
        self._listed: set[Mark] = set()
        self._withdrawn: set[Mark] = set()
        self._failed: set[Mark] = set()
        """The versions with a task that has failed, which injected faults also cause."""
        self._fail = fail

    def applied(self, changes: Sequence[Change], tables: Tables) -> None:
        """Inspect a committed command."""
        if not self.steps:
            return
        created = [change.row for change in changes if change.old is None]
        names = {name for name, _ in self.steps}
        for task in (change.row for change in changes if isinstance(change.row, Task)):
            revision = tables.get(Revision, revision_id(task.service_id, task.revision))
            has_failed = task.status.state in _UNEXPECTED_ENDS
            if revision and (has_failed or task.status.is_healthy is False):
                self._failed.add(version_of(revision.spec))
        notes = [
            row.note
            for row in created
            if isinstance(row, StackRevision) and _has_service(row.spec, names)
        ] or [row.note for row in created if isinstance(row, Revision) and row.spec.name in names]
        if notes and all(note.startswith("automatic rollback") for note in notes):
            self._check_undo(changes, tables, names, self._withdrawn | self._failed)
        self._observe_revisions(created, names)
        for new in (row for row in created if isinstance(row, StackRevision)):
            if _has_service(new.spec, names) and new.note.startswith("rollback"):
                self._check_manual_undo(new, changes)
        rollbacks = {
            row.number
            for row in created
            if (isinstance(row, StackRevision) and _has_service(row.spec, names))
            or (isinstance(row, Revision) and row.spec.name in names)
            if "rollback" in row.note
        }
        for change in changes:
            if isinstance(service := change.row, Service) and service.name in names:
                self._check_spec(change.old, service)
                marks = frozenset(list_marks([service.spec]))
                if service.revision in rollbacks and marks not in self.whole_specs:
                    self._fail(f"a rollback composes a spec that never ran: {sorted(marks)}")
                self.whole_specs.add(marks)
        for id_ in {change.row.service_id for change in changes if isinstance(change.row, Task)}:
            if (row := tables.get(Service, id_)) is not None and not row.is_removing:
                self._check_share(row, tables)

    def _observe_revisions(self, created: Iterable[object], owned: set[str]) -> None:
        for row in (row for row in created if isinstance(row, Revision | StackRevision)):
            if isinstance(row, Revision) and row.spec.name in owned:
                names = {row.spec.name}
            elif isinstance(row, StackRevision) and _has_service(row.spec, owned):
                previous, self._listed = self._listed, list_marks(row.spec.services)
                names = {name for name, _ in previous ^ self._listed}
            else:
                continue
            self._origins.setdefault(row.number, max(self.steps.values()))
            self._changed.setdefault(row.number, set()).update(names)

    def _check_manual_undo(self, rollback: StackRevision, changes: Sequence[Change]) -> None:
        """Check that a rollback without a target keeps the steps after those that it announces."""
        if rollback.restores in self.targets:
            return
        own = {name for number in rollback.undoes for name in self._changed.get(number, ())}
        origins = (self._origins.get(number, 0) for number in rollback.undoes)
        limit = max((self.joined_step, *self.targets.values(), *origins))
        for change in changes:
            match change.old, change.row:
                case Service() as old, Service() as new if new.revision == rollback.number:
                    if new.stack_id == rollback.stack_id and new.name not in own:
                        self._check_kept(self._list_lost([old.spec], [new.spec]), limit)

    def _check_spec(self, old: object, service: Service) -> None:
        """Check that only a user brings back a version that was never released."""
        version = version_of(service.spec)
        # Slots that have no node are updated later. `UpdateChecker` checks the completion.
        is_complete = service.update and service.update.state is UpdateState.COMPLETED
        previous = version_of(old.spec) if isinstance(old, Service) else None
        if version == previous and is_complete and not service.spec.canary.is_enabled:
            self.released.add(version)
        if version == previous or version not in self.steps:
            return
        if version not in self.released and version not in self.requested:
            self._fail(f"{version} was never released, but is restored")
        self._withdrawn.discard(version)
        if previous is None:
            self.released.add(version)  # A new service has no other version.
        else:
            self._withdrawn.add(previous)
            self.requested -= {previous} - self.in_flight

    def _check_share(self, service: Service, tables: Tables) -> None:
        """Check that an unpromoted version serves only alongside a released one."""
        slots: dict[int, list[tuple[Mark, bool]]] = {}
        for task in (task for task in tables.tasks_of_service(service.id) if task.is_wanted):
            if row := tables.get(Revision, revision_id(service.id, task.revision)):
                slots.setdefault(task.slot, []).append((version_of(row.spec), is_serving(task)))
        version = version_of(service.spec)
        if not service.spec.canary.is_enabled:
            if sum((version, True) in tasks for tasks in slots.values()) >= service.spec.replicas:
                self.released.add(version)
            return
        for tasks in slots.values():
            serving = [mark for mark, is_up in tasks if is_up and mark in self.steps]
            if serving and not any(mark in self.released for mark, _ in tasks):
                self._fail(f"{serving[0]} was never released, but has more than its share")

    def _check_undo(
        self, changes: Sequence[Change], tables: Tables, owned: set[str], excused: set[Mark]
    ) -> None:
        """Check that an automatic rollback keeps the steps that did not join the failed release."""
        olds = {change.row.id: change.old for change in reversed(changes)}
        stack = next(row for row in tables.all(Stack) if _has_service(row.spec, owned))
        old_stack = olds.get(stack.id, stack)
        assert isinstance(old_stack, Stack), old_stack
        services = [row for row in tables.all(Service) if row.name in owned]
        before = [olds.get(row.id, row) for row in services]
        was_running = [r.spec for r in before if isinstance(r, Service) and not r.is_removing]
        running = [row.spec for row in services if not row.is_removing]
        versions = map(version_of, (*was_running, *old_stack.spec.services))
        doomed = (v for v in versions if v in excused or v[1].startswith(Bad.CRASH.value))
        failed = (self.aborting, *(name for name, _ in doomed))
        limit = max(self.joined_step, *(self.last_steps.get(name, 0) for name in failed))
        lost = self._list_lost(was_running, running)
        lost |= self._list_lost(old_stack.spec.services, stack.spec.services)
        names = {spec.name for spec in old_stack.spec.services}
        lost |= {(spec.name, PRUNED) for spec in stack.spec.services if spec.name not in names}
        self._check_kept(lost, limit)

    def _check_kept(self, lost: set[Mark], limit: int) -> None:
        for mark in sorted(lost):
            if self.steps.get(mark, 0) > limit:
                self._fail(f"undoing step {limit} has undone {mark} of a later step")

    def _list_lost(self, old: Iterable[ServiceSpec], new: Sequence[ServiceSpec]) -> set[Mark]:
        """Return the marks that are gone, other than versions that a later one has replaced."""
        versions: Mapping[str, Mark] = {spec.name: version_of(spec) for spec in new}
        old = tuple(old)
        replaced = {
            mark
            for mark in map(version_of, old)
            if self.steps.get(versions.get(mark[0], mark), 0) > self.steps.get(mark, 0)
        }
        return list_marks(old) - list_marks(new) - replaced
