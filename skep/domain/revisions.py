"""Distinguishes the releases of a service from changes to its replica count."""

from __future__ import annotations

from skep.domain.base import replace
from skep.domain.spec.service import ServiceSpec


def is_same_release(old: ServiceSpec, new: ServiceSpec) -> bool:
    """Return whether two specs are equal apart from their replica counts."""
    return replace(old, replicas=new.replicas) == new
