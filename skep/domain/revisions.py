"""Distinguishes the releases of a service from changes to its replica count."""

from __future__ import annotations

from skep.domain.base import replace
from skep.domain.fencing import without_default_fencing
from skep.domain.spec.service import ServiceSpec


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
