"""Ablations of the safeguards for stack updates."""

from __future__ import annotations

import pytest

from skep.domain.crashes import CrashFinder
from skep.manager.operations.recovery.core import progress
from skep.manager.orchestration.orchestrator.core import downgrades
from skep.manager.orchestration.services import revisions
from skep.manager.workloads.authorization.core.previews import admission
from skep.manager.workloads.stacks.core import removal
from skep.manager.workloads.stacks.core.releases import (
    dependencies,
    rollback,
    watch,
)
from tests.sim.ablations.ablation import Ablation


def _ignore_dependencies(patch: pytest.MonkeyPatch) -> None:
    """Start services without waiting for their dependencies."""
    patch.setattr(dependencies.DependencyChecker, "wait_reason", lambda *_: "")


def _roll_back_only_failed_service(patch: pytest.MonkeyPatch) -> None:
    """After a failure, roll back only the service that failed."""
    restore = rollback._restore
    patch.setattr(
        rollback,
        "_restore",
        lambda tx, row, *rest: (
            bool(row.update and row.update.state.is_paused) and restore(tx, row, *rest)
        ),
    )


def _unchecked_previews(patch: pytest.MonkeyPatch) -> None:
    """Skip the checks on writes to a preview."""
    patch.setattr(admission, "check_writes", lambda *_: None)


def _downgrading(patch: pytest.MonkeyPatch) -> None:
    """Roll back every service, even if a newer version has written to its storage."""
    patch.setattr(rollback, "protected_revision", lambda *_: None)


def _trusting_reports(patch: pytest.MonkeyPatch) -> None:
    """Count a task as started only once it was reported healthy."""
    patch.setattr(downgrades, "may_have_started", lambda task: task.healthy_at_ns is not None)


def _unwatched(patch: pytest.MonkeyPatch) -> None:
    """Do not watch a release after its rollout."""
    patch.setattr(watch, "start", lambda _, __, release: release)


def _blaming_dependents(patch: pytest.MonkeyPatch) -> None:
    """Count crashes even while a dependency is down."""
    patch.setattr(CrashFinder, "find_dependencies", lambda *_: ())


def _releasing_all(patch: pytest.MonkeyPatch) -> None:
    """After a cluster restore, start services even if their dependencies have no data."""
    patch.setattr(progress, "find_waiting_services", lambda *_: set())


def _counting_separately(patch: pytest.MonkeyPatch) -> None:
    """Number the revisions of each service consecutively."""
    patch.setattr(revisions, "next_service_number", lambda _, __, current, ___: current + 1)


def _continuing_release(patch: pytest.MonkeyPatch) -> None:
    """Let a release continue after its stack has been taken down."""
    patch.setattr(removal, "_interrupt", lambda *_: None)


def _unordered_teardown(patch: pytest.MonkeyPatch) -> None:
    """Remove services without waiting for their dependents."""
    patch.setattr(removal, "find_needed", lambda *_: set())


def _deploying_during_teardown(patch: pytest.MonkeyPatch) -> None:
    """Accept a deploy of a service that is about to be removed."""
    patch.setattr(removal, "check_finished", lambda *_: None)


STACKS = {
    "taking a stack down ends its release": Ablation(
        _continuing_release, "teardown", range(2), ("did not stay down",)
    ),
    "a service is taken down after its dependents": Ablation(
        _unordered_teardown, "teardown", range(2), ("before its dependent",)
    ),
    "a deploy waits until the stack is down": Ablation(
        _deploying_during_teardown, "teardown", range(2), ("about to be removed",)
    ),
    "a stack and its services share one sequence of numbers": Ablation(
        _counting_separately, "stacks", range(4), ("of an earlier stack revision",)
    ),
    "a restored service waits for the data of its dependencies": Ablation(
        _releasing_all, "recovery", range(1), ("data was missing",)
    ),
    "a release is watched after its rollout": Ablation(
        _unwatched, "watched-releases", range(2), ("the crashing release is rolled back",)
    ),
    "the watch ignores crashes while a dependency is down": Ablation(
        _blaming_dependents, "watched-releases", range(2), ("while its dependency was down",)
    ),
    "previews cannot reach production": Ablation(
        _unchecked_previews, "previews", range(1), ("has production's alias",)
    ),
    "a rollback leaves a service with storage on its new version": Ablation(
        _downgrading, "migrated-data", range(4), ("starts on data of release",)
    ),
    "a task that was allowed to start counts as started": Ablation(
        _trusting_reports, "migrated-data", range(4), ("starts on data of release",)
    ),
    "services wait for their dependencies": Ablation(
        _ignore_dependencies, "stacks", range(1), ("is released before",)
    ),
    "a failed release rolls back the whole stack": Ablation(
        _roll_back_only_failed_service,
        "stacks",
        range(4),
        ("does not match its stack's spec", "did not restore"),
    ),
}
