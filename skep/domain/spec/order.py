"""Dependencies between the services of a stack, as in Compose's `depends_on`."""

from __future__ import annotations

import enum
from collections.abc import Sequence

from skep.domain.base import Struct


class Condition(enum.Enum):
    """The condition that a dependency must meet before the dependent service is deployed."""

    STARTED = "service_started"
    HEALTHY = "service_healthy"
    COMPLETED = "service_completed_successfully"


class Dependency(Struct, frozen=True, kw_only=True):
    """Deploys `service` only after `on`, another service of the stack, meets the condition."""

    service: str
    on: str
    condition: Condition = Condition.STARTED
    is_required: bool = True
    """If false, `on` may also fail or be missing."""
    is_restarted: bool = False
    """Restart the tasks of `service` after the tasks of `on` are replaced."""


def optional_dependencies(order: Sequence[Dependency]) -> frozenset[str]:
    """Return the services that are depended on only as optional dependencies."""
    required = {dependency.on for dependency in order if dependency.is_required}
    return frozenset(dependency.on for dependency in order) - required
