"""A stage that rebalances tasks with the real scheduler and orchestrator."""

from __future__ import annotations

from collections.abc import Hashable
from functools import partial
from typing import Any

import pytest

from skep.domain.rows.operations import Operation, OperationKind, StartOperationRequest
from skep.domain.rows.rebalance import Rebalance
from skep.domain.rows.states import Writer
from skep.manager.database.reconciler.loop import Reconciler
from skep.manager.database.store.core.command import Change
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.operations import api, transitions
from skep.manager.operations.core.step import LeaderFacts, Step, list_states
from skep.manager.operations.rebalance.core import runs
from skep.manager.operations.rebalance.driver import find_move
from skep.manager.operations.schedules import OperationScheduler
from tests.trace.support.operations import IDS
from tests.trace.support.stage import ACTORS, Stage

KIND = OperationKind.REBALANCE


class Controller(Reconciler):
    """Advances rebalancing like the operation controller, but runs its job within the same pass."""

    kinds = frozenset((Operation,))

    def __init__(self, *args: Any, leader: LeaderFacts) -> None:
        super().__init__(*args)
        self._leader = leader

    def all_keys(self) -> tuple[Hashable, ...]:
        return tuple(operation.id for operation, _ in list_states(self.store.tables, Rebalance))

    def keys_for(self, change: Change) -> tuple[Hashable, ...]:
        return self.all_keys()

    async def reconcile(self, key: Hashable) -> None:
        def open_step(tx: Transaction) -> Step[Rebalance]:
            return Step(tx, str(key), self.env.ids.new_id, self._leader)

        if key in self.all_keys():
            self.requeue_after(key, 0.5)
            await self.update_if_due(lambda tx: transitions.advance(open_step(tx)))
        view, now_ns = self.store.tables, self.store.wall_ns
        if transitions.find_job(step := open_step(Transaction(view, now_ns))) is not None:
            move = await find_move(view, now_ns, self.env.clock, step.state)
            await self.update_if_due(lambda tx: runs.record_plan(open_step(tx), move))


@pytest.fixture
def stage(monkeypatch: pytest.MonkeyPatch) -> Stage:
    """Return a cluster with one node."""
    silent_ns: dict[str | None, int | None] = {}
    leader = LeaderFacts(silent_ns=lambda task: silent_ns.get(task.node_id, 0))
    create = partial(Controller, leader=leader)
    monkeypatch.setitem(ACTORS, "schedules", (OperationScheduler, Writer.ORCHESTRATOR))
    monkeypatch.setitem(ACTORS, "rebalancer", (create, Writer.ORCHESTRATOR))
    stage = Stage()
    stage.silent_ns = silent_ns
    stage.register("n1", labels=(("zone", "a"),))
    return stage


def start(stage: Stage) -> None:
    request = StartOperationRequest(request_id="r", kind=KIND)
    stage.store.commit(lambda tx: api.start_operation(tx, request, IDS.__next__))
    stage.settle()
