"""Dependencies between the services of a stack, as in Compose's `depends_on`."""

from __future__ import annotations

import enum
from collections.abc import Iterable, Mapping, Sequence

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


class DependencyGraph:
    """Finds the direct and indirect dependencies and dependents of a stack's services."""

    def __init__(self, order: Iterable[Dependency]) -> None:
        self._dependencies: dict[str, list[str]] = {}
        self._dependents: dict[str, list[str]] = {}
        for dependency in order:
            self._dependencies.setdefault(dependency.service, []).append(dependency.on)
            self._dependents.setdefault(dependency.on, []).append(dependency.service)

    def find_dependencies(self, name: str) -> set[str]:
        """Return the services that a service depends on."""
        return _find_reachable(self._dependencies, name)

    def find_dependents(self, name: str) -> set[str]:
        """Return the services that depend on a service."""
        return _find_reachable(self._dependents, name)


def _find_reachable(edges: Mapping[str, Sequence[str]], start: str) -> set[str]:
    reached, pending = {start}, [start]
    while pending:
        targets = set(edges.get(pending.pop(), ())) - reached
        reached |= targets
        pending += targets
    return reached - {start}
