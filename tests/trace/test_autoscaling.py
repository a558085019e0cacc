"""The CPU usage of a service is unknown unless every task that has had load is measured."""

from __future__ import annotations

from skep.domain.spec.autoscale import AutoscaleSpec
from skep.manager.cluster.livemetrics.core.readings import Reading
from skep.manager.controllers.autoscaler.core.recommender import PERIOD_S
from skep.manager.controllers.autoscaler.core.samples import read_samples
from tests.trace.support.canaries import abort, healthy, releasing, wait
from tests.trace.support.stage import Stage

ON_CPU = AutoscaleSpec(max_replicas=8, cpu_percent=50)


def is_complete(stage: Stage, *revisions: int) -> bool:
    """Return whether it is enough to measure the serving tasks of these revisions."""
    reading = Reading({task.id: 0.1 for number in revisions for task in healthy(stage, number)})
    (sample,) = read_samples(stage.store.tables, stage.service(), reading, stage.clock.wall())
    return sample.is_complete


def test_stable_task_does_not_stand_in_for_the_canary_in_its_slot() -> None:
    stage = releasing(autoscale=ON_CPU)
    wait(stage)
    assert is_complete(stage, 1, 2)
    assert not is_complete(stage, 1)


def test_task_that_has_just_stopped_had_a_part_of_the_load() -> None:
    stage = releasing(autoscale=ON_CPU)
    wait(stage)
    abort(stage)
    stage.run()
    assert not is_complete(stage, 1)
    stage.advance(PERIOD_S + 1)
    assert is_complete(stage, 1)
