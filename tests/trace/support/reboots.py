"""Starts and advances rolling reboots. The test plays the part of the machines."""

from __future__ import annotations

import itertools
from typing import Any

from skep.domain.address import READINESS_LEAD_S
from skep.domain.base import SECOND_NS, Pairs, replace
from skep.domain.rows.nodes import BOOT_ATTRIBUTE, REBOOT_ATTRIBUTE
from skep.domain.rows.operations import Operation, OperationKind, OperationPriority
from skep.domain.rows.reboots import RebootNodesRequest
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.operations import transitions
from skep.manager.operations.core import claims
from skep.manager.operations.core.step import LeaderFacts, Step
from skep.manager.operations.reboots.core import api, checks
from tests.trace.support.operations import IDS, take_step
from tests.trace.support.stage import Stage

NAMES = ("n1", "n2", "n3")
TIMEOUT_S = 20


def boot(stage: Stage, name: str, boot_id: str = "first", *more: tuple[str, str]) -> None:
    attributes: Pairs = ((REBOOT_ATTRIBUTE, "supported"), (BOOT_ATTRIBUTE, boot_id))
    stage.register(name, attributes=(*attributes, *more))


def change(stage: Stage, name: str, **fields: Any) -> None:
    stage.store.commit(lambda tx: tx.update(replace(stage.node(name), **fields)))


def start(stage: Stage, *names: str, accept: bool = False) -> Operation:
    def write(tx: Transaction) -> Operation:
        lists = (checks.list_interruptions(tx, stage.node(name), ()) for name in names if accept)
        request = RebootNodesRequest(
            request_id="r",
            nodes=names,
            accepted=tuple(itertools.chain(*lists)),
            timeout_ns=TIMEOUT_S * SECOND_NS,
        )
        return api.reboot_nodes(tx, request, IDS.__next__)

    return stage.store.commit(write)


def run(
    stage: Stage,
    seconds: int = READINESS_LEAD_S + 3,
    *,
    unreachable: str = "",
    leading_s: int = 999,
) -> Operation:
    facts = LeaderFacts(None, (unreachable,), leading_s * SECOND_NS, lambda task: 0)
    for _ in range(seconds):
        if not get_reboot(stage).is_finished:
            take_step(stage, get_reboot(stage).id, transitions.advance, facts)
        stage.run()
        stage.advance(1)
    return get_reboot(stage)


def get_reboot(stage: Stage) -> Operation:
    reboots: list[Operation] = [row for row in stage.store.tables.all(Operation) if row.reboot]
    return max(reboots, key=lambda row: row.id)


def use_node(stage: Stage, name: str, priority: OperationPriority) -> str:
    """Create another operation that relies on a node, and return its ID."""
    other = Operation(
        id=next(IDS),
        kind=OperationKind.MOVE,
        subject="data",
        priority=priority,
        claims=(claims.on_node(name),),
    )
    stage.store.commit(lambda tx: tx.create(other))
    return other.id


def is_granted(stage: Stage, operation_id: str) -> bool:
    def grant(tx: Transaction) -> bool:
        return claims.grant(tx, Step[Any](tx, operation_id, IDS.__next__).operation, preempt=True)

    return stage.store.commit(grant)
