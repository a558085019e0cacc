"""Applies the undoing of a deploy (`skep.domain.undo`) to a stack's running services.

They may differ from the stack's spec: a change may still be waiting, a service may have rolled
itself back, and users may have updated it. Automatic and manual rollbacks both keep such updates.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass

from skep.domain.base import replace
from skep.domain.exposure import get_declared, subtract
from skep.domain.options.option import with_value
from skep.domain.releases import is_same_version
from skep.domain.reverts import by_name, describe_mix
from skep.domain.revisions import is_same_definition
from skep.domain.rows.objects import Revision, Service, revision_id
from skep.domain.rows.stacks import Stack, StackRevision
from skep.domain.rows.updates import ServiceChange, StackUpdate
from skep.domain.spec.service import ServiceSpec
from skep.domain.undo import Undo, undo_deploy
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.services import released
from skep.manager.workloads.resources.core.stack_revisions import revisions_of
from skep.manager.workloads.stacks.core.partial_rollback import is_handed_over
from skep.manager.workloads.stacks.core.provenance import is_irreversible, list_unreleased


class ServiceReverter:
    """Determines the spec that each running service has once some deploys are undone.

    Attributes:
        changes: The changes of the undone deploys in the stack's update, by service.
        names: The services that the undone deploys have changed.
        specs: The new specs of those services that exist and remain.
        conflicts: Why services cannot be reverted, by name.
    """

    def __init__(self, view: View, stack: Stack, undo: Undo, update: StackUpdate | None) -> None:
        self._view, self._undo = view, undo
        self._failed = "" if update is None else update.failed
        self._history = revisions_of(view, stack)
        self._current, self._result = by_name(stack.spec.services), by_name(undo.spec.services)
        changes = () if update is None else update.services
        own = (c for c in changes if c.revision in undo.deploys or c.name == self._failed)
        self.changes = {c.name: replace(c, before=self._find_before(c)) for c in own}
        touched = (name for step in undo.steps for specs in step for name in sorted(specs))
        self.names = tuple(dict.fromkeys((*self.changes, *touched)))
        self.specs: dict[str, ServiceSpec] = {}
        self.conflicts = dict(undo.conflicts)
        for name in self.names:
            service = view.named(Service, name)
            if service is not None and service.stack_id == stack.id and not service.is_removing:
                self._revert(service)

    def is_own_trial(self, service: Service) -> bool:
        """Return whether a service's unreleased version is among the changes to undo."""
        if service.name not in self.changes or service.released_revision == service.revision:
            return False
        deployed = self._list_deployed(service.name)
        is_deployed = any(is_same_version(service.spec, spec) for spec in deployed)
        return is_deployed or service.name == self._failed

    def is_new(self, service: Service) -> bool:
        """Return whether the undone deploys have added a service, rather than adopted it."""
        return self._find_before(ServiceChange(name=service.name, before=service.revision)) is None

    def _find_before(self, change: ServiceChange) -> int | None:
        """Return a service's revision before a change, or None if the change has created it.

        If one undone deploy has created or adopted the service, and a later one has changed it, the
        update has only the later change.
        """
        service = self._view.named(Service, change.name)
        undone = (row for row in reversed(self._history) if row.number in self._undo.deploys)
        first = next((row for row in undone if change.name in by_name(row.spec.services)), None)
        if service is None or first is None or change.before is None or change.name in self._result:
            return change.before
        # The undone deploys have only interrupted its removal, which must resume.
        removals = (row for row in self._history if row.number < first.number)
        if self._is_displaced(service.spec, first) and any(
            change.name in row.removed and service.created_at_ns <= row.created_at_ns
            for row in removals
        ):
            return None
        earlier = {
            row.number: row.spec
            for row in self._view.revisions_of(service.id)
            if row.created_at_ns < first.created_at_ns or row.number < min(self._undo.deploys)
        }
        if service.created_at_ns >= first.created_at_ns and not earlier:
            return None
        if change.before in earlier:
            return change.before
        numbers = (n for n in earlier if released.was_released(self._view, service, earlier[n]))
        return max(numbers, default=change.before)

    def _is_displaced(self, spec: ServiceSpec, deploy: StackRevision) -> bool:
        """Return whether a restored service gets back traffic or storage that `spec` has taken."""
        exposure, deployed = get_declared(spec), by_name(deploy.spec.services)

        def competes(other: ServiceSpec) -> bool:
            has_traffic = subtract(exposure, get_declared(other)) != exposure
            return has_traffic or is_handed_over(self._view, spec, other)

        return any(
            competes(other) and not (name in deployed and competes(deployed[name]))
            for name, other in self._result.items()
        )

    def _revert(self, service: Service) -> None:
        name, spec, change = service.name, service.spec, self.changes.get(service.name)
        if name not in self._result and not (change and change.before):
            is_edited = not any(is_same_definition(spec, s) for s in self._list_deployed(name))
            if name in self._current and is_edited and name != self._failed:
                self.conflicts.setdefault(name, describe_mix(name))
            return
        if self.is_own_trial(service):
            if released.find_conflict(self._view, service):
                self.conflicts.setdefault(name, describe_mix(name))
            row = released.find_released(self._view, service)
            spec = spec if row is None else row.spec
        if name not in self._result and change is not None:
            # The deploy has adopted a service that the stack's previous spec did not list.
            row = self._view.get(Revision, revision_id(service.id, change.before or 0))
            is_unedited = any(is_same_definition(spec, s) for s in self._list_deployed(name))
            if row is not None and is_unedited:
                self.specs[name] = row.spec
                return
        if (reverted := self._undo.revert(spec)) is None:
            self.conflicts.setdefault(name, describe_mix(name))
        self.specs[name] = reverted or service.spec

    def _list_deployed(self, name: str) -> Iterator[ServiceSpec]:
        return (spec for row in self._history for spec in row.spec.services if spec.name == name)


