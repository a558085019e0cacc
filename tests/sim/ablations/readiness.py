"""Ablations of the safeguards around readiness and leader checks."""

from __future__ import annotations

import pytest

from skep.domain.base import replace
from skep.domain.rows.objects import TaskStatus
from skep.domain.rows.states import TaskState
from skep.manager.orchestration.dispatcher.core import statuses
from skep.manager.orchestration.orchestrator.core import eviction, slots
from skep.worker.core.checks import TaskChecks
from tests.sim.ablations.ablation import Ablation


def _ignore_readiness(patch: pytest.MonkeyPatch) -> None:
    def may_be_available(status: TaskStatus) -> bool:
        return status.state is TaskState.RUNNING and status.is_healthy

    patch.setattr(TaskStatus, "may_be_available", property(may_be_available))


def _discard_unready_tasks(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(eviction, "is_live", slots.is_running)


def _trust_saved_claims(patch: pytest.MonkeyPatch) -> None:
    start = TaskChecks.start_leader_check
    patch.setattr(
        TaskChecks,
        "start_leader_check",
        lambda self, assignment, status, now: (
            status.state is not TaskState.RUNNING and start(self, assignment, status, now)
        ),
    )


def _ignore_age_of_claims(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(statuses, "_with_status", lambda task, status, _: replace(task, status=status))


READINESS = {
    # If two tasks claim to lead, the later claim wins.
    "latest claim to lead": Ablation(
        _ignore_age_of_claims, "readiness", range(2), ("a stale claim to lead",)
    ),
    # An unready task receives no traffic.
    "readiness gates traffic": Ablation(
        _ignore_readiness, "readiness", range(2), ("does not follow readiness",)
    ),
    # An unready task on an ineligible node keeps running until it has a successor.
    "unready tasks are kept": Ablation(
        _discard_unready_tasks, "readiness", range(2), ("replaced for being unready",)
    ),
    # A restarted agent resumes the leader check.
    "leader check after a restart": Ablation(
        _trust_saved_claims, "readiness", range(2), ("the checks are reported",)
    ),
}
