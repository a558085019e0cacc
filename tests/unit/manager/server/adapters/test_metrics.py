"""Tests for the manager metrics that are computed from the store."""

from __future__ import annotations

from skep.domain.rows.backups import BackupSeries
from skep.domain.rows.states import DesiredState, TaskState
from skep.domain.rows.users import User, UserRole
from skep.domain.spec.backups import BackupPolicy
from skep.domain.spec.service import ServiceMode
from skep.manager.server.adapters.metrics import (
    backup_metrics,
    certificate_metrics,
    service_task_metrics,
)
from tests.unit.manager.api.control.memorystore import MemoryStore
from tests.unit.manager.build import service, service_spec, task


def count_tasks(mode: ServiceMode, *states: TaskState) -> tuple[float, float]:
    """Return the desired and running task counts of a service with two replicas.

    The tasks occupy slots 1, 2, and so on. Failed tasks have the desired state SHUTDOWN.
    """
    tasks = [
        task(
            f"t{slot}",
            state,
            DesiredState.SHUTDOWN if state is TaskState.FAILED else DesiredState.RUNNING,
            slot=slot,
        )
        for slot, state in enumerate(states, 1)
    ]
    web = service(spec=service_spec(mode=mode, replicas=2))
    desired, running, _ = service_task_metrics([web], tasks)
    assert [sample.labels for sample in (*desired.samples, *running.samples)] == [
        {"service": "web"}
    ] * 2
    return desired.samples[0].value, running.samples[0].value


def test_failing_service_runs_fewer_tasks_than_desired() -> None:
    up, failed = TaskState.RUNNING, TaskState.FAILED
    assert count_tasks(ServiceMode.REPLICATED) == (2, 0)
    assert count_tasks(ServiceMode.REPLICATED, up, up) == (2, 2)
    assert count_tasks(ServiceMode.REPLICATED, up, failed) == (2, 1)
    assert count_tasks(ServiceMode.REPLICATED, up, TaskState.COMPLETE) == (2, 2)
    assert count_tasks(ServiceMode.GLOBAL, up, up, TaskState.READY) == (3, 2)
    assert count_tasks(ServiceMode.GLOBAL, up, failed) == (2, 1)


def test_slot_with_overlapping_tasks_counts_once_and_jobs_are_skipped() -> None:
    tasks = [task("t1", TaskState.RUNNING), task("t2", TaskState.RUNNING, created_at_ns=1)]
    desired, running, _ = service_task_metrics([service()], tasks)
    assert (desired.samples[0].value, running.samples[0].value) == (1, 1)
    job = service(spec=service_spec(mode=ServiceMode.REPLICATED_JOB))
    assert [metric.samples for metric in service_task_metrics([job], tasks)] == [[], [], []]


def test_volume_without_a_good_backup_is_reported_but_a_removed_volume_is_not() -> None:
    store = MemoryStore(
        BackupSeries(id="a", volume="data", policy=BackupPolicy(), next_at_ns=9, overdue_at_ns=5),
        BackupSeries(id="b", volume="removed"),
    )
    _, *metrics = backup_metrics(store.tables, 6)
    samples = [sample for metric in metrics for sample in metric.samples]
    assert [(sample.name, sample.labels["volume"], sample.value) for sample in samples] == [
        ("skep_backup_last_success_timestamp_seconds", "data", 0),
        ("skep_backup_failed", "data", 0),
        ("skep_backup_overdue", "data", 1),
    ]


def test_only_the_earliest_user_certificate_is_reported_without_a_name() -> None:
    users = (User(id=f"u{n}", role=UserRole.VIEWER, expires_at_ns=n * 10**9) for n in (5, 2, 7))
    expiry, _ = certificate_metrics(MemoryStore(*users).tables)
    (sample,) = expiry.samples
    assert (sample.labels, sample.value) == ({"kind": "user", "name": ""}, 2)
