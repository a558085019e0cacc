"""Ablations of the orchestrator's safeguards for services that share namespaces."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from skep.domain.rows.objects import Task
from skep.manager.orchestration.orchestrator.core import (
    disruptions,
    eviction,
    following,
    progress,
    reconcile,
    rollout,
    slots,
    snapshot,
)
from skep.manager.orchestration.orchestrator.core.membership import Membership
from skep.manager.orchestration.orchestrator.core.snapshot import Snapshot
from skep.manager.orchestration.orchestrator.core.watchers import Watchers
from skep.manager.orchestration.services import revisions
from tests.sim.ablations.ablation import Ablation
from tests.sim.scenarios.groups import SCRIPTED

Remove = Callable[[pytest.MonkeyPatch], None]


def _replace(target: object, name: str, value: object) -> Remove:
    return lambda patch: patch.setattr(target, name, value)


def _is_task_available(task: Task, *_: object) -> bool:
    return task.is_wanted and task.status.is_available


def _ignore_other_instances(patch: pytest.MonkeyPatch) -> None:
    blocks = Snapshot._blocks

    def blocks_own_instance(self: Snapshot, old: Task, new: Task) -> bool:
        return old.owner_task_ids == new.owner_task_ids and blocks(self, old, new)

    patch.setattr(Snapshot, "_blocks", blocks_own_instance)
    patch.setattr(Snapshot, "is_deferred", lambda self, new: False)


def _ablate(remove: Remove, script: str, *words: str) -> Ablation:
    return Ablation(remove, SCRIPTED[script], range(1), words)


GROUPS = {
    "a dependent's task is bound to its owners": _ablate(
        _replace(Membership, "bind", lambda self, task, *_: task), "follow", "is not bound"
    ),
    "an owner's new task wakes its dependents": _ablate(
        _replace(Watchers, "list_for_task", lambda *_: []), "follow", "not converged"
    ),
    "dependents are stopped with their owner": _ablate(
        _replace(following, "stop_dependents", lambda *_: None), "follow", "is still desired"
    ),
    "the root moves for a dependent": _ablate(
        _replace(Snapshot, "_displaced", {}), "follow", "has not moved", "not converged"
    ),
    "the old instance runs until the new one serves": _ablate(
        _replace(reconcile, "supersedes", _is_task_available), "update each", "only slots"
    ),
    "a dependent stops first in its network namespace": _ablate(
        _replace(snapshot, "_find_network_owner", lambda _: ""), "update each", "runs twice"
    ),
    "an owner's rollout waits for the whole instance": _ablate(
        _replace(progress, "_has_succeeded", _is_task_available), "update owner first", "only slots"
    ),
    "an owner that serves without a sidecar runs until its successor serves": _ablate(
        _replace(eviction, "may_get_traffic", slots.may_serve), "failed sidecar", "stops serving"
    ),
    "a dependent yields to its owner whatever its parallelism": _ablate(
        _replace(rollout, "find_busy_slots", lambda _, group: frozenset(group.root_slots)),
        "unlimited dependent",
        "only slots",
    ),
    "members share their parallelism": _ablate(
        _replace(rollout, "find_busy_slots", lambda *_: frozenset()),
        "update siblings",
        "only slots",
    ),
    "a dependent's failure fails the update of its owner": _ablate(
        _replace(progress, "_find_failed_dependent", lambda *_: None),
        "fail in the new namespace",
        "wrong outcome",
    ),
    "a dependent that was already failing does not": _ablate(
        _replace(revisions, "list_failing_dependents", lambda *_: ()),
        "failing dependent",
        "wrong outcome",
    ),
    "a dependent's deadline allows for its owner": _ablate(
        _replace(Snapshot, "awaits_owner", lambda *_: False), "missing owner", "wrong outcome"
    ),
    "any member can forbid a second instance": _ablate(
        _replace(Snapshot, "_group_forbids_overlap", False), "no overlap", "wrong outcome"
    ),
    "a fenced dependent waits for other instances": _ablate(
        _ignore_other_instances, "no overlap", "alongside"
    ),
    "an owner's stop is subject to the budget of a dependent": _ablate(
        _replace(disruptions, "_list_relatives", lambda _: []),
        "budget of a dependent",
        "only slots",
    ),
    "a dependent's stop is subject to the budget of an owner": _ablate(
        _replace(disruptions, "_list_relatives", lambda _: []),
        "budget of an owner",
        "only slots",
    ),
}
