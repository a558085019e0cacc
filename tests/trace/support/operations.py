"""Drives operations in traces. The test decides how their jobs end."""

from __future__ import annotations

import itertools
from collections.abc import Callable
from typing import Any

from skep.domain.rows.operations import Operation
from skep.manager.operations import transitions
from skep.manager.operations.core.claims import list_active
from skep.manager.operations.core.step import LeaderFacts, Step
from tests.trace.support.stage import Stage

IDS = map("operation{:06}".format, itertools.count())
NO_FACTS = LeaderFacts()


def take_step(
    stage: Stage,
    operation_id: str,
    write: Callable[[Step[Any]], None],
    leader: LeaderFacts = NO_FACTS,
) -> None:
    """Commit one step of an operation."""
    stage.store.commit(lambda tx: write(Step(tx, operation_id, IDS.__next__, leader)))


def advance_operations(
    stage: Stage,
    finish_job: Callable[[Step[Any]], None] = transitions.advance,
    leader: LeaderFacts = NO_FACTS,
) -> None:
    """Take one step of each unfinished operation, which is `finish_job` if it needs a job."""

    def write(step: Step[Any]) -> None:
        if not step.operation.is_finished:
            (transitions.advance if transitions.find_job(step) is None else finish_job)(step)

    for operation in list_active(stage.store.tables):
        take_step(stage, operation.id, write, leader)


def get_latest(stage: Stage) -> Operation:
    """Return the operation that was started last."""
    operations: list[Operation] = list(stage.store.tables.all(Operation))
    return max(operations, key=lambda row: (row.created_at_ns, row.id))
