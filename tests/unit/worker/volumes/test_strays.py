"""Writers and jobs wait for the tasks that nobody else waits for."""

from __future__ import annotations

import asyncio
from unittest import mock

import pytest

from skep.domain.base import TaskId, replace
from skep.domain.messages.backups import BackupAction
from skep.domain.messages.session import Assignment
from skep.domain.rows.copies import ExpectedCopy, LocalCopy
from skep.domain.rows.states import DesiredState, TaskState
from skep.domain.spec.service import DOCKER, PROCESS, UpdateOrder, UpdatePolicy
from skep.domain.spec.storage import Mount, MountKind
from skep.errors import Rejected, Retryable
from skep.worker.core.events import EventTime
from skep.worker.core.stopping import assignment_of_orphan
from skep.worker.core.task import TaskMachine
from skep.worker.engine.protocol import ExistingTask, RunningTask
from skep.worker.storage.core.copies import ForeignMount, find_foreign_writer
from skep.worker.volumes.runner import JobRunner
from skep.worker.volumes.tracker import StrayTasks
from tests.unit.worker.fakes import assignment
from tests.unit.worker.volumes.inventory import REMOVED, Node, node, run

__all__ = ["node"]

VOLUME = Mount(kind=MountKind.VOLUME, source="data", target="/data")
BIND = Mount(kind=MountKind.BIND, source="/srv/db", target="/data")
WRITING = "task old is still writing"


def strays_of(storage: tuple[str, ...] | None, machine: object = None) -> StrayTasks:
    running = mock.AsyncMock(return_value=[RunningTask(task_id=TaskId("old"), storage=storage)])
    return StrayTasks(running, lambda: mock.Mock(task=lambda _: machine, tasks=()))


def writer(mount: Mount, order: UpdateOrder | None = None) -> Assignment:
    spec = assignment().spec
    task = replace(spec.task, run=replace(spec.task.run, mounts=(mount,)))
    return replace(assignment(), spec=replace(spec, task=task, update=UpdatePolicy(order=order)))


def machine_of(recorded: TaskState | None, mount: Mount = VOLUME) -> TaskMachine:
    """Return a running task that the managers have in this state, or have deleted."""
    running, at = assignment("old", state=TaskState.RUNNING), EventTime(now=0.0, wall_ns=0)
    spec = writer(mount).spec
    machine = TaskMachine(replace(running, spec=spec), running.task.status)
    if recorded is None:
        machine.drop(at)
    else:
        stopped = assignment("old", desired=DesiredState.SHUTDOWN, state=recorded)
        machine.assign(at, replace(stopped, spec=spec))
    return machine


def forgotten_machine(engine: str) -> TaskMachine:
    """Return a task that the agent has found in an engine, but not in its state."""
    found = assignment_of_orphan(ExistingTask(task_id=TaskId("old"), engine=engine))
    machine = TaskMachine(found, found.task.status)
    machine.is_dropped = True
    return machine


@pytest.mark.slow
@pytest.mark.parametrize(
    ("strays", "new", "waits"),
    [
        (strays_of(("data",)), writer(VOLUME), True),
        (strays_of(("/srv",)), writer(BIND), True),
        (strays_of(None), writer(VOLUME), True),
        (strays_of(("data",), mock.Mock(is_finished=True)), writer(VOLUME), True),
        (strays_of(("data",), machine_of(None)), writer(VOLUME), True),
        (strays_of(("data",), machine_of(TaskState.ORPHANED)), writer(VOLUME), True),
        (strays_of(None, machine_of(TaskState.RUNNING)), writer(VOLUME), False),
        (strays_of(("other", "/srv/db2")), writer(BIND), False),
        (strays_of(("data",)), writer(replace(VOLUME, is_read_only=True)), False),
        (strays_of(("data",)), writer(VOLUME, UpdateOrder.START_FIRST), False),
    ],
)
def test_a_writer_waits_only_for_strays_on_its_storage(
    strays: StrayTasks, new: Assignment, waits: bool
) -> None:
    assert (WRITING in asyncio.run(strays.find_before_start(new))) is waits


@pytest.mark.parametrize("machine", [None, machine_of(TaskState.ORPHANED)])
def test_a_stray_task_blocks_restores_and_deletions_but_not_backups(
    node: Node, machine: TaskMachine | None
) -> None:
    async def check() -> None:
        copy, delete = ExpectedCopy(name="data", id=await node.claim()), mock.AsyncMock()
        node.jobs = JobRunner({DOCKER: node.inventory}, strays=strays_of(("data",), machine))
        with pytest.raises(Rejected, match=WRITING):
            await node.run_job(BackupAction.SWAP, copy=copy)
        with pytest.raises(Retryable, match=WRITING):
            await node.jobs.remove(delete, REMOVED)
        delete.assert_not_called()
        await node.run_job(BackupAction.SAVE_FILES, copy=copy)

    run(check)


@pytest.mark.parametrize(
    ("machine", "volume", "device", "waits"),
    [
        (machine_of(None), "data", "", True),
        (machine_of(TaskState.ORPHANED), "data", "", True),
        (machine_of(None, BIND), "data", "/srv", True),
        (forgotten_machine(PROCESS), "data", "", True),
        (forgotten_machine(DOCKER), "data", "", False),
        (machine_of(TaskState.RUNNING), "data", "", False),
        (machine_of(None), "other", "", False),
        (machine_of(None, BIND), "data", "", False),
    ],
)
def test_a_job_waits_for_stray_tasks_that_are_not_containers(
    machine: TaskMachine, volume: str, device: str, waits: bool
) -> None:
    strays = StrayTasks(core=lambda: mock.Mock(tasks=(machine,)))
    assert (WRITING in asyncio.run(strays.find_before_job(volume, device))) is waits


@pytest.mark.parametrize(
    ("mount", "waits"),
    [
        (ForeignMount(directory="/v/data/sub", pid=7), True),
        (ForeignMount(directory="/v/data", pid=7, task_name="db.1"), True),
        (ForeignMount(directory="/v/data", pid=7, task_name="db.2"), False),
        (ForeignMount(directory="/v/data", pid=7, is_writable=False), False),
        (ForeignMount(directory="/v", pid=7), False),
        (ForeignMount(directory="/v/data"), False),
    ],
)
def test_a_writer_waits_for_containers_without_a_record(mount: ForeignMount, waits: bool) -> None:
    copy = LocalCopy(name="data", engine=DOCKER, directory="/v/data")
    assert ("'kill 7'" in find_foreign_writer([mount], copy, "db.1")) is waits
