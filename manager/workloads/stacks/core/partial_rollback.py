"""Determines which services a stack rollback would downgrade while keeping their newer data.

An automatic rollback leaves these services on their new version (`plan_rollback`), and the stack's
next revision records the resulting mix of versions. A manual rollback needs the user's confirmation
(`downgraded_services`).
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from graphlib import CycleError, TopologicalSorter

from skep.domain.base import replace
from skep.domain.checks.groups import find_problems
from skep.domain.checks.service import ports_collide
from skep.domain.exposure import get_declared, subtract
from skep.domain.groups import owners_of
from skep.domain.messages.planning import PlannedService
from skep.domain.releases import is_file_edit, is_same_version, step_jobs
from skep.domain.reverts import by_name
from skep.domain.rows.objects import Network, Revision, Service, Volume, revision_id
from skep.domain.rows.stacks import Stack, StackRevision
from skep.domain.rows.updates import PartialRollback, ServiceChange, StackUpdate
from skep.domain.spec.order import Dependency
from skep.domain.spec.service import ServiceSpec, StackSpec
from skep.domain.storage import has_writable_storage, write_same_storage
from skep.domain.tasktext import Text
from skep.domain.undo import released_spec
from skep.errors import CallError, Code
from skep.explain.stacks import downgrade_warning
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.orchestrator.core.downgrades import (
    allows_downgrade,
    last_started,
    may_downgrade_to,
    protected_revision,
)
from skep.manager.orchestration.orchestrator.core.slots import is_running
from skep.manager.orchestration.services import revisions
from skep.manager.workloads.mounts.core.storage_history import StorageHistory
from skep.manager.workloads.resources.core.stack_revisions import revisions_of
from skep.manager.workloads.stacks.core.handover.steps import is_awaited

_HAS_STORAGE = "it has writable storage, which that version may have changed"


@dataclass(frozen=True)
class RollbackPlan:
    """The outcome of an automatic rollback of a stack."""

    spec: StackSpec
    """The stack's spec after the rollback."""
    retained: Mapping[str, Revision]
    """The services that are not restored, each with the revision that it runs instead."""
    superseded: tuple[str, ...] = ()
    """Pruned services that are not restored, because a retained service has taken their place."""
    summary: PartialRollback | None = None
    """The report for users. None if the whole stack is restored."""


def plan_rollback(
    view: View, stack: Stack, update: StackUpdate, base: StackRevision
) -> RollbackPlan:
    """Plan the rollback of a failed update to the stack revision `base`."""
    retained: dict[str, Revision] = {}
    steps = {job.name for spec in stack.spec.services for job in step_jobs(spec)}
    for change in update.services:
        if change.name not in steps and (row := _retained_revision(view, stack, change, base)):
            retained[change.name] = row
    reasons = dict.fromkeys(retained, _HAS_STORAGE)
    previous = by_name((*base.spec.services, *update.removed_writers))
    _retain_conflicting(view, update, previous, retained, reasons)
    # A deploy does not prune a service that a user has removed already.
    dropped = sorted(previous.keys() - by_name(stack.spec.services))
    gone = [name for name in dropped if _current_revision(view, name) is None]
    gone += (change.name for change in update.services if change.before is None)
    pruned = (*update.removed, *update.restorable)
    superseded = [
        name
        for name in dict.fromkeys((*pruned, *gone))
        if name in previous and name not in retained
        if _is_superseded(view, previous[name], previous, retained, is_pruned=name in pruned)
    ]
    for name in superseded:
        _retain_successors(view, update, previous[name], retained, reasons)
    kept = {name: spec for name, spec in previous.items() if name not in superseded}
    _retain_partners(view, update, kept, retained, reasons)
    # The pre-start jobs of a service are derived from its spec, so they are rolled back or retained
    # with it.
    for name in (*reasons, *superseded):
        job_names = [job.name for job in step_jobs(retained[name].spec)] if name in retained else []
        retained |= {job: row for job in job_names if (row := _current_revision(view, job))}
        old_jobs = step_jobs(previous[name]) if name in previous else ()
        superseded += [job.name for job in old_jobs if job.name not in job_names]
    names = by_name(base.spec.services).keys() - superseded
    restored = {name: spec for name, spec in previous.items() if name in names}
    spec = _merge_specs(view, base.spec, stack.spec, restored, retained)
    return RollbackPlan(spec, retained, tuple(superseded), _summarize(base, reasons))


