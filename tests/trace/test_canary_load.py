"""The revisions of an automatic canary have the same load per task, as far as whole tasks allow."""

from __future__ import annotations

import pytest

from skep.domain.base import SECOND_NS
from skep.domain.canary_tasks import count_canary_tasks, count_stable_tasks
from skep.domain.spec.canary import CanaryPolicy, CanaryStep, UpdateStrategy
from skep.manager.orchestration.services import canary
from skep.manager.workloads.resources.core.quotas import count_of
from tests.trace.support.canaries import abort, exposed, healthy, releasing, web
from tests.trace.support.stage import Stage


def automatic(*shares: int) -> CanaryPolicy:
    steps = tuple(CanaryStep(share=share, duration_ns=SECOND_NS) for share in shares)
    return CanaryPolicy(strategy=UpdateStrategy.CANARY, steps=steps)


def count_serving(stage: Stage, step: int) -> tuple[int, int]:
    """Start a step, and return how many stable tasks and canary tasks get traffic."""
    stage.store.commit(lambda tx: canary.start_step(tx, stage.service(), step))
    stage.run()
    return exposed(stage).count(1), exposed(stage).count(2)


@pytest.mark.parametrize(
    ("replicas", "counts"),
    [
        (1, [(1, 1), (1, 1), (1, 1), (1, 1)]),
        (2, [(2, 1), (2, 1), (2, 2), (1, 2)]),
        (3, [(3, 1), (3, 1), (3, 3), (1, 3)]),
        (4, [(4, 1), (4, 2), (4, 4), (2, 4)]),
    ],
)
def test_tasks_follow_the_shares(replicas: int, counts: list[tuple[int, int]]) -> None:
    stage = releasing(automatic(10, 25, 50, 75), replicas=replicas)
    assert count_of(stage.store.tables, stage.service()).tasks == 2 * replicas
    stable = healthy(stage, 1)
    assert [count_serving(stage, step) for step in range(4)] == counts
    abort(stage)
    assert (exposed(stage), healthy(stage, 1)) == ([1] * replicas, stable)


def test_connections_need_no_additional_tasks_for_an_equal_load() -> None:
    stage = releasing(automatic(25, 50), routes=())
    assert count_of(stage.store.tables, stage.service()).tasks == 6
    assert len(healthy(stage, 2)) == 1


@pytest.mark.parametrize("share", range(5, 100, 5))
def test_no_task_is_busier_than_outside_a_release(share: int) -> None:
    for replicas in range(1, 40):
        spec = web(2, automatic(share), replicas=replicas)
        new, old = (
            count_canary_tasks(spec, replicas, 0),
            count_stable_tasks(spec, share) or replicas,
        )
        assert max(share / new, (100 - share) / old) <= 100 / replicas
        assert share > 50 or share * old <= (100 - share) * new
