"""Determines the stack's spec without some releases, and which ones a manual rollback undoes.

Each service gets a whole spec that it has had before. Fields are never merged.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence, Set
from dataclasses import dataclass
from itertools import groupby

from skep.domain.base import replace
from skep.domain.checks.groups import find_count_problems
from skep.domain.checks.service import check_stack
from skep.domain.exposure import get_declared, subtract
from skep.domain.options.option import with_value
from skep.domain.releases import is_same_version, step_jobs
from skep.domain.revisions import by_name, list_differences, with_services
from skep.domain.rows.objects import Revision
from skep.domain.rows.releases import Release, SpecChange
from skep.domain.rows.stacks import Stack, StackRevision
from skep.domain.rows.updates import RevisionOutcome
from skep.domain.spec.modes import with_replicas
from skep.domain.spec.service import ServiceSpec, StackSpec
from skep.errors import Rejected
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.tables import View
from skep.manager.workloads.resources.core.groups import pair_counts
from skep.manager.workloads.resources.core.stack_revisions import list_service_history, revisions_of
from skep.manager.workloads.stacks.core.handover.plan import find_lost_protection
from skep.manager.workloads.stacks.core.releases import records
from skep.manager.workloads.stacks.core.releases.downgrades import StorageHistory


@dataclass(frozen=True)
class Restoration:
    """The result of undoing releases."""

    releases: tuple[Release, ...]
    spec: StackSpec
    base: StackRevision
    """The revision that has the services of `spec`, or else the one before the releases."""
    predecessor: int
    """The stack's revision before the releases."""
    kept: tuple[str, ...]
    """The other services that differ from `base`, because other releases have changed them."""
    is_checked: bool
    """See `StackRevision.is_checked`."""
    conflict: str
    """Why the restored services cannot run together with the others, or ""."""


def restore_latest(view: View, stack: Stack) -> Restoration | None:
    """Undo what happened last, or return None if there is nothing to undo.

    Earlier releases are undone too while nothing would change, or a service would return to a
    version that has failed.
    """
    releases = [row for row in records.list_releases(view, stack.id) if row.predecessor]
    undone: list[Release] = []
    for _, group in groupby(releases, key=lambda row: row.number):
        undone += group
        specs = {change.name: change.before for release in undone for change in release.changes}
        if any(spec and _has_failed(spec, releases[len(undone) :]) for spec in specs.values()):
            continue
        restoration = restore(view, stack, undone)
        if _changes_anything(view, stack, restoration.spec, undone):
            return restoration
    return None


def _has_failed(spec: ServiceSpec, releases: Sequence[Release]) -> bool:
    """Return whether the latest release of a version has left its service failing."""
    for release in releases:
        for change in release.changes:
            new = change.after if change.name == spec.name else None
            if new and new != change.before and is_same_version(new, spec):
                return release.status.failed == spec.name
    return False


def list_later(view: View, stack: Stack, target: StackRevision) -> tuple[Release, ...]:
    """Return the releases that a rollback to a revision undoes.

    A return to a revision that was abandoned undoes none, and can itself be undone.
    """
    rows = () if target.outcome is not None else records.list_releases(view, stack.id)
    return tuple(row for row in rows if row.predecessor and row.number > target.number)


def check_target(view: View, stack: Stack, target: StackRevision) -> None:
    """Raise CallError if a revision declares a version that a rollback must not bring back.

    A revision also repeats what the stack file has declared for the services that it did not
    change, whatever has become of those versions.
    """
    listed = list_standing(view, stack)
    for spec in target.spec.services:
        service = records.find_service(view, stack.id, spec.name)
        history = [] if service is None else list_service_history(view, service)
        released = list_promoted(view, stack.id, spec.name, history)
        if service is None and (spec.name in listed or not released):
            released.append(listed.get(spec.name, spec))
        if spec.canary.is_enabled and not any(is_same_version(old, spec) for old in released):
            problem = "was aborted, or is not known to have been promoted"
        elif _was_withdrawn(spec, history, target.number):
            problem = "had already been rolled back"
        else:
            continue
        raise failed_precondition(
            f"revision {target.number} declares a version of {spec.name} that {problem}; choose "
            "another revision, deploy that version again, or roll the other services back: "
            f"skep service rollback SERVICE --to {target.number}"
        )


