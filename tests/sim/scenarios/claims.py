"""The production controller runs operations with random claims, priorities, children and stalls.

The rules for claims know no kind of operation, so this scenario replaces the driver of moves with a
scripted one. That reaches combinations that no kind produces yet. `tests.sim.checkers.operations`
judges the result, once while some operations are stalled, and once after they have been released.
"""

from __future__ import annotations

import asyncio
import contextlib
from dataclasses import dataclass
from functools import partial
from random import Random
from typing import Any
from unittest import mock

from skep.domain.base import SECOND_NS, VolumeId
from skep.domain.rows.objects import Volume
from skep.domain.rows.operations import (
    Operation,
    OperationClaim,
    OperationKind,
    OperationPhase,
    OperationPriority,
    OperationWait,
    WaitReason,
)
from skep.domain.tasktext import Text
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.operations.core.claims import on_node, on_volume, wait_for
from skep.manager.operations.core.step import Step, create, list_children
from skep.manager.operations.driver import Driver
from skep.manager.operations.moves import driver as moves
from tests.sim.cluster.cluster import SimCluster, errors_are_problems
from tests.sim.environment.world import Violation, World
from tests.sim.scenarios.updates import start_cluster

WITHOUT_CLAIMS = "runs without its claims"
HALF_A_STEP = "kept the writes of a failed step"

ROUNDS, OPERATIONS_PER_ROUND = 4, 8
# Longer than all stages of a round, one after the other.
ENDED_WITHIN_S = 150.0
# A stalled operation must stay so for this long, which covers the controller's recheck.
STABLE_S = 2.5
VOLUMES, NODES = ("a", "b"), ("n1", "n2")
PHASES = (OperationPhase.QUEUED, OperationPhase.PREPARING, OperationPhase.COPYING)
STALLS = (
    OperationWait(reason=WaitReason.BUDGET, is_preemptible=True),
    OperationWait(reason=WaitReason.USER, is_preemptible=True),
    OperationWait(reason=WaitReason.NODE, subject="lost"),
)


@dataclass(frozen=True)
class _Stage:
    """What an operation does in one phase."""

    claims: tuple[OperationClaim, ...]
    duration_ns: int = 0
    stall: OperationWait | None = None
    child_claims: tuple[OperationClaim, ...] = ()
    fails: bool = False
    needs_client: bool = False
    """Whether it waits for data from a client, which never comes."""


class _Script:
    """A driver whose stages are drawn from each operation's ID, so that steps can be repeated."""

    def __init__(self, world: World) -> None:
        self._world = world
        self.is_stalling = True
        self.driver = Driver[Any](
            phases=PHASES,
            advance=self._advance,
            fail=self._fail,
            cancel=lambda step, force: step.finish("canceled"),
            find_job=self._check_claims,
            needs_client=lambda step: self._draw_stage(step).needs_client,
        )

    def _draw_stage(self, step: Step[Any]) -> _Stage:
        operation = step.operation
        if parent := step.tx.get(Operation, operation.parent_id):
            inherited = self._draw(parent.id, OperationPhase(operation.subject)).child_claims
            return _Stage(inherited, SECOND_NS // 2)
        return self._draw(operation.id, operation.phase)

    def _draw(self, operation_id: str, phase: OperationPhase) -> _Stage:
        rng = self._world.rng(f"{operation_id} {phase.value}")
        claims, draw = _draw_claims(rng), rng.random()
        if draw < 0.15:
            return _Stage(claims, stall=rng.choice(STALLS))
        if draw < 0.35:
            return _Stage(claims if rng.random() < 0.5 else (), child_claims=claims)
        return _Stage(claims, rng.randrange(SECOND_NS), fails=draw > 0.95, needs_client=draw > 0.98)

    def _check_claims(self, step: Step[Any]) -> None:
        if not all(claim.is_granted for claim in step.operation.claims):
            self._world.problem(f"violation: operation {step.id} {WITHOUT_CLAIMS}")

    def _advance(self, step: Step[Any]) -> None:
        self._check_claims(step)
        stage = self._draw_stage(step)
        if not step.claim(stage.claims) or self._wait_for_child(step, stage):
            return
        step.wait(stage.stall if self.is_stalling else None)
        if step.operation.waiting_for or stage.needs_client or step.elapsed_ns < stage.duration_ns:
            return
        if stage.fails:
            step.write(warning="half done")
            raise failed_precondition("the step has failed")
        if step.phase is PHASES[-1] or step.operation.parent_id:
            step.finish()
        else:
            step.enter(PHASES[PHASES.index(step.phase) + 1])

    def _wait_for_child(self, step: Step[Any], stage: _Stage) -> bool:
        if not stage.child_claims:
            return False
        subject = step.phase.value
        children = [row for row in list_children(step.tx, step.id) if row.subject == subject]
        if not children:
            row = Operation(
                id=step.new_id(), kind=OperationKind.MOVE, subject=subject, parent_id=step.id
            )
            children.append(create(step.tx, row, step.new_id).operation)
        if not children[0].is_finished:
            step.wait(wait_for(children[0], step.operation))
        return not children[0].is_finished

    def _fail(self, step: Step[Any], error: Text) -> None:
        if step.operation.warning:
            self._world.problem(f"violation: operation {step.id} {HALF_A_STEP}")
        step.finish(error)


def _draw_claims(rng: Random) -> tuple[OperationClaim, ...]:
    nodes = [on_node(name, exclusive=rng.random() < 0.4) for name in NODES]
    return tuple(rng.sample([*nodes, *map(on_volume, VOLUMES)], rng.randint(1, 2)))


async def claims(world: World) -> None:
    """Start several rounds of operations, and release the stalled ones after each round."""
    script, rng = _Script(world), world.rng("claims")
    with errors_are_problems(world), mock.patch.object(moves, "MOVE", script.driver):
        cluster = SimCluster(world, managers=1, workers=0)
        await start_cluster(cluster)
        leader = cluster.leader()
        assert leader is not None
        for name in VOLUMES:
            volume = Volume(id=VolumeId(name), name=name)
            await leader.store.update(partial(Transaction.create, row=volume))
        for _ in range(ROUNDS):
            script.is_stalling = True
            for _ in range(OPERATIONS_PER_ROUND):
                (priority,) = rng.choices(tuple(OperationPriority), (5, 3, 1))
                operation_id = f"{rng.getrandbits(32):08x}"
                row = Operation(id=operation_id, kind=OperationKind.MOVE, priority=priority)
                await leader.store.update(partial(create, operation=row, new_id=str))
                await asyncio.sleep(rng.uniform(0.0, 1.0))
            await wait_for_operations(cluster, ENDED_WITHIN_S)
            script.is_stalling = False
            await wait_for_operations(cluster, ENDED_WITHIN_S)


async def wait_for_operations(cluster: SimCluster, within_s: float) -> None:
    """Wait until every operation has ended, or has settled on a wait for a user, budget or node."""
    world, busy_at = cluster.world, cluster.world.now()

    def is_settled() -> bool:
        nonlocal busy_at
        if cluster.checker.operations.list_pending():
            busy_at = world.now()
        return world.now() - busy_at >= STABLE_S

    with contextlib.suppress(Violation):
        await world.eventually("all operations end", is_settled, within_s=within_s)
    cluster.checker.operations.check_ended()
