"""Ablations of the safeguards against cloned node state."""

from __future__ import annotations

import pytest

from skep.domain.rows.nodes import Node
from skep.manager.orchestration.dispatcher.core import machines
from skep.worker.agent.lineage import Lineage
from skep.worker.core.agent import AgentCore
from tests.sim.ablations.ablation import Ablation


def _forget_duplicates(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(machines, "find_duplicate", lambda *_: None)
    # Otherwise each attempt would add a record.
    patch.setattr(machines, "DUPLICATES_LIMIT", 2)


def _trust_copied_state(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Lineage, "_matches_saved_identity", lambda _: True)


def _ignore_fingerprints(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(machines, "_has_other_fingerprint", lambda *_: False)


def _skip_fencing(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(machines, "find_unfenced_task", lambda *_: None)


def _forget_previous_machine(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(machines, "RETURN_WITHIN_NS", 0)


def _keep_tasks_when_rejected(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(AgentCore, "drop_all", lambda *_: [])


def _serve_all_netproxies(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Node, "is_duplicate_address", lambda *_: False)


_COPY_RUNS = ("the copy w6 starts", "the copy w7 starts")

DUPLICATES = {
    # A recorded duplicate stays locked out, even at the original's address.
    "recorded duplicates": Ablation(_forget_duplicates, "duplicates", range(2), _COPY_RUNS),
    # A copy starts none of the tasks in its copied state.
    "copied assignments": Ablation(_trust_copied_state, "duplicates", range(2), _COPY_RUNS),
    # Managers do not serve a duplicate's netproxy.
    "duplicate netproxies": Ablation(
        _serve_all_netproxies, "duplicates", range(2), ("netproxy of a duplicate",)
    ),
    # A copy on another machine is detected even while the original is offline.
    "fingerprints": Ablation(_ignore_fingerprints, "duplicate-accepted", range(2), _COPY_RUNS),
    # A node moves to another machine only once its exclusive tasks are certain to have stopped.
    "fencing between machines": Ablation(
        _skip_fencing, "duplicate-accepted", range(2), ("db runs twice",)
    ),
    # A machine that is no longer the node stops its tasks.
    "former nodes": Ablation(
        _keep_tasks_when_rejected, "duplicate-accepted", range(2), ("stops its tasks",)
    ),
    # The original reclaims the node from an exact copy.
    "returning originals": Ablation(
        _forget_previous_machine, "original-returns", range(2), ("db runs on w1",)
    ),
}
