"""Ablations of the rules for claims, and of the transitions that all operations share."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterable
from typing import Any

import pytest

from skep.domain.base import replace
from skep.domain.rows.operations import Operation, OperationClaim, OperationKind, OperationPriority
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.operations import transitions
from skep.manager.operations.core import claims
from skep.manager.operations.core.claims import ClaimQueue
from skep.manager.operations.core.step import Step
from skep.manager.operations.driver import Driver
from skep.manager.operations.registry import get_driver
from tests.sim.ablations.ablation import Ablation
from tests.sim.checkers import operations as checks
from tests.sim.scenarios.claims import HALF_A_STEP, WITHOUT_CLAIMS

SEEDS = (0, 8, *range(9, 20))


def _without(target: object, name: str, replacement: Callable[..., Any], *words: str) -> Ablation:
    return Ablation(lambda patch: patch.setattr(target, name, replacement), "claims", SEEDS, words)


def _grant_one_by_one(patch: pytest.MonkeyPatch) -> None:
    grant = claims.grant

    def grant_free_claims(tx: Transaction, operation: Operation, *, preempt: bool) -> bool:
        queue = ClaimQueue(tx)

        def take(claim: OperationClaim) -> OperationClaim:
            alone = replace(operation, claims=(claim,))
            is_taken = queue.list_holders(alone) or queue.list_ahead(alone)
            return claim if is_taken else replace(claim, is_granted=True)

        if grant(tx, operation, preempt=preempt):
            return True
        current = tx.get(Operation, operation.id) or operation
        if (taken := tuple(map(take, current.claims))) != current.claims:
            claims._write(tx, current, replace(current, claims=taken))
        return False

    patch.setattr(claims, "grant", grant_free_claims)


def _keep_held_claims(tx: Transaction, row: Operation, wanted: Iterable[OperationClaim]) -> None:
    granted = {claim: replace(claim, is_granted=True) for claim in wanted}
    new = tuple(held if held in row.claims else claim for claim, held in granted.items())
    if set(new) != set(row.claims):
        claims._write(tx, row, replace(row, claims=new))


def _list_all_others(queue: ClaimQueue, operation: Operation) -> list[Operation]:
    return [other for other in queue._active.values() if other.id != operation.id]


def _rank_by_own_age(queue: ClaimQueue, operation: Operation) -> tuple[bool, int]:
    return not queue._has_started(operation), operation.created_at_ns


def _is_preemptible_by_all(holder: Operation, by: Operation) -> bool:
    return holder.waiting_for is not None and holder.waiting_for.is_preemptible


def _is_always_preemptible(holder: Operation, by: Operation) -> bool:
    return by.priority is not OperationPriority.NORMAL


def _advance_while_queued(patch: pytest.MonkeyPatch) -> None:
    grant = claims.grant
    patch.setattr(
        claims, "grant", lambda tx, row, preempt: grant(tx, row, preempt=preempt) or preempt
    )


def _find_job_while_queued(step: Step[Any]) -> object:
    return get_driver(step.operation.kind).find_job(step)


def _get_driver_without_client(kind: OperationKind) -> Driver[Any]:
    return dataclasses.replace(get_driver(kind), needs_client=lambda _: False)


_STUCK = checks.UNFINISHED, checks.DEADLOCK
CLAIMS = {
    "conflicting claims exclude each other": _without(
        claims, "is_conflict", lambda *_: False, checks.CONFLICT
    ),
    "granted claims lock their volumes": _without(
        claims, "_list_locked", lambda _: set(), checks.WRONG_LOCK
    ),
    "claims are granted all at once": Ablation(
        _grant_one_by_one, "claims", SEEDS, (checks.PARTIAL,)
    ),
    "an operation gives up its claims before it asks for others": _without(
        claims, "request", _keep_held_claims, checks.PARTIAL
    ),
    "claims are granted by age": _without(
        ClaimQueue, "_list_older", lambda *_: [], checks.OVERTAKES
    ),
    "children share their parent's claims": _without(
        ClaimQueue, "_list_rivals", _list_all_others, *_STUCK
    ),
    "children share their parent's age": _without(
        ClaimQueue, "_rank", _rank_by_own_age, checks.OVERTAKES
    ),
    "an operation that holds claims does not queue behind its waiters": _without(
        ClaimQueue, "_has_started", lambda *_: False, *_STUCK
    ),
    "protective operations overtake stalled queues": _without(
        ClaimQueue, "_is_next", lambda *_: True, *_STUCK
    ),
    "protective operations do not overtake an operation that is next": _without(
        ClaimQueue, "_is_next", lambda *_: False, checks.OVERTAKES
    ),
    "a stalled protective operation does not hold up the queue": _without(
        claims, "is_stalled", lambda _: False, *_STUCK
    ),
    "protective operations preempt stalled operations": _without(
        claims, "is_preemptible", lambda *_: False, *_STUCK
    ),
    "only protective operations preempt": _without(
        claims, "is_preemptible", _is_preemptible_by_all, checks.PREEMPTED
    ),
    "only preemptible waits lend their claims": _without(
        claims, "is_preemptible", _is_always_preemptible, checks.PREEMPTED
    ),
    "an operation that has lent its claims does not preempt its equals": _without(
        claims, "_must_await_return", lambda *_: False, checks.LIVELOCK
    ),
    "a recovery cancels an operation that waits for a lost node": _without(
        transitions, "_cancel_stranded", lambda _: None, *_STUCK
    ),
    "an operation takes steps only with its claims": Ablation(
        _advance_while_queued, "claims", SEEDS, (WITHOUT_CLAIMS,)
    ),
    "an operation runs jobs only with its claims": _without(
        transitions, "find_job", _find_job_while_queued, WITHOUT_CLAIMS
    ),
    "an operation fails when it has lost the client that it needs": _without(
        transitions, "get_driver", _get_driver_without_client, *_STUCK
    ),
    "the writes of a failed step are discarded": _without(
        Step, "within", lambda step, tx: step, HALF_A_STEP
    ),
}