def find_previous_specs(view: View, stack: Stack) -> dict[str, ServiceSpec]:
    """Return the specs with which a rollback recreates the services that a deploy prunes."""
    rows = {row.number: row for row in revisions_of(view, stack)}
    base, current = rows.get(stack.complete_revision), rows.get(stack.revision)
    specs = by_name(() if base is None else base.spec.services)
    if current is not None and current is not base and current.predecessor in rows:
        specs |= by_name(released_spec(rows[current.predecessor].spec, current.released).services)
    return specs


def started_writers(view: View, stack: Stack, names: Iterable[str]) -> tuple[ServiceSpec, ...]:
    """Return the versions of these services that last started with writable storage.

    Only versions that differ from `find_previous_specs` are included. If a rollback has to recreate
    one of these services, it must use this version.
    """
    previous = find_previous_specs(view, stack)
    services = (view.named(Service, name) for name in names if name in previous)
    rows = (last_started(view, service) for service in services if service is not None)
    specs = (row.spec for row in rows if row is not None)
    return tuple(spec for spec in specs if not is_same_version(spec, previous[spec.name]))


def with_failure(
    view: View, summary: PartialRollback, name: str, reason: Text = ""
) -> PartialRollback:
    """Add the failure of a retained service to the rollback summary, including its availability."""
    service = view.named(Service, name)
    if service is None or name not in summary.services or name in summary.failed:
        return summary
    state = "failed" if service.spec.mode.is_job else _availability(view, service)
    message = summary.message + f"; {name} {state}" + (reason and ": " + reason)
    return replace(summary, failed=(*summary.failed, name), message=message)


def with_rollback_notes(view: View, old: Stack | None, planned: PlannedService) -> PlannedService:
    """Annotate a planned service with how a rollback would treat it.

    Args:
        view: The cluster state after the planned deploy.
        old: The stack before the deploy. None for a first deploy, which is never rolled back.
        planned: The service's entry in the plan.
    """
    service = view.named(Service, planned.name)
    stack = None if old is None else view.get(Stack, old.id)
    if service is None or old is None or stack is None:
        return planned
    steps = {job.name for spec in stack.spec.services for job in step_jobs(spec)}
    tasks = tuple(view.tasks_of_service(service.id))
    partial = None if old.update is None else old.update.partial
    return replace(
        planned,
        is_retained_on_failure=stack.fallback_revision is not None
        and planned.name not in steps
        and (planned.old is None or not is_same_version(planned.old, service.spec))
        and has_writable_storage(service.spec, tasks)
        and not (planned.old and is_file_edit(planned.old, service.spec, tasks))
        and not allows_downgrade(service.spec),
        was_retained=partial is not None and planned.name in partial.services,
    )


def downgraded_services(
    view: View, stack: Stack | None, spec: StackSpec, written: Collection[str] | None = None
) -> tuple[str, ...]:
    """Return the services whose data a manual rollback to `spec` would downgrade.

    `written` names the services that the rollback applies, and defaults to all.
    """
    if stack is None:
        return ()
    history = [row.spec for row in revisions_of(view, stack)]
    later = StorageHistory(view, history[: history.index(spec)] if spec in history else history)
    return tuple(
        target.name
        for target in spec.services
        if written is None or target.name in written
        # A rollback does not run jobs, but scheduled jobs will still run later.
        if (not target.mode.is_job or target.schedule is not None)
        and _is_downgrade(view, target, later)
    )


def reject_downgrades(
    view: View, stack: Stack | None, spec: StackSpec, written: Collection[str] | None
) -> None:
    """Raise CallError if a manual rollback to `spec` would downgrade any service's data."""
    if names := downgraded_services(view, stack, spec, written):
        message = f"{downgrade_warning(names)}; use force to roll back anyway"
        raise CallError(Code.FAILED_PRECONDITION, message, {"downgrades": ",".join(names)})


