"""Ablations of the order in which a node starts and stops the members of a group."""

from __future__ import annotations

import pytest

from skep.worker.core import task
from skep.worker.core.groups import Groups
from skep.worker.core.membership import Membership
from tests.sim.ablations.ablation import Ablation


def _ablate(target: object, name: str, value: object, error: str) -> Ablation:
    def remove(patch: pytest.MonkeyPatch) -> None:
        patch.setattr(target, name, value)

    return Ablation(remove, "group-order", range(1), (error,))


GROUP_ORDER = {
    "a dependent waits for its owner's health": _ablate(
        task.TaskMachine,
        "can_be_joined",
        property(lambda machine: machine.status.pid is not None),
        "before its owner has become healthy",
    ),
    "an owner waits for its dependents": _ablate(
        Membership, "evict", lambda *_: False, "before its dependents have exited"
    ),
    "a node stops dependents without a leader": _ablate(
        Groups, "_list_stop_budgets", lambda *_: (), "stops without a leader"
    ),
    "an owner's exit is not a failure of its dependents": _ablate(
        task, "blame_owner", lambda stop, _: stop, "failed because of their owner"
    ),
}