@dataclass(frozen=True)
class Reversal:
    """The automatic rollback of a failed deploy, before the protection of storage applies."""

    undo: Undo
    update: StackUpdate
    """The part of the stack's update to roll back."""
    targets: Mapping[str, Revision]
    """What each existing service of `update` returns to, including the later changes it keeps."""
    remaining: StackUpdate | None
    """The other deploys, if they have not finished. They continue after the rollback."""
    conflicts: Mapping[str, str]

    @property
    def base(self) -> StackRevision:
        """The revision to restore, with the changes that other deploys have made to it."""
        return replace(self.undo.base, spec=self.undo.spec, is_checked=self.undo.is_checked)


def plan_reversal(tx: Transaction, stack: Stack, update: StackUpdate) -> Reversal | None:
    """Plan to undo the deploy that introduced the change of the failed service.

    Return None if the update did not change that service, or there is nothing to return to.
    """
    failed = next((change for change in update.services if change.name == update.failed), None)
    history = revisions_of(tx, stack)
    if failed is None or update.base_revision is None:
        return None
    if is_irreversible(tx, stack, failed.revision):
        return None
    unchanged = Undo(stack.spec, history[0], is_checked=history[0].is_checked)
    unreleased = set(list_unreleased(tx, stack, update))
    undo = _undo_change(history, update, failed, unreleased) if failed.revision else unchanged
    if undo is None:
        return None
    reverter = ServiceReverter(tx, stack, undo, update)
    if undo is unchanged:
        undo = _without_adopted(undo, history, reverter.specs)
    pruned = _list_pruned_by_others(history, undo, update, reverter)
    changes, targets = _plan_changes(tx, undo, reverter, pruned)
    own = replace(
        update,
        revision=failed.revision or update.revision,
        base_revision=undo.base.number,
        services=tuple(changes),
        removed=tuple(name for name in update.removed if name not in pruned),
        kept=undo.list_kept(row.spec for row in targets.values() if row.spec.name in _names(undo)),
    )
    undone = {change.name for change in changes}
    others = tuple(
        change
        for change in update.services
        if change.name not in reverter.changes
        if change.name in unreleased or change.name not in undone
    )
    rest = replace(update, services=others, removed=pruned, failed="", reason="", is_aborted=False)
    is_pruning = any(tx.named(Service, name) for name in pruned)
    is_unfinished = is_pruning or any(change.name in unreleased for change in others)
    remaining = replace(rest, finished_at_ns=None) if is_unfinished else None
    conflicts = {**_find_handovers(tx, stack, own, remaining), **reverter.conflicts}
    return Reversal(undo, own, targets, remaining, conflicts)


def _undo_change(
    history: Sequence[StackRevision],
    update: StackUpdate,
    failed: ServiceChange,
    unreleased: Collection[str],
) -> Undo | None:
    """Undo the deploy of a failed change.

    A canary may combine several deploys, such as a new image and then a hotfix to a shared config.
    Either may be at fault. If the hotfix has been released to other services, the result is the
    attempt to undo the earlier deploy, which has a conflict.
    """
    undo = undo_deploy(history, failed.revision)
    spec = by_name(history[0].spec.services).get(failed.name)
    is_released = any(
        change.revision == failed.revision and change.name not in unreleased
        for change in update.services
    )
    if undo is None or spec is None or not spec.canary.is_enabled or not is_released:
        return undo
    earlier = (undo_deploy(history, number) for number in undo.deploys[1:])
    return next((other for other in earlier if other and failed.name in other.conflicts), undo)