def _is_downgrade(view: View, target: ServiceSpec, later: StorageHistory) -> bool:
    """Return whether `target` would run on data that another version has written.

    `later` holds the stack specs that the rollback undoes.
    """
    service = view.named(Service, target.name)
    if service is None or service.is_removing:
        # It was removed or renamed, so only the stack's history shows what has used its storage.
        return later.has_other_writer(target)
    started = last_started(view, service)
    if started is None or any(is_same_version(s, target) for s in (service.spec, started.spec)):
        return False
    if is_file_edit(target, started.spec, view.tasks_of_service(service.id)):
        return False
    # The service may have dropped its storage since then.
    return is_same_version(started.spec, service.spec) or any(
        has_writable_storage(spec, view.tasks_of_service(service.id))
        for spec in (service.spec, target)
    )


# ------------------------------------------------------------------------- retained services


def _retained_revision(
    view: View, stack: Stack, change: ServiceChange, base: StackRevision
) -> Revision | None:
    """Return the revision that a service stays on, or None if the service is rolled back."""
    service = view.named(Service, change.name)
    if service is None or service.is_removing:
        return None
    if change.before is None and is_awaited(view, service):
        return None  # It has had no clients, and the service that it would replace still runs.
    current = view.get(Revision, revision_id(service.id, service.revision))
    target = view.get(Revision, revision_id(service.id, change.before or 0))
    has_failed_before = base.partial is not None and change.name in base.partial.failed
    if has_failed_before and target is not None and is_same_version(target.spec, service.spec):
        # The update has only retried the version that an earlier rollback left in place.
        return current
    # The service may have rolled itself back already, so its own spec can be the previous one.
    is_explicit = allows_downgrade(by_name(stack.spec.services).get(change.name, service.spec))
    if is_explicit and may_downgrade_to(view, service, target):
        return None
    protected = protected_revision(view, service, target)
    if protected is None:
        return None
    spec = protected.spec
    is_incomplete = revisions.missing_network(view, spec) or revisions.missing_file(view, spec)
    return current if is_incomplete or is_same_version(spec, service.spec) else protected


def _retain_conflicting(
    view: View,
    update: StackUpdate,
    previous: Mapping[str, ServiceSpec],
    retained: dict[str, Revision],
    reasons: dict[str, str],
) -> None:
    """Also retain the services that lost a published port or storage to a retained service."""
    unchecked = list(retained)
    while unchecked:
        owner = retained[unchecked.pop()].spec
        for change in update.services:
            old, current = previous.get(change.name), _current_revision(view, change.name)
            if change.name in retained or old is None or current is None:
                continue
            resource = _taken_over(old, owner, previous)
            if resource and not _taken_over(current.spec, owner, previous):
                retained[change.name] = current
                reasons[change.name] = f"{owner.name} has taken over its {resource}"
                unchecked.append(change.name)


def _retain_successors(
    view: View,
    update: StackUpdate,
    old: ServiceSpec,
    retained: dict[str, Revision],
    reasons: dict[str, str],
) -> None:
    """Also retain the services that have the traffic of a service that cannot be restored."""
    lost = get_declared(old)
    for change in update.services:
        row = _current_revision(view, change.name)
        if row is None or change.name in (old.name, *retained):
            continue
        if subtract(lost, get_declared(row.spec)) != lost:
            retained[change.name] = row
            reasons[change.name] = f"it has taken over the traffic of {old.name}"


def _retain_partners(
    view: View,
    update: StackUpdate,
    previous: Mapping[str, ServiceSpec],
    retained: dict[str, Revision],
    reasons: dict[str, str],
) -> None:
    """Also retain the services without whose new version a group could not run."""
    while retained:
        specs = {**previous, **{name: row.spec for name, row in retained.items()}}
        problems = find_problems(tuple(specs.values()))
        involved = {name for p in problems for name in (p.service, *owners_of(specs[p.service]))}
        names = [change.name for change in update.services if change.name in involved]
        rows = {name: row for name in names if (row := _current_revision(view, name))}
        if not (added := {name: row for name, row in rows.items() if name not in retained}):
            return
        retained |= added
        reasons |= dict.fromkeys(added, "it shares namespaces with a service that is not restored")


def _is_superseded(
    view: View,
    old: ServiceSpec,
    previous: Mapping[str, ServiceSpec],
    retained: Mapping[str, Revision],
    *,
    is_pruned: bool,
) -> bool:
    """Return whether a retained service has replaced a service, as in a rename.

    A service that is only down has not been replaced by a peer with which it shared its storage.
    """
    is_gone = _current_revision(view, old.name) is None
    return any(
        _taken_over(old, row.spec, previous)
        or (is_gone and (is_pruned or name not in previous) and is_handed_over(view, old, row.spec))
        for name, row in retained.items()
    )


