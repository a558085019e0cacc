"""Tests for the agent as a real process, with real tasks and real gRPC."""

from __future__ import annotations

import asyncio
import functools
import os
import signal
from pathlib import Path

import pytest

from skep.domain.base import SECOND_NS, TaskId, replace
from skep.domain.messages.session import Assignment
from skep.domain.rows.states import DesiredState, TaskState
from skep.runtime.disk import RealDisk
from tests.support.agent_process import agent_process, fake_leader, until
from tests.support.suspended import suspend
from tests.unit.worker.fakes import assignment

pytestmark = pytest.mark.slow


T1, T2 = TaskId("t1"), TaskId("t2")


def sleeper(task_id: str) -> Assignment:
    assigned = assignment(task_id)
    run = replace(assigned.spec.task.run, command=("sleep", "600"))
    return replace(assigned, spec=replace(assigned.spec, task=replace(assigned.spec.task, run=run)))


def is_alive(pid: int | None) -> bool:
    assert pid is not None
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    return True


@pytest.mark.process
def test_tasks_outlive_their_agent_and_are_adopted(tmp_path: Path) -> None:
    async def body() -> None:
        disk = RealDisk(tmp_path / "leader")
        leader = fake_leader(tmp_path, disk)
        leader.assignments = {T1: sleeper("t1"), T2: sleeper("t2")}
        listener = await leader.serve()
        with agent_process(tmp_path, managers=[listener.address]) as agent:
            agent.start()
            for name in ("t1", "t2"):
                await until(name, functools.partial(leader.is_in, name, TaskState.RUNNING))
            pids = [leader.stored[T1].pid, leader.stored[T2].pid]
            assert agent.stop(signal.SIGTERM) == 0
            assert is_alive(pids[0])

            os.kill(pids[1] or 0, signal.SIGKILL)
            await until("noticed", lambda: not leader.has_session)
            agent.start()
            await until("t2 failed", lambda: leader.state("t2") is TaskState.FAILED)
            assert leader.stored[T2].exit_code == 137
            assert leader.stored[T1].pid == pids[0]

            agent.stop(signal.SIGKILL)
            await until("noticed", lambda: not leader.has_session)
            agent.start()
            await until("back", lambda: leader.has_session)
            await leader.set_desired_state("t1", DesiredState.REMOVE)
            await until("t1 stopped", lambda: leader.state("t1") is TaskState.SHUTDOWN)
            assert not is_alive(pids[0])
            await until("removed", lambda: not (tmp_path / "tasks" / "t1").exists())
            agent.stop(signal.SIGINT)
        assert "task=t1 from=running to=shutdown why=stopped" in agent.log
        assert leader.problems == []
        await listener.close()
        disk.close()

    asyncio.run(body())


@pytest.mark.process
@pytest.mark.parametrize("is_agent_stopped", [False, True])
def test_at_most_once_task_is_stopped_without_leader(
    tmp_path: Path, is_agent_stopped: bool
) -> None:
    """The agent stops the task, even after a restart. If it cannot, the watchdog does."""
    assigned = sleeper("t1")
    exclusive = replace(assigned.spec.task, stop_after_disconnect_ns=5 * SECOND_NS)

    async def body() -> None:
        disk = RealDisk(tmp_path / "leader")
        leader = fake_leader(tmp_path, disk)
        leader.assignments = {T1: replace(assigned, spec=replace(assigned.spec, task=exclusive))}
        listener = await leader.serve()
        with agent_process(tmp_path, managers=[listener.address]) as agent:
            agent.start()
            await until("the task is running", lambda: leader.is_in("t1", TaskState.RUNNING))
            pid = leader.stored[T1].pid
            watchdog = tmp_path / "agent" / "watchdogs" / "t1"
            await until("the watchdog has started", watchdog.exists)
            await listener.close()
            if is_agent_stopped:
                assert agent.running is not None
                suspend(agent.running.pid)
            else:
                agent.stop(signal.SIGKILL)
                agent.start()
            assert is_alive(pid)
            await until("the task has exited", lambda: not is_alive(pid))
            await until("the watchdog has exited", lambda: not watchdog.exists())
        disk.close()

    asyncio.run(body())


@pytest.mark.process
@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({"managers": []}, "managers: at least one control address is required"),
        ({"managers": ["127.0.0.1:1"], "identity": "/nowhere"}, "this node has no identity yet"),
        ({"managers": ["127.0.0.1:1"], "colour": "blue"}, "unknown field `colour`"),
    ],
)
def test_invalid_configuration_is_rejected(
    tmp_path: Path, changes: dict[str, object], expected: str
) -> None:
    with agent_process(tmp_path, **changes) as agent:
        agent.start()
        assert agent.wait() == 2
        assert expected in agent.log