def list_promoted(
    view: View, stack_id: str, name: str, history: Iterable[Revision]
) -> list[ServiceSpec]:
    """Return the specs of a service that need no promotion, given its `list_service_history`."""
    others = (None, RevisionOutcome.ABORTED, RevisionOutcome.NEVER_PROMOTED, RevisionOutcome.FAILED)
    changes = (c for row in view.releases_of(stack_id) if row.predecessor for c in row.changes)
    committed = [change.before for change in changes if change.before and change.name == name]
    return committed + [row.spec for row in history if row.outcome not in others]


def _was_withdrawn(spec: ServiceSpec, history: Sequence[Revision], number: int) -> bool:
    """Return whether a service had a version rolled back by revision `number`, and lacks it now."""
    earlier = [row for row in history if row.number <= number]
    last = next((row for row in earlier if is_same_version(row.spec, spec)), None)
    if last is None or last is earlier[0] or is_same_version(history[0].spec, spec):
        return False
    return last.outcome is RevisionOutcome.ROLLED_BACK


def restore(
    view: View, stack: Stack, releases: Sequence[Release], retained: Sequence[ServiceSpec] = ()
) -> Restoration:
    """Undo releases, which are sorted latest first. The `retained` specs stay in the stack."""
    changes = {change.name: change for release in releases for change in release.changes}
    undone = (*_list_diverged(view, stack), *changes.values())
    restored = {change.name: _get_declared(change) for change in undone}
    specs = {**by_name((*stack.spec.services, *retained)), **restored}
    origin = next((row for row in reversed(releases) if row.settings), None)
    old = stack.spec if origin is None or origin.settings is None else origin.settings
    ids, reverted = {release.id for release in releases}, set(changes)
    others = (row for row in view.releases_of(stack.id) if row.id not in ids and row.predecessor)
    # The rest of the stack file returns too, unless a later deploy has declared it again.
    is_last = origin is not None and not any(
        r.settings and r.number > origin.number for r in others
    )
    if is_last:
        orphans = (s for s in old.services if records.find_service(view, stack.id, s.name))
        specs = {**specs, **{spec.name: spec for spec in orphans if spec.name not in specs}}
        reverted = specs.keys() - {s.name for spec in retained for s in (spec, *step_jobs(spec))}
    services = by_name(filter(None, specs.values()))
    spec = _combine(old, stack.spec, services, reverted, is_last=is_last)
    if any(find_count_problems(spec.services)):
        # Only some members of a group are restored.
        spec = pair_counts(view, spec, lambda _: True, is_rollback=True)

    history = revisions_of(view, stack)
    first = min(release.predecessor or stack.revision for release in releases)
    base = next((row for row in history if row.number <= first), history[-1])
    good = (row for row in history if row.outcome is None and row.abandoned_at_ns is None)
    base = next((row for row in (base, *good) if not list_differences(row.spec, spec)), base)
    own = {*changes, *(s.name for item in retained for s in (item, *step_jobs(item)))}
    edges = (edge for edge in stack.spec.dependencies if edge.service not in reverted)
    broken = (edge for edge in edges if origin and edge.on in changes and edge.on not in services)
    conflict = next((f"{edge.service} depends on {edge.on}" for edge in broken), "")
    return Restoration(
        releases=tuple(releases),
        spec=spec,
        base=base,
        predecessor=first,
        kept=tuple(sorted(list_differences(base.spec, spec) - own)),
        is_checked=history[0].is_checked and base.is_checked,
        conflict=conflict or find_rival(view, stack, undone) or _find_invalidity(spec),
    )


def find_dropped_protection(restoration: Restoration) -> str:
    """Describe a protected route of a service that was down when a deploy dropped it, or "".

    Such a service is not part of the release, so undoing the release does not bring it back.
    """
    left = (s for row in restoration.releases if row.settings for s in row.settings.services)
    restored = restoration.spec.services
    names = {spec.name for spec in restored}
    name = find_lost_protection((spec for spec in left if spec.name not in names), restored)
    return name and f"a host would lose a protected route of {name}"


def list_standing(view: View, stack: Stack) -> dict[str, ServiceSpec]:
    """Return a stack's specs by name. If it is down, they are the last released ones."""
    last = (change.before for change in _list_diverged(view, stack) if change.before)
    return by_name((*stack.spec.services, *last))


def _list_diverged(view: View, stack: Stack) -> Iterator[SpecChange]:
    """For a stack that is down, yield the changes from its last released specs to those listed."""
    listed = by_name(stack.spec.services)
    releases = records.list_releases(view, stack.id) if stack.is_down else []
    for name, change in {c.name: c for row in reversed(releases) for c in row.changes}.items():
        if name in listed and change.before and change.before == change.after:
            yield replace(change, after=listed[name])


