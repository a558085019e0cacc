"""Ablations of the safeguards for overlapping monitor periods."""

from __future__ import annotations

import pytest

from skep.domain.spec.order import DependencyGraph
from skep.manager.orchestration.orchestrator.core import snapshot
from skep.manager.workloads.stacks.core.releases.dependencies import MonitorOverlap
from tests.sim.ablations.ablation import Ablation


def _overlapping_everything(patch: pytest.MonkeyPatch) -> None:
    """Assume that a rollback undoes every change."""
    patch.setattr(MonitorOverlap, "_is_reversible", lambda *_: True)


def _awaiting_direct_dependencies(patch: pytest.MonkeyPatch) -> None:
    """Wait only for the monitor periods of direct dependencies."""

    def find_direct(graph: DependencyGraph, name: str) -> set[str]:
        return set(graph._dependencies.get(name, ()))

    patch.setattr(DependencyGraph, "find_dependencies", find_direct)


def _restoring_at_once(patch: pytest.MonkeyPatch) -> None:
    """Start the restored tasks of dependents while the failed service is still down."""
    patch.setattr(snapshot, "awaits_restored_dependency", lambda *_: False)


_SCENARIO = "overlapping-monitors"

OVERLAP = {
    "a step that cannot be undone waits for monitor periods": Ablation(
        _overlapping_everything, _SCENARIO, range(1), ("cannot be undone, but starts while",)
    ),
    "a step that cannot be undone waits for indirect dependencies": Ablation(
        _awaiting_direct_dependencies, _SCENARIO, range(1), ("starts while api is monitored",)
    ),
    "a rollback restores the failed service before its dependents": Ablation(
        _restoring_at_once, _SCENARIO, range(1), ("is restored before",)
    ),
}
