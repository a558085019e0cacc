"""Ablations of the pacing of replacements after a mass loss."""

from __future__ import annotations

import pytest

from skep.domain import mass_loss
from skep.domain.base import SECOND_NS, replace
from skep.domain.rows.updates import UpdateStatus
from skep.manager.orchestration.dispatcher.core.liveness import Liveness
from skep.manager.orchestration.endpoints.core import projection
from skep.manager.orchestration.orchestrator.core import eviction, pacing, progress, rollout
from skep.manager.orchestration.orchestrator.core.slots import Slot
from skep.manager.orchestration.orchestrator.core.snapshot import Snapshot
from tests.sim.ablations.ablation import Ablation


def _replace_at_once(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(eviction, "defer_replacement", lambda *_: False)


def _count_only_down_nodes(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Liveness, "overdue", lambda self, now: set())


def _ignore_priority(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(mass_loss, "HOLD_NS", 0)
    patch.setattr(pacing, "_priority", lambda candidate: -candidate.covered)


def _ignore_deadline(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(mass_loss, "ALL_TASKS_WITHIN_NS", 10**6 * SECOND_NS)


def _continue_rollouts(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(rollout._Rollout, "_find_paced", lambda _: set())


def _count_wait_toward_deadline(patch: pytest.MonkeyPatch) -> None:
    deadline_ns = progress._deadline_ns

    def unpaced(snapshot: Snapshot, slot: Slot, status: UpdateStatus) -> int:
        tasks = tuple(replace(task, is_paced=False) for task in slot.tasks)
        return deadline_ns(snapshot, Slot(slot.number, tasks, slot.target), status)

    patch.setattr(progress, "_deadline_ns", unpaced)


def _drop_lost_backends(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(projection, "_with_last_resort", lambda service, tasks, nodes: tasks)


MASS_LOSS = {
    "paced tasks are backends of last resort": Ablation(
        _drop_lost_backends, "mass-partition", range(1), ("has no backends",)
    ),
    "replacements are paced": Ablation(
        _replace_at_once, "mass-partition", range(1), ("does not report the pacing",)
    ),
    "silent nodes count toward a mass loss": Ablation(
        _count_only_down_nodes, "mass-partition", range(1), ("partition moved", "does not report")
    ),
    "services without a task go first": Ablation(
        _ignore_priority, "mass-failure", range(1), ("has a task again", "repaired before")
    ),
    "pacing has a deadline": Ablation(
        _ignore_deadline, "mass-failure", range(1), ("the loss is repaired",)
    ),
    "updates wait while replacements are paced": Ablation(
        _continue_rollouts, "mass-loss-in-rollout", (1,), ("the update went on",)
    ),
    "pacing does not fail an update": Ablation(
        _count_wait_toward_deadline,
        "mass-loss-in-rollout",
        range(1),
        ("failed the update", "the update went on"),
    ),
}