def _without_adopted(
    undo: Undo, history: Sequence[StackRevision], reverted: Mapping[str, ServiceSpec]
) -> Undo:
    """Drop a failed version that the stack's spec has adopted from an update outside the stack."""
    specs = by_name(undo.spec.services)
    restored = {
        name: spec
        for name, spec in reverted.items()
        if name in specs and not is_same_version(specs[name], spec)
    }

    def has_restored(row: StackRevision) -> bool:
        listed = by_name(row.spec.services)
        return all(n in listed and is_same_version(listed[n], s) for n, s in restored.items())

    spec = replace(undo.spec, services=tuple((specs | restored).values()))
    return dataclasses.replace(undo, spec=spec, base=next(filter(has_restored, history), undo.base))


def _names(undo: Undo) -> set[str]:
    return {spec.name for spec in undo.spec.services}


def _list_pruned_by_others(
    history: Sequence[StackRevision], undo: Undo, update: StackUpdate, reverter: ServiceReverter
) -> tuple[str, ...]:
    """Return the services that an update prunes on behalf of deploys that are not undone."""
    undone = {*undo.deploys, *(number for row in history for number in row.undoes)}
    unfinished = (row for row in history if row.number > (update.base_revision or 0))
    if all(row.is_automatic or row.number in undone for row in unfinished):
        return ()
    created = {name for name, change in reverter.changes.items() if change.before is None}
    own = _names(undo) | created
    return tuple(name for name in update.removed if name not in own)


def _plan_changes(
    view: View, undo: Undo, reverter: ServiceReverter, pruned: Sequence[str]
) -> tuple[list[ServiceChange], dict[str, Revision]]:
    """Return the changes to roll back, and the target of each existing service that remains."""
    changes, targets, names = [], {}, _names(undo)
    for name in (name for name in reverter.names if name not in pruned):
        service, change = view.named(Service, name), reverter.changes.get(name)
        spec = reverter.specs.get(name)
        if service is None or spec is None or (change is not None and change.before is None):
            if change is not None or (service and name not in names and reverter.is_new(service)):
                changes.append(change or ServiceChange(name=name, is_waiting=False))
            continue
        target = _find_target(view, service, spec, change, reverter.is_own_trial(service))
        if target is None:
            reverter.conflicts.setdefault(name, f"the previous spec of {name} is not retained")
            continue
        if change is None and (name in undo.spec.preserve_replicas or spec.autoscale):
            target = replace(target, spec=replace(target.spec, replicas=service.spec.replicas))
        if change is not None or target.spec != service.spec or name in reverter.conflicts:
            change = change or ServiceChange(name=name, is_waiting=False)
            # The protection of storage may keep a service as it is, which resolves its conflict.
            is_conflict = name in reverter.conflicts
            before = _find_earlier(view, service, undo) if is_conflict else target.number
            changes.append(replace(change, before=before))
            targets[name] = target
    return changes, targets


def _find_earlier(view: View, service: Service, undo: Undo) -> int:
    """Return the revision that a service had before the undone deploys."""
    numbers = (row.number for row in view.revisions_of(service.id))
    return max((n for n in numbers if n < min(undo.deploys, default=0)), default=service.revision)


def _find_target(
    view: View, service: Service, spec: ServiceSpec, change: ServiceChange | None, is_trial: bool
) -> Revision | None:
    """Return the revision that has the version of `spec`, with `spec` in place of its own."""
    before = change.before if change else None
    rows = sorted(view.revisions_of(service.id), key=lambda r: (r.number != before, -r.number))
    row = next((row for row in rows if is_same_version(row.spec, spec)), None)
    if row is None:
        return None
    # A restart is undone only together with the tasks, so that no other service is restarted.
    is_restart = change is not None and change.is_restarted and row.number == before
    has_old_tasks = is_trial or is_restart or not is_same_version(spec, service.spec)
    source = row.spec if has_old_tasks else service.spec
    spec = with_value(spec, "task.force_update", source.task.force_update)
    if change is not None:
        spec = replace(spec, replicas=row.spec.replicas)
    return released.with_spec(view, service, row, spec)


def _find_handovers(
    view: View, stack: Stack, undone: StackUpdate, remaining: StackUpdate | None
) -> dict[str, str]:
    """Return the handovers that involve both the undone deploys and other, unfinished ones."""
    if remaining is None:
        return {}
    ours, theirs = undone.list_names(), remaining.list_names()
    conflicts = {}
    for row in view.all(Service):
        if row.stack_id == stack.id and not row.is_removing:
            for new in row.list_successors():
                if {row.name, new.name} & ours and {row.name, new.name} & (theirs - ours):
                    conflicts[""] = f"{new.name} is taking over from {row.name}"
    return conflicts