def _taken_over(old: ServiceSpec, owner: ServiceSpec, previous: Mapping[str, ServiceSpec]) -> str:
    """Return the kind of resource that `owner` has taken over from `old`, or "" if none."""
    if any(
        ports_collide(ours, theirs)
        for ours in old.ports
        for theirs in owner.ports
        if ours.published is not None
        and (ours.published, ours.protocol) == (theirs.published, theirs.protocol)
    ):
        return "published port"
    was_shared = owner.name in previous and write_same_storage(old, previous[owner.name])
    return "storage" if write_same_storage(old, owner) and not was_shared else ""


def is_handed_over(view: View, first: ServiceSpec, second: ServiceSpec) -> bool:
    """Return whether two services share writable storage or an inherited anonymous volume."""
    names = {first.name, second.name}
    mounts = (volume.anonymous for volume in view.all(Volume) if volume.anonymous is not None)
    return write_same_storage(first, second) or any(
        names <= {*mount.services, *mount.former_services} for mount in mounts
    )


def _current_revision(view: View, name: str) -> Revision | None:
    service = view.named(Service, name)
    if service is None or service.is_removing:
        return None
    return view.get(Revision, revision_id(service.id, service.revision))


# ------------------------------------------------------------------------ the stack's new spec


def _merge_specs(
    view: View,
    base: StackSpec,
    failed: StackSpec,
    restored: Mapping[str, ServiceSpec],
    retained: Mapping[str, Revision],
) -> StackSpec:
    """Return `base` merged with the retained services and their networks and dependencies."""
    if not retained:
        return replace(base, services=tuple(restored.values()))
    services = {**restored, **{name: row.spec for name, row in retained.items()}}
    used = {use.network for row in retained.values() for use in row.spec.task.networks}
    missing = sorted(used - {network.name for network in base.networks})
    stack = view.named(Stack, base.name)
    rows = (view.named(Network, name) for name in missing)
    networks = (row.spec for row in rows if row and stack and row.stack_id == stack.id)
    preserve_replicas = [
        name for name in base.preserve_replicas if name in restored.keys() - retained
    ]
    preserve_replicas += [name for name in failed.preserve_replicas if name in retained]
    dependencies = [edge for edge in base.dependencies if edge.service not in retained]
    dependencies += [edge for edge in failed.dependencies if edge.service in retained]
    return replace(
        base,
        services=tuple(services.values()),
        networks=(*base.networks, *networks),
        preserve_replicas=tuple(preserve_replicas),
        dependencies=_valid_dependencies(dependencies, services.keys()),
    )


def _valid_dependencies(
    dependencies: Iterable[Dependency], names: Collection[str]
) -> tuple[Dependency, ...]:
    """Drop dependencies on missing services, and dependencies that would form a cycle.

    The two revisions may order the same services in opposite ways.
    """
    valid: list[Dependency] = []
    for dependency in dependencies:
        if dependency.service not in names or dependency.on not in names:
            continue
        graph = TopologicalSorter[str]()
        for edge in (*valid, dependency):
            graph.add(edge.service, edge.on)
        try:
            graph.prepare()
        except CycleError:
            continue
        valid.append(dependency)
    return tuple(sorted(valid, key=lambda edge: (edge.service, edge.on)))


# ------------------------------------------------------------------------------------ messages


def _summarize(base: StackRevision, reasons: Mapping[str, str]) -> PartialRollback | None:
    if not reasons:
        return None
    # A revision in which a retained service is down is not a useful rollback target.
    earlier = base.partial if base.partial is not None and base.partial.failed else None
    return PartialRollback(
        services=tuple(reasons),
        rollback_to=base.number if earlier is None else earlier.rollback_to,
        message="; ".join(
            f"{name} stays on its new version because {reason}" for name, reason in reasons.items()
        ),
    )


def _availability(view: View, service: Service) -> str:
    """Describe whether a failed service is still serving. Crash-looping tasks do not count."""
    update = service.update
    serving = [
        task
        for task in view.tasks_of_service(service.id)
        if is_running(task)
        and update is not None
        and (task.revision != service.task_revision or task.slot not in update.failed_slots)
    ]
    if not serving:
        return "is down"
    return f"failed, with {len(serving)} task{'s' if len(serving) > 1 else ''} still running"
