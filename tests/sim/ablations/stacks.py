"""Safeguards of updates of whole stacks."""

from __future__ import annotations

import pytest

from skep.manager.authorization.core.previews import admission
from skep.manager.orchestrator.core import downgrades
from skep.manager.stacks.core import dependencies, partial_rollback, stack_rollback
from tests.sim.ablations.ablation import Ablation


def _open(patch: pytest.MonkeyPatch) -> None:
    """Services don't wait for others."""
    patch.setattr(dependencies.DependencyChecker, "wait_reason", lambda *_: "")


def _mixed(patch: pytest.MonkeyPatch) -> None:
    """After a failure, only the service that failed returns to its earlier release."""
    patch.setattr(stack_rollback, "_roll_back_service", lambda *_: None)


def _unchecked_previews(patch: pytest.MonkeyPatch) -> None:
    """Writes to a preview are not checked."""
    patch.setattr(admission, "check_writes", lambda *_: None)


def _downgrading(patch: pytest.MonkeyPatch) -> None:
    """A rollback restores every service, whatever has written to its storage."""
    patch.setattr(partial_rollback, "protected_revision", lambda *_: None)


def _trusting_reports(patch: pytest.MonkeyPatch) -> None:
    """Only tasks that were reported healthy count as started."""
    patch.setattr(downgrades, "may_have_started", lambda task: task.healthy_at_ns is not None)


STACKS = {
    "previews cannot reach production": Ablation(
        _unchecked_previews, "previews", range(1), ("has production's alias",)
    ),
    "a rollback leaves a service with storage on its new version": Ablation(
        _downgrading, "migrated-data", range(4), ("starts on data of release",)
    ),
    "a task that was allowed to start counts as started": Ablation(
        _trusting_reports, "migrated-data", range(4), ("starts on data of release",)
    ),
    "services wait for what they need": Ablation(
        _open, "stacks", range(1), ("is released before",)
    ),
    "a failed release is taken back as a whole": Ablation(
        _mixed, "stacks", range(4), ("doesn't run what its stack says", "did not restore")
    ),
}
