"""Ablations of the safeguards that place groups, and keep them with their data."""

from __future__ import annotations

from functools import partial

import pytest

from skep.manager.operations.moves.core import planning
from skep.manager.orchestration.scheduler import actor
from skep.manager.orchestration.scheduler.core import filters, place
from skep.manager.orchestration.scheduler.core.load import NodeLoad
from skep.manager.orchestration.scheduler.core.volumes import VolumeLocations
from skep.manager.workloads.mounts.core import adoption
from tests.sim.ablations.ablation import Ablation
from tests.sim.cluster.databases import Kind, Role
from tests.sim.environment.world import Scenario
from tests.sim.scenarios.group_placement import (
    LEFT_BEHIND,
    NOT_REPLACED,
    SPLIT,
    distant_data,
    full_node,
    split_data,
)
from tests.sim.scenarios.replacements import replace_safely

_CRASH = partial(replace_safely, way="crash", role=Role.DEPENDENT, kinds=(Kind.LOCAL, Kind.SHARED))


def _ignore_data_of_members(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(VolumeLocations, "_restrict_group", VolumeLocations._restrict_alone)
    # Otherwise, the group would keep moving until it happened to reach its data.
    patch.setattr(VolumeLocations, "restrict_as_member", lambda _, requirements: requirements)


def _ignore_owners(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(place._Placer, "_follow_owners", lambda *_: None)
    patch.setattr(VolumeLocations, "_restrict_to_owners", VolumeLocations._restrict_alone)


def _replace(target: object, name: str, value: object, scenario: Scenario, word: str) -> Ablation:
    return Ablation(lambda patch: patch.setattr(target, name, value), scenario, range(1), (word,))


GROUP_PLACEMENT = {
    "the root's node suits every member": _replace(
        filters, "_first_failed_in_group", filters._first_failed, full_node, NOT_REPLACED
    ),
    "capacity is kept for a dependent": _replace(
        NodeLoad, "_claim", lambda *_: None, full_node, NOT_REPLACED
    ),
    "a new root takes over the capacity of the old dependents": _replace(
        NodeLoad, "list_unclaimed", lambda *_: [], full_node, NOT_REPLACED
    ),
    "an instance is prepared in place of its predecessor": _replace(
        actor, "find_root_task", lambda _, task: task, full_node, NOT_REPLACED
    ),
    "the root follows the data of its dependents": Ablation(
        _ignore_data_of_members, _CRASH, range(1), ("all databases run",)
    ),
    "a bound task runs on the node of its owners": Ablation(
        _ignore_owners, _CRASH, range(1), ("the group is split",)
    ),
    "a group with data on different nodes is rejected": _replace(
        adoption, "find_split_groups", lambda *_: (), split_data, SPLIT
    ),
    "a new member follows the data of its group": _replace(
        VolumeLocations, "_instance_pin", lambda *_: None, distant_data, "not converged"
    ),
    "a move takes the volumes of all members": _replace(
        planning, "name_root", lambda _, name: name, split_data, "cannot run on node w3"
    ),
    "a move stops the whole instance": _replace(
        planning, "list_companions", lambda *_: [], split_data, LEFT_BEHIND
    ),
}
