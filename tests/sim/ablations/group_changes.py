"""Ablations of the rules for changing services that share namespaces."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from skep.manager.orchestration.orchestrator.core import snapshot
from skep.manager.workloads.authorization.core.locks import Locks
from skep.manager.workloads.resources.core import groups
from skep.manager.workloads.stacks.core.releases import progress
from skep.manager.workloads.stacks.core.releases.dependencies import GroupOrder
from tests.sim.ablations.ablation import Ablation
from tests.sim.scenarios.group_changes import ACCEPTED, KEPT, MIXED, UNPAIRED


def _ablate(target: object, name: str, replacement: Callable[..., object], error: str) -> Ablation:
    def remove(patch: pytest.MonkeyPatch) -> None:
        patch.setattr(target, name, replacement)

    return Ablation(remove, "group-changes", range(1), (error,))


GROUP_CHANGES = {
    "an owner waits for the dependencies of its dependents": _ablate(
        GroupOrder, "list_companions", lambda *_: [], MIXED
    ),
    "a dependent does not wait for its owner's update": _ablate(
        GroupOrder, "is_left_to_nodes", lambda *_: False, "the update finishes"
    ),
    "a pruned dependent makes way for new members": _ablate(
        progress, "list_displaced", lambda *_: [], KEPT
    ),
    "the global services of a stack number the nodes alike": _ablate(
        snapshot, "_read_stack_slots", lambda *_: {}, "stops serving"
    ),
    "members scale together": _ablate(groups, "scale_partners", lambda *_: [], UNPAIRED),
    "every write leaves groups valid": _ablate(groups, "check_groups", lambda *_: None, ACCEPTED),
    "no service leaves an owner that changes": _ablate(
        groups, "_check_membership", lambda *_: None, f"an owner that changes {ACCEPTED}"
    ),
    "a stack with an admin's service is read-only for its deployers": _ablate(
        Locks, "find_stack", lambda *_: "", f"a deployer's edit {ACCEPTED}"
    ),
}
