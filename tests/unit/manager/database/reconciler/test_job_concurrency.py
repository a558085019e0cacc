"""Jobs that must not run concurrently, under random sequences of events.

`tests.trace.support.promises` checks that no task starts while another is running.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing
from random import Random

import pytest

from skep.domain.base import SECOND_NS, TaskId, replace
from skep.domain.rows.nodes import Availability
from skep.domain.rows.objects import Service, Task
from skep.domain.rows.states import DesiredState, TaskState
from skep.domain.spec.jobs import RunState
from skep.domain.spec.service import RestartCondition, RestartPolicy, ServiceMode, ServiceSpec
from skep.manager.database.store.core.command import Change
from skep.manager.orchestration.services.runs import retry_job
from tests.trace.support.life import GIB, NODES, REPORTS, RandomCluster
from tests.trace.support.stage import ACTORS, Stage, spec

MODES = (ServiceMode.REPLICATED_JOB, ServiceMode.GLOBAL_JOB)
# A task that has not started yet cannot complete.
STATES = tuple(state for state in REPORTS if state is not TaskState.COMPLETE)
SECONDS = (0.5, 5.0, 45.0, 700.0)


class StopChecker:
    """A checker that managers never stop a possibly running task unless a user requested it."""

    def __init__(self, stage: Stage) -> None:
        self.stopped_by_user: set[TaskId] = set()
        self._stage = stage
        self._committed = stage.store.on_commit
        stage.store.on_commit = self._check

    def _check(self, changes: list[Change]) -> None:
        self._committed(changes)
        for change in changes:
            new, old = change.row, change.old
            if isinstance(new, Task) and isinstance(old, Task):
                was_running = old.desired_state is DesiredState.RUNNING and old.node_id is not None
                is_stopped = was_running and not new.is_wanted and not new.is_terminal
                assert not is_stopped or new.id in self.stopped_by_user, (
                    f"{new} was stopped while running"
                )


def random_job(rng: Random, mode: ServiceMode) -> ServiceSpec:
    is_counted = mode is ServiceMode.REPLICATED_JOB
    return spec(
        mode=mode,
        command=("migrate", str(rng.randrange(4))),
        replicas=rng.randrange(1, 4) if is_counted else 1,
        max_concurrent=rng.choice((None, 1, 2)) if is_counted else None,
        restart=RestartPolicy(
            condition=rng.choice((RestartCondition.NONE, RestartCondition.ON_FAILURE)),
            delay_ns=rng.choice((0, 5 * SECOND_NS)),
            max_attempts=rng.choice((None, 1)),
        ),
        stop_after_disconnect_ns=10 * SECOND_NS,
    )


def apply_random_event(
    life: RandomCluster, rng: Random, mode: ServiceMode, checker: StopChecker
) -> None:
    """Apply one random event, weighted toward the common ones."""
    stage, node, pick = life.stage, rng.choice(NODES), rng.randrange(50)
    actor = rng.choice(tuple(ACTORS))

    def stop_task() -> None:
        tasks = stage.tasks()
        if tasks:
            task = tasks[pick % len(tasks)]
            checker.stopped_by_user.add(task.id)
            stage.restart_task(task.id)

    actions: tuple[tuple[int, Callable[[], object]], ...] = (
        (8, lambda: life.step(actor)),
        (4, life.settle),
        (8, life.work),
        (6, lambda: complete(stage, rng)),
        (4, lambda: life.report(pick, rng.choice(STATES), rng.random() < 0.2)),
        (3, lambda: life.advance(rng.choice(SECONDS))),
        (4, lambda: life.deploy(random_job(rng, mode))),
        (2, stage.run_job),
        (1, lambda: life.roll_back("web", None)),
        (1, stop_task),
        (2, lambda: life.set_availability(node, rng.choice(list(Availability)))),
        (1, lambda: life.remove_node(node)),
        (3, lambda: life.register(node)),
        (3, lambda: life.lose_node(node, rng.random() < 0.5)),
        (2, lambda: life.mark_ended(node)),
        (1, lambda: life.restart(actor)),
        (1, life.change_leader),
    )
    rng.choices([do for _, do in actions], [weight for weight, _ in actions])[0]()


def placed(stage: Stage) -> list[Task]:
    """Return the tasks on nodes that have not been removed."""
    return [task for task in stage.tasks() if task.node_id in stage.workers]


def complete(stage: Stage, rng: Random) -> None:
    """Complete a random running task. Its worker may not be able to report that yet."""
    running = [task for task in placed(stage) if stage.status(task).state is TaskState.RUNNING]
    if running:
        task = rng.choice(running)
        is_lost = not stage.can_report(str(task.node_id)) or rng.random() < 0.2
        stage.report(task, TaskState.COMPLETE, is_lost=is_lost)


def finish(life: RandomCluster) -> Service:
    """Restore all nodes and complete tasks until no work is left."""
    stage = life.stage
    for node in NODES:
        stage.register(node, memory_bytes=100 * GIB)
        stage.set_availability(node, Availability.ACTIVE)
    for _ in range(60):
        stage.run()
        while any(stage.status(task).state is TaskState.RUNNING for task in placed(stage)):
            complete(stage, Random(0))
        stage.advance(60.0)
    return stage.service()


@pytest.mark.slow
@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("seed", range(40))
def test_runs_never_overlap_and_latest_spec_runs_last(seed: int, mode: ServiceMode) -> None:
    rng = Random(seed)
    with closing(RandomCluster(rng.choice((1, 3, 400)))) as life:
        checker = StopChecker(life.stage)
        life.deploy(random_job(rng, mode))
        for _ in range(100):
            apply_random_event(life, rng, mode, checker)
            life.show()
        life.deploy(replace(random_job(rng, mode), labels=(("the", "last"),)))
        service = finish(life)
        assert service.job is not None
        assert not service.job.active, service.job
        # A failed job completes when it is redeployed.
        tasks = life.stage.tasks()
        retried = retry_job(service, life.stage.store.wall_ns, tasks)
        if retried is not None:
            life.stage.store.commit(lambda tx: tx.update(retried))
            service = finish(life)
        assert service.latest_run is not None
        assert service.latest_run.state is RunState.COMPLETE, service.job