def _get_declared(change: SpecChange) -> ServiceSpec | None:
    """Return the spec before a change as the stack lists it, which is without any scaling."""
    spec, count = change.before, change.declared_replicas
    return spec if spec is None or count is None or spec.autoscale else with_replicas(spec, count)


def _combine(
    old: StackSpec,
    new: StackSpec,
    services: Mapping[str, ServiceSpec],
    reverted: Set[str],
    *,
    is_last: bool,
) -> StackSpec:
    """Return a stack in which the `reverted` services have their old settings, and no others."""
    main, other = (old, new) if is_last else (new, old)
    edges = [edge for edge in old.dependencies if edge.service in reverted]
    edges += (edge for edge in new.dependencies if edge.service not in reverted)
    preserved = reverted & {*old.preserve_replicas} | {*new.preserve_replicas} - reverted
    tasks = [spec.task for spec in services.values()]
    networks = {use.network for task in tasks for use in task.networks}
    networks -= {network.name for network in main.networks}
    volumes = {mount.source for task in tasks for mount in task.run.mounts}
    volumes -= set(main.external_volumes)
    combined = replace(
        main,
        dependencies=tuple(edges),
        preserve_replicas=tuple(name for name in services if name in preserved),
        networks=(*main.networks, *(item for item in other.networks if item.name in networks)),
        external_volumes=(
            *main.external_volumes,
            *(v for v in other.external_volumes if v in volumes),
        ),
        omitted=tuple(name for name in main.omitted if name not in services),
    )
    return with_services(combined, services.values())


def _changes_anything(view: View, stack: Stack, spec: StackSpec, undone: Sequence[Release]) -> bool:
    """Return whether restoring `spec` changes the services of `undone`, or the stack's spec."""

    def describe(source: StackSpec, services: Iterable[ServiceSpec]) -> object:
        kept = {*source.preserve_replicas, *(s.name for s in source.services if s.autoscale)}
        return (
            {with_value(replace(s, replicas=0), "task.force_update", 0) for s in services},
            {(s.name, s.replicas) for s in source.services if s.name not in kept},
            {*source.dependencies, *source.networks, *source.preview_allow, source.watch_ns},
        )

    changes = [change for release in reversed(undone) for change in release.changes]
    rows = (records.find_service(view, stack.id, change.name) for change in changes)
    last = (change.after for change in changes if change.after and stack.is_down)
    running = by_name((*stack.spec.services, *last, *(row.spec for row in rows if row))).values()
    restored = describe(spec, spec.services)
    return any(restored != describe(stack.spec, specs) for specs in (stack.spec.services, running))


def find_rival(view: View, stack: Stack, undone: Iterable[SpecChange]) -> str:
    """Describe storage or traffic of a restored service that another has taken, or return ""."""
    changes = {change.name: change for change in undone}
    specs = (*stack.spec.services, *(row.spec for row in records.list_services(view, stack.id)))
    others = list(dict.fromkeys(spec for spec in specs if spec.name not in changes))
    # The specs before a release that has replaced others may never have run together.
    others += (change.before for change in changes.values() if change.before)
    history = StorageHistory(view, stack)

    def list_shared(first: ServiceSpec | None, second: ServiceSpec | None) -> Iterator[str]:
        if first and second and not (first.mode.is_job or second.mode.is_job):
            if history.is_shared(first, second):
                yield "storage"
            if subtract(get_declared(first), get_declared(second)) != get_declared(first):
                yield "traffic"

    for name, change in changes.items():
        released = set(_list_released(change))
        for other in (spec for spec in others if spec.name != name) if released else ():
            for resource in list_shared(change.before, other):
                # Services that a deploy has declared side by side share it on purpose.
                intended = (list_shared(r.get(name), r.get(other.name)) for r in history.deployed)
                if resource in released and not any(resource in shared for shared in intended):
                    return f"{other.name} has taken over the {resource} of {name}"
    return ""


def _list_released(change: SpecChange) -> Iterator[str]:
    """Yield the kinds of resources that a change may have left to other services."""
    old, new = change.before, change.after
    if old and (not new or old.task.run.mounts != new.task.run.mounts):
        yield "storage"
    if old and (not new or not subtract(get_declared(old), get_declared(new)).is_empty):
        yield "traffic"


def _find_invalidity(spec: StackSpec) -> str:
    try:
        check_stack(spec)
    except Rejected as error:
        return f"the stack would be invalid ({error})"
    return ""
