"""Clients that observe tasks and copy their files, over the leader to a task's node."""

from __future__ import annotations

import pytest

from skep.api import codec
from skep.domain.messages.execution import (
    ExecInput,
    ExecMessage,
    ExecOutput,
    TaskAction,
    TaskJob,
)
from skep.errors import CallError
from skep.manager.nodeproxy import exec, task_ops
from tests.unit.manager.nodeproxy.test_exec import M1, M2, Stage, on_stage


async def work(stage: Stage, address: str, method: str, job: TaskJob | None) -> list[ExecOutput]:
    """What a client gets that sends two pieces."""
    found: list[ExecOutput] = []
    channel = stage.env.transport.channel(address)
    try:
        stream = await channel.open(method, deadline_s=5.0)
        await stream.send(codec.encode(ExecMessage(job=job)))
        assert codec.decode(ExecOutput, await stream.receive() or b"") == ExecOutput()
        for given in (ExecInput(data=b"a"), ExecInput(data=b"b"), ExecInput(is_end=True)):
            await stream.send(codec.encode(ExecMessage(input=given)))
        while not found or found[-1].exit_code is None:
            found.append(codec.decode(ExecOutput, await stream.receive() or b""))
        await stream.close()
    finally:
        await channel.close()
    return found


@pytest.mark.parametrize("address", [M1, M2])
def test_a_job_reaches_the_node_of_its_task(address: str) -> None:
    async def body(stage: Stage) -> None:
        job = TaskJob(task="web.1", action=TaskAction.WRITE, path="/srv", options=(("a", "b"),))
        found = await work(stage, address, task_ops.COPY, job)
        assert [each.data for each in found] == [b"a", b"b", b""]
        (begun,) = stage.task_jobs
        assert begun == TaskJob(task="t1", action=job.action, path="/srv", options=job.options)

    on_stage(body)


@pytest.mark.parametrize(
    ("method", "task", "action", "expected"),
    [
        (task_ops.OBSERVE, "t1", TaskAction.READ, "read must be sent to skep.v1.Execution/Copy"),
        (task_ops.COPY, "t1", TaskAction.USAGE, "usage must be sent to skep.v1.Execution/Observe"),
        (task_ops.COPY, "t1", TaskAction.READ, "path: a path is required"),
        (task_ops.OBSERVE, "t2", TaskAction.USAGE, "is complete; it must be running"),
        (task_ops.OBSERVE, "t9", TaskAction.USAGE, "task 't9' not found"),
    ],
)
def test_a_job_that_can_t_be_done_is_refused(
    method: str, task: str, action: TaskAction, expected: str
) -> None:
    """Who may observe a task may not read its files: each method has its own rights."""

    async def body(stage: Stage) -> None:
        with pytest.raises(CallError, match=expected):
            await work(stage, M2, method, TaskJob(task=task, action=action))
        assert stage.task_jobs == []

    on_stage(body)


def test_observers_take_no_places_of_programs(monkeypatch: pytest.MonkeyPatch) -> None:
    """`docker stats` observes all tasks at once."""
    monkeypatch.setattr(exec, "OBSERVERS_LIMIT", 0)

    async def body(stage: Stage) -> None:
        job = TaskJob(task="t1", action=TaskAction.USAGE)
        with pytest.raises(CallError, match="all 0 task stats streams are already in use"):
            await work(stage, M1, task_ops.OBSERVE, job)
        job = TaskJob(task="t1", action=TaskAction.READ, path="/")
        assert await work(stage, M1, task_ops.COPY, job)

    on_stage(body)
