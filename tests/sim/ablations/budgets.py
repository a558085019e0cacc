"""Ablations of the safeguards that enforce disruption budgets."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from typing import Any

import pytest

from skep.domain.rows.objects import Revision, Task
from skep.domain.rows.states import TaskState
from skep.manager.orchestration.orchestrator import actor
from skep.manager.orchestration.orchestrator.core import (
    availability,
    disruptions,
    progress,
    reconcile,
    rollout,
    snapshot,
)
from skep.manager.orchestration.orchestrator.core.snapshot import Snapshot
from tests.sim.ablations.ablation import Ablation
from tests.sim.scenarios.budgets import SCRIPTED

EXCEEDED = ("exceeds the disruption budget",)
NEVER_NS = 2**62
UNSAFE = ("it is not safe to stop",)


def _skip_check_in_rollback(patch: pytest.MonkeyPatch) -> None:
    find = disruptions.find_check

    def find_check(snapshot: Snapshot, task: Task) -> Revision | None:
        return None if availability._is_automatic_rollback(snapshot) else find(snapshot, task)

    patch.setattr(disruptions, "find_check", find_check)


def _trust_stored_statuses(patch: pytest.MonkeyPatch) -> None:
    doubt = availability._doubt

    def trusting(snapshot: Snapshot, *arguments: Any) -> availability.Outage | None:
        heard = dataclasses.replace(snapshot, silent_ns=lambda task: snapshot.silent_ns(task) or 0)
        return doubt(heard, *arguments)

    patch.setattr(availability, "_doubt", trusting)


def _returning(owner: object, name: str, result: Any) -> Callable[[pytest.MonkeyPatch], None]:
    """Return an ablation that makes a function return a constant."""
    return lambda patch: patch.setattr(owner, name, lambda *_: result)


def _reusing_plans(patch: pytest.MonkeyPatch) -> None:
    """Write a plan even if another service of the group has used up the budget since."""
    patch.setattr(actor, "_can_reuse", lambda _, before, now: now.can_reuse_plan(before))


BUDGETS = {
    "every voluntary stop is checked against the budget": Ablation(
        _returning(reconcile, "enforce_budget", []), SCRIPTED["drains"], range(2), EXCEEDED
    ),
    "stops in the same pass use up the budget": Ablation(
        _returning(disruptions.Ledger, "charge", None), SCRIPTED["parallel"], range(2), EXCEEDED
    ),
    "the services of a group share a budget": Ablation(
        _returning(snapshot, "find_peers", []), SCRIPTED["group"], range(2), EXCEEDED
    ),
    "stops in the same command use up a group's budget": Ablation(
        _reusing_plans, SCRIPTED["group drains"], range(42, 74), EXCEEDED
    ),
    "a new leader does not trust stored availability": Ablation(
        _trust_stored_statuses, SCRIPTED["failover"], range(8), EXCEEDED
    ),
    "a member on a node that missed a heartbeat is unavailable": Ablation(
        lambda patch: patch.setattr(availability, "MISSED_HEARTBEAT_NS", NEVER_NS),
        SCRIPTED["loss during update"],
        range(12),
        EXCEEDED,
    ),
    "an operation starts only after the members' nodes have been in contact": Ablation(
        _returning(disruptions, "_requested_at_ns", 0), SCRIPTED["recent loss"], range(4), EXCEEDED
    ),
    "an unready member is unavailable": Ablation(
        lambda patch: patch.setattr(availability, "is_available", _is_running),
        SCRIPTED["lag"],
        range(4),
        EXCEEDED,
    ),
    "waiting for a node does not count against the healthy deadline": Ablation(
        _returning(progress, "_budget_wait_ns", 0),
        SCRIPTED["long drain"],
        range(4),
        ("failed because it had to wait", "all members are available"),
    ),
    "a member that its peers cannot reach is unavailable": Ablation(
        _returning(availability, "describe_partition", ""),
        SCRIPTED["isolation"],
        range(4),
        EXCEEDED,
    ),
    "the budget protects running members that are not ready": Ablation(
        lambda patch: patch.setattr(disruptions, "is_running_member", availability.is_available),
        SCRIPTED["unready survivors"],
        range(2),
        EXCEEDED,
    ),
    "a replacement is down until it has been ready": Ablation(
        _returning(availability, "is_joining", False), SCRIPTED["all unready"], range(4), EXCEEDED
    ),
    "every voluntary stop passes the safe-to-stop check": Ablation(
        _returning(disruptions, "find_check", None), SCRIPTED["checked"], range(1), UNSAFE
    ),
    "no check counts while a member is stopping": Ablation(
        _returning(disruptions, "has_stopping_member", False),
        SCRIPTED["checked group"],
        range(4),
        UNSAFE,
    ),
    "the result of a safe-to-stop check expires": Ablation(
        lambda patch: patch.setattr(disruptions, "RESULT_VALID_NS", NEVER_NS),
        SCRIPTED["late result"],
        range(4),
        UNSAFE,
    ),
    "an automatic rollback waits for the safe-to-stop check": Ablation(
        _skip_check_in_rollback, SCRIPTED["unsafe rollback"], range(2), UNSAFE
    ),
    "an update replaces the leader last": Ablation(
        _returning(rollout._Rollout, "_find_deferred_leader", None),
        SCRIPTED["update"],
        range(4),
        ("leaders",),
    ),
    "a forced update replaces unavailable members regardless of parallelism": Ablation(
        _returning(rollout._Rollout, "_is_stranded", False),
        SCRIPTED["no quorum"],
        range(2),
        ("failed because it had to wait", "all members are available"),
    ),
}


def _is_running(_: snapshot.Snapshot, task: Task) -> bool:
    return task.is_wanted and task.status.state is TaskState.RUNNING
