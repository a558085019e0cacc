"""Decides what follows a failure: a rollback to the specs from before the release, or a pause.

A rollback runs no job, because a migration cannot be undone. It leaves out the services whose new
version may have started on writable storage; see `protected_revision`.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from skep.domain.base import replace
from skep.domain.principal import UNKNOWN_PRINCIPAL
from skep.domain.releases import is_same_version, step_jobs, step_parent
from skep.domain.revisions import is_same_definition, is_same_release
from skep.domain.rows.objects import Revision, Service, revision_id
from skep.domain.rows.releases import Release, ReleaseKind, SpecChange
from skep.domain.rows.stacks import Stack
from skep.domain.rows.updates import (
    PartialRollback,
    RevisionOutcome,
    ServiceChange,
    StackUpdate,
    UpdateState,
)
from skep.domain.spec.service import FailureAction, ServiceSpec
from skep.domain.tasktext import Text
from skep.domain.updates import lacks_spare_device
from skep.explain.stacks import describe_cause, describe_kept, describe_rollback, failure
from skep.manager.database.store.core.authors import act_for, audit_deferred
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.orchestrator.core.downgrades import (
    cancel_unstarted,
    protected_revision,
)
from skep.manager.orchestration.orchestrator.core.slots import is_running
from skep.manager.orchestration.services import failed_images, group_rules, revisions, shipments
from skep.manager.orchestration.services.scaling import scale, with_count_of
from skep.manager.workloads.authorization.core.rollbacks import find_rollback_denial
from skep.manager.workloads.mounts.core.adoption import find_split_problem
from skep.manager.workloads.resources.core.checks import mark_removed
from skep.manager.workloads.resources.core.stack_revisions import (
    add_revision,
    record_ending,
    record_failure,
    record_partial,
)
from skep.manager.workloads.stacks.core.handover import plan as handover_plan
from skep.manager.workloads.stacks.core.handover.steps import is_awaited
from skep.manager.workloads.stacks.core.releases import records, undo
from skep.manager.workloads.stacks.core.releases.downgrades import StorageHistory


def fail(tx: Transaction, release: Release, name: str, reason: Text, obstacle: str = "") -> None:
    """Roll back or pause a release whose service has failed. An `obstacle` prevents a rollback."""
    if release.kind is ReleaseKind.RESTART:
        # The service's own status reports the failure.
        records.discard(tx, release)
        return
    stack, service = records.get_stack(tx, release.stack_id), tx.named(Service, name)
    is_aborted = service is not None and (service.canary or service).is_aborted_by_user
    release = records.with_status(release, failed=name, reason=reason, is_aborted=is_aborted)
    if release.predecessor or release.number != release.status.base_revision:
        record_failure(tx, stack, failure(release.status), number=release.number)
    failed_images.mark_release(tx, stack, release)
    if not is_due(tx, release, name):
        _pause(tx, release)
    elif obstacle:
        _pause(tx, release, obstacle)
    else:
        _Rollback(tx, stack, release).start_or_pause()


def is_due(view: View, release: Release, name: str) -> bool:
    """Return whether the failure of a service calls for the rollback of a deploy."""
    status, service = release.status, view.named(Service, name)
    specs = (change.after for change in release.changes if change.name == name and change.after)
    action = next((spec.update.failure_action for spec in specs), None)
    return not (
        status.base_revision is None
        or status.keep_on_failure
        or all(change.name != name for change in status.services)
        or action is FailureAction.PAUSE
        # The old tasks are still running, and the new version has not been tried.
        or (action is None and service is not None and lacks_spare_device(service))
    )


def _pause(tx: Transaction, release: Release, obstacle: str = "") -> None:
    """Pause a release that has failed. `obstacle` is what prevents its rollback, if anything."""
    if obstacle:
        reason = release.status.reason + f"; not rolled back because {obstacle}"
        release = records.with_status(release, reason=reason)
    message, partial = "paused because " + describe_cause(release.status), release.status.partial
    records.pause(tx, release, message if partial is None else message + "; " + partial.message)


class _Rollback:
    """The automatic rollback of a failed release."""

    def __init__(self, tx: Transaction, stack: Stack, failed: Release) -> None:
        self._tx, self._stack, self._failed = tx, stack, failed
        rows = (records.find_service(tx, stack.id, change.name) for change in failed.changes)
        self._services = {row.name: row for row in rows if row is not None}
        # The revision that each existing service returns to, unless it is removed.
        self._targets: dict[str, Revision] = {}
        self._retained: list[str] = []
        steps = {job.name for spec in failed.list_specs() for job in step_jobs(spec)}
        for change in failed.changes:
            if (service := self._services.get(change.name)) is not None:
                self._choose_target(service, change, is_step=change.name in steps)
        # The pre-start steps of a service are derived from its spec, so they stay with it.
        left = {*self._retained, *(name for name in steps if step_parent(name) in self._retained)}
        self._changes = [change for change in failed.changes if change.name not in left]
        retained = [self._targets[name].spec for name in self._retained]
        self._restoration = undo.restore(tx, stack, [records.without(failed, left)], retained)

    def _choose_target(self, service: Service, change: SpecChange, *, is_step: bool) -> None:
        tx, target = self._tx, None
        if change.before is not None and change.revision is not None:
            target = tx.get(Revision, revision_id(service.id, change.revision)) or Revision(
                id="",
                service_id=service.id,
                number=change.revision,
                spec=change.before,
                principal=change.principal or UNKNOWN_PRINCIPAL,
            )
            count = (change.after or change.before).replicas
            target = _with_count(tx, service, replace(target, spec=change.before), count)
        # A successor that has had no clients has written nothing that anyone needs.
        is_exempt = is_step or (target is None and is_awaited(tx, service))
        if not is_exempt and (protected := _find_protected(tx, service, target)):
            self._retained.append(service.name)
            target = protected
        if target is not None:
            self._targets[service.name] = target

    def start_or_pause(self) -> None:
        """Replace the failed release with its rollback, if that is possible and useful."""
        tx, failed = self._tx, self._failed
        if self._retained:
            status = replace(failed.status, partial=self._describe_retained())
            failed = replace(failed, status=with_retained_failure(tx, status, status.failed))
        is_useful = any(change.before != change.after for change in self._changes) or any(
            self._targets[name].number != self._services[name].revision for name in self._retained
        )
        obstacle = self._find_obstacle() if is_useful else ""
        if is_useful and not obstacle:
            self._start(failed)
        else:
            _pause(tx, failed, obstacle)
            record_partial(tx, failed, failed.status.partial)

    def _describe_retained(self) -> PartialRollback:
        # A revision in which a retained service is down is not a useful rollback target.
        base = self._restoration.base
        earlier = base.partial if base.partial is not None and base.partial.failed else None
        return PartialRollback(
            services=tuple(self._retained),
            rollback_to=base.number if earlier is None else earlier.rollback_to,
            message="; ".join(
                f"{name} stays on its new version because it has writable storage, which that "
                "version may have changed"
                for name in self._retained
            ),
        )

    def _find_obstacle(self) -> str:
        if conflict := self._restoration.conflict or undo.find_dropped_protection(
            self._restoration
        ):
            return conflict
        tx, names = self._tx, [change.name for change in self._changes]
        earlier = {change.name: change.before for change in self._failed.changes}
        for row in (self._services[name] for name in self._retained):
            if any(name in self._targets for name in row.heirs) or is_awaited(tx, row):
                return f"the handover of {row.name} has not finished"
            old, new = earlier[row.name], self._targets[row.name].spec
            if old and (taker := handover_plan.find_taker(old, new, self._changes)):
                return f"{taker} takes over traffic from {row.name}"
            change = SpecChange(name=row.name, before=self._targets[row.name].spec, after=row.spec)
            if rival := undo.find_rival(tx, self._stack, (change,)):
                return rival
        if self._retained and (name := self._find_lost_protection()):
            return f"a host would lose a protected route of {name}"
        specs = (*(row.spec for row in self._targets.values()), *self._list_recreated())
        if problem := _find_downgrade(tx, self._stack, specs, self._failed.predecessor + 1):
            return problem
        for change in self._changes:
            spec = change.before if change.revision else None
            if spec and (problem := revisions.find_conflict(tx, spec, names)):
                return f"{spec.name} cannot be restored: {problem}"
        return find_split_problem(tx, self._stack, specs, names)

    def _find_lost_protection(self) -> str:
        """Return a service whose protected route, in either version, a mix of the two lacks."""
        specs = (spec for c in self._failed.changes for spec in (c.before, c.after) if spec)
        # The restored spec still declares the services that return to being down.
        absent = {change.name for change in self._changes if not change.revision}
        remaining = (spec for spec in self._restoration.spec.services if spec.name not in absent)
        return handover_plan.find_lost_protection(specs, remaining)

    def _start(self, failed: Release) -> None:
        tx, restoration = self._tx, self._restoration
        number = revisions.next_stack_number(tx, self._stack)
        status = replace(
            failed.status,
            state=UpdateState.ROLLBACK_STARTED,
            base_revision=restoration.base.number,
            kept=restoration.kept,
            started_at_ns=tx.now_ns,
            finished_at_ns=None,
            awaiting_promotion=(),
            keep_on_failure=True,
            prune=True,
        )
        message = describe_rollback(status)
        others = sorted(change.name for change in self._changes if change.name != status.failed)
        if others and status.is_aborted:
            message += f"; this also undoes the deploy's changes to {', '.join(others)}"
        removed = self._remove_added()
        services = tuple(
            self._restore_services(number, describe_rollback(replace(status, partial=None)))
        )
        shipments.restore(tx, self._stack.spec, restoration.spec, restoration.base, self._retained)
        self._record_revision(failed, number, message)
        changes = (
            replace(c, before=c.after, after=c.before if c.revision else None)
            for c in self._changes
        )
        rollback = Release(
            id="",
            stack_id=failed.stack_id,
            kind=ReleaseKind.ROLLBACK,
            number=number,
            changes=tuple(changes),
            status=replace(status, services=services, removed=removed, message=message),
        )
        records.save_as_latest(tx, rollback)
        # A manual rollback can still undo what has been left out.
        records.commit_separately(
            tx, self._with_unproven(failed), failed.list_names() - rollback.list_names()
        )
        records.discard(tx, failed)

    def _with_unproven(self, release: Release) -> Release:
        """Record as failed an intermediate version that is retained without having succeeded."""
        for name in self._retained:
            service, target = self._services[name], self._targets[name]
            if service.released_revision < target.number < service.revision:
                changes = (
                    replace(c, after=target.spec) if c.name == name else c for c in release.changes
                )
                release = records.with_status(replace(release, changes=tuple(changes)), failed=name)
        return release

    def _remove_added(self) -> tuple[str, ...]:
        """Remove the services that the release has added, and return those that must finish first.

        These are running jobs, and services with traffic that a restored service takes back.
        """
        tx, failed = self._tx, self._failed
        added = [name for name in self._services if name not in self._targets]
        added = [name for name in added if step_parent(name) not in self._retained]
        others = records.list_other_names(tx, failed)
        remaining = handover_plan.plan_rollback(
            tx, self._stack, self._restoration.spec, added, others
        )
        for service in filter(None, (tx.named(Service, n) for n in added if n not in remaining)):
            if service.job is not None and service.job.active:
                remaining.add(service.name)
            elif service.job is None or service.name != failed.status.failed:
                # A failed job is kept, because its logs explain the failure.
                cancel_unstarted(tx, service)
                mark_removed(tx, service)
        return tuple(sorted(remaining))

    def _restore_services(self, number: int, reason: Text) -> Iterator[ServiceChange]:
        """Restore the services as revision `number`, and yield the changes to wait for."""
        tx, status = self._tx, self._failed.status
        targets = {
            n: row for n, row in self._targets.items() if step_parent(n) not in self._retained
        }
        restarted = (item for item in status.services if item.is_restarted and not item.is_waiting)
        for change in restarted:
            # It restarts again, along with its dependency.
            service = records.find_service(tx, self._stack.id, change.name)
            row = tx.get(Revision, revision_id(service.id, change.before or 0)) if service else None
            if service and row and is_same_definition(row.spec, service.spec):
                targets[change.name] = replace(row, spec=with_count_of(tx, row.spec, service.spec))
        for name, target in targets.items():
            service = tx.named(Service, name)
            assert service is not None, name
            is_restored = _restore(tx, service, target, reason, number)
            is_retained = name in self._retained and not is_restored
            is_over = name == status.failed if is_retained else service.job is not None
            if is_restored or not is_over:
                change = ServiceChange(name=name, before=target.number, is_retained=is_retained)
                yield replace(change, is_waiting=False, since_ns=tx.now_ns, revision=number)
        for name in targets:
            group_rules.pair_restored_counts(tx, name)
        for spec in self._list_recreated():
            yield ServiceChange(name=spec.name, revision=number, message="being restored")

    def _list_recreated(self) -> Iterator[ServiceSpec]:
        for gone in (c for c in self._changes if c.after is None and c.name not in self._services):
            # Recreating a job would run it again, unless it has triggers.
            if gone.revision and gone.before and not gone.before.runs_on_deploy:
                yield gone.before

    def _record_revision(self, failed: Release, number: int, message: Text) -> None:
        tx, restoration, partial = self._tx, self._restoration, failed.status.partial
        stack = replace(
            records.get_stack(tx, failed.stack_id), spec=restoration.spec, revision=number
        )
        deploy, base = stack.last_deploy, restoration.base
        if deploy is not None and (deploy.release_id == failed.id or not deploy.is_partial):
            stack = replace(stack, last_deploy=replace(deploy, rollback_message=message))
        outcome = RevisionOutcome.PARTIALLY_ROLLED_BACK if partial else RevisionOutcome.ROLLED_BACK
        record_ending(tx, failed, outcome)
        add_revision(
            tx,
            stack,
            note=f"automatic rollback to {base.number}{describe_kept(restoration.kept)}",
            partial=partial,
            is_checked=restoration.is_checked,
            is_automatic=True,
            restored=base,
            undoes=(failed.number,),
        )


def with_retained_failure(
    view: View, status: StackUpdate, name: str, reason: Text = ""
) -> StackUpdate:
    """Report that a service has failed and whether it still serves, if a rollback leaves it out."""
    service, partial = view.named(Service, name), status.partial
    if service is None or partial is None or name not in partial.services or name in partial.failed:
        return status
    # Tasks in a crash loop do not count.
    serving = sum(
        task.revision != service.task_revision or task.slot not in service.update.failed_slots
        for task in filter(is_running, view.tasks_of_service(service.id))
        if service.update is not None
    )
    state = "failed" if service.spec.mode.is_job else "went down"
    if serving:
        state = f"failed, with {serving} task{'s' if serving > 1 else ''} still running"
    message = partial.message + f"; {name} {state}" + (reason and ": " + reason)
    return replace(
        status, partial=replace(partial, failed=(*partial.failed, name), message=message)
    )


def roll_back_alone(tx: Transaction, service: Service) -> None:
    """Roll back a service whose rollout has failed, or add to its status why that is impossible."""
    status = service.update
    assert status is not None, service
    base = tx.get(Revision, revision_id(service.id, status.base_revision))
    target = base and (_find_protected(tx, service, base) or base)
    if base is None or target is None or not revisions.needs_new_tasks(base.spec, service.spec):
        problem = "there is no previous spec"
    elif target.task_revision == service.task_revision:
        problem = "the new version has started with writable storage"
    else:
        problem = revisions.find_conflict(tx, target.spec)
        if stack := tx.get(Stack, service.stack_id or ""):
            change = SpecChange(name=service.name, before=target.spec, after=service.spec)
            problem = problem or group_rules.find_restore_problem(tx, stack, target.spec)
            problem = problem or undo.find_rival(tx, stack, (change,))
            problem = problem or _find_downgrade(tx, stack, (target.spec,), target.number)
            problem = problem or find_split_problem(tx, stack, (target.spec,))
        problem = problem or find_rollback_denial(tx, service, target)
    if target is None or problem:
        reason = f"not rolled back because {problem}; " + status.reason
        status = replace(status, reason=reason, message="update paused and " + reason)
        tx.update(replace(service, update=status))
        return
    if tx.caller is None:
        current = tx.get(Revision, revision_id(service.id, service.revision))
        act_for(tx, "" if current is None else current.author)
        audit_deferred(tx, "AutomaticRollback", service.name)
    first = tx.get(Revision, revision_id(service.id, service.task_revision))
    released = first if first and first.number > target.number else service
    target = _with_count(tx, service, target, released.spec.replicas)
    is_abort = service.canary is not None and service.canary.phase.keeps_stable
    prefix = "update rolled back: " if is_abort else "update rolled back due to "
    _restore(tx, service, target, prefix + status.reason)
    group_rules.pair_restored_counts(tx, service.name)
    if target.number == status.base_revision:
        records.forget(tx, service, target.number)


def _find_downgrade(view: View, stack: Stack, specs: Iterable[ServiceSpec], since: int) -> str:
    """Describe data that has been in other hands from revision `since` on, or return ""."""
    history = StorageHistory(view, stack, is_automatic=True)
    for spec in (spec for spec in specs if not spec.runs_on_deploy):
        if writer := history.find_later_writer(spec, since):
            return f"{writer} may have changed the data of a restored service"
    return ""


def _find_protected(view: View, service: Service, target: Revision | None) -> Revision | None:
    """Return the revision that a service stays on to protect its data, or None if it need not."""
    row = protected_revision(view, service, target)
    if row and (revisions.find_missing(view, row.spec) or is_same_version(row.spec, service.spec)):
        return view.get(Revision, revision_id(service.id, service.revision))
    return row


def _with_count(view: View, service: Service, target: Revision, released: int) -> Revision:
    """Give a target the service's count, if that was set after the release had set `released`."""
    is_scaled = service.scaled_revision > target.number or service.spec.replicas != released
    if is_scaled or target.spec.autoscale is not None:
        return replace(target, spec=with_count_of(view, target.spec, service.spec))
    return target


def _restore(
    tx: Transaction, service: Service, target: Revision, reason: Text, number: int = 0
) -> bool:
    """Give a service the spec of `target`, and return whether that starts a rollout."""
    if is_same_release(target.spec, service.spec):
        if target.spec != service.spec:
            scale(tx, service, target.spec.replicas)
        return False
    if revisions.needs_new_tasks(target.spec, service.spec):
        cancel_unstarted(tx, service)
    revisions.roll_back(tx, service, target, reason, automatic=True, release=number)
    return True
