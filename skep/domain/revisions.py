"""Compares the revisions of a service, and relates their numbers to its stack's."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from skep.domain.base import replace
from skep.domain.fencing import without_default_fencing
from skep.domain.rows.objects import Revision
from skep.domain.rows.stacks import StackRevision
from skep.domain.spec.service import RunSpec, ServiceSpec, StackSpec, with_digest_of


def is_same_release(old: ServiceSpec, new: ServiceSpec) -> bool:
    """Return whether two specs are equal apart from their replica counts."""
    return replace(old, replicas=new.replicas) == new


def is_same_definition(old: ServiceSpec, new: ServiceSpec) -> bool:
    """Return whether two specs differ only by scaling, a restart, or defaults that Skep adds.

    Any other field counts as a change, including fields that are added later.
    """
    old, new = without_default_fencing(old), without_default_fencing(new)
    return old.queue_source == new.queue_source and new == replace(
        old,
        replicas=new.replicas,
        autoscale=new.autoscale,
        written_defaults=new.written_defaults,
        task=replace(old.task, force_update=new.task.force_update),
    )


def list_differences(first: StackSpec, second: StackSpec) -> set[str]:
    """Return the services that only one stack has, or that the two define differently."""
    ours, theirs = by_name(first.services), by_name(second.services)
    same = (n for n in ours.keys() & theirs.keys() if is_same_definition(ours[n], theirs[n]))
    return {*ours, *theirs}.difference(same)


def without_digests(stack: StackSpec) -> StackSpec:
    """Clear image digests. The manager overwrites them, so they cannot identify a revision."""
    services = (with_digest_of(spec, RunSpec()) for spec in stack.services)
    return replace(stack, services=tuple(services))


def is_service_number(revisions: Sequence[StackRevision], number: int) -> bool:
    """Return whether a stack's retained revisions have left a number to individual services."""
    is_later = all(row.number < number for row in revisions)
    return is_later or any(0 < row.predecessor < number < row.number for row in revisions)


def resolve_revision(
    revisions: Iterable[Revision], stack_revisions: Iterable[StackRevision], number: int
) -> Revision | None:
    """Return the revision of a service that a number stands for, or None if there is none.

    A stack revision that did not change the service stands for the revision that it left in place.
    """
    specs = [spec for row in stack_revisions if row.number == number for spec in row.spec.services]
    for row in sorted((r for r in revisions if r.number <= number), key=lambda row: -row.number):
        if row.number == number or any(is_same_definition(row.spec, spec) for spec in specs):
            return row
    return None


def by_name(specs: Iterable[ServiceSpec]) -> dict[str, ServiceSpec]:
    """Index service specs by name."""
    return {spec.name: spec for spec in specs}


def with_services(stack: StackSpec, specs: Iterable[ServiceSpec]) -> StackSpec:
    """Return a stack with these services, and without the settings that refer to any others."""
    own = by_name(specs)
    return replace(
        stack,
        services=tuple(own.values()),
        dependencies=tuple(d for d in stack.dependencies if d.service in own and d.on in own),
        preserve_replicas=tuple(name for name in stack.preserve_replicas if name in own),
    )
