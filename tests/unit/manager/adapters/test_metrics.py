"""The metrics of a manager that are counted from its database."""

from __future__ import annotations

from skep.domain.rows.states import DesiredState, TaskState
from skep.domain.spec.service import ServiceMode
from skep.manager.adapters.metrics import service_task_metrics
from tests.unit.manager.build import service, service_spec, task


def counted(mode: ServiceMode, *states: TaskState) -> tuple[float, float]:
    """The tasks that a service of two replicas should have and has. Tasks are of slots 1, 2, ...;
    those that have failed were given up."""
    tasks = [
        task(
            f"t{slot}",
            state,
            DesiredState.SHUTDOWN if state is TaskState.FAILED else DesiredState.RUNNING,
            slot=slot,
        )
        for slot, state in enumerate(states, 1)
    ]
    of = service(spec=service_spec(mode=mode, replicas=2))
    desired, running = service_task_metrics([of], tasks)
    assert [each.labels for each in (*desired.samples, *running.samples)] == [
        {"service": "web"}
    ] * 2
    return desired.samples[0].value, running.samples[0].value


def test_a_failing_service_has_fewer_tasks_than_it_should() -> None:
    up, failed = TaskState.RUNNING, TaskState.FAILED
    assert counted(ServiceMode.REPLICATED) == (2, 0)
    assert counted(ServiceMode.REPLICATED, up, up) == (2, 2)
    assert counted(ServiceMode.REPLICATED, up, failed) == (2, 1)
    assert counted(ServiceMode.REPLICATED, up, TaskState.COMPLETE) == (2, 2)
    assert counted(ServiceMode.GLOBAL, up, up, TaskState.READY) == (3, 2)
    assert counted(ServiceMode.GLOBAL, up, failed) == (2, 1)


def test_a_slot_that_is_handing_over_counts_once_and_a_job_not_at_all() -> None:
    tasks = [task("t1", TaskState.RUNNING), task("t2", TaskState.RUNNING, created_at_ns=1)]
    desired, running = service_task_metrics([service()], tasks)
    assert (desired.samples[0].value, running.samples[0].value) == (1, 1)
    job = service(spec=service_spec(mode=ServiceMode.REPLICATED_JOB))
    assert [metric.samples for metric in service_task_metrics([job], tasks)] == [[], []]
