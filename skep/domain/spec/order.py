"""Dependencies between the services of a stack, as in Compose's `depends_on`."""

from __future__ import annotations

import enum
from collections.abc import Iterable, Mapping, Sequence
from typing import TypeVar

from skep.domain.base import Struct

N = TypeVar("N")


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
        return self.with_dependencies((name,)) - {name}

    def with_dependencies(self, names: Iterable[str]) -> set[str]:
        """Return the named services, and all that they depend on."""
        return find_reachable(self._dependencies, names)

    def find_dependents(self, name: str) -> set[str]:
        """Return the services that depend on a service."""
        return find_reachable(self._dependents, (name,)) - {name}


def find_reachable(edges: Mapping[N, Sequence[N]], starts: Iterable[N]) -> set[N]:
    """Return the `starts`, and all nodes of a graph that can be reached from them."""
    pending = list(reached := set(starts))
    while pending:
        targets = set(edges.get(pending.pop(), ())) - reached
        reached |= targets
        pending += targets
    return reached
