"""Tests for copying logs before their removal, with the real store on a simulated disk."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import cast

import pytest

from skep.domain.base import ServiceId, TaskId, replace
from skep.domain.logs import LogRetention
from skep.domain.messages.session import LogDirective, LogOwnerQuery
from skep.domain.principal import Principal
from skep.domain.rows.objects import TaskStatus
from skep.domain.rows.states import TaskState
from skep.errors import Rejected, Retryable
from skep.runtime.env import Env
from skep.runtime.pressure import DiskUsage
from skep.worker.adapters.reclaimer import Leftovers, Reclaimer
from skep.worker.agent.log_capture import COPY_DEADLINE_S, URGENT_DEADLINE_S, LogCapture
from skep.worker.agent.retained_logs import ENFORCE_PERIOD_S, RetainedLogs
from skep.worker.core.agent import AgentCore
from skep.worker.core.state import AgentState
from skep.worker.engine.protocol import Engine, LogQuery, LogReader, LogsNotStored, Started
from skep.worker.logs.lazy import LazyLogStore
from skep.worker.logs.protocol import LossReason
from tests.sim.cluster.logs import SimLogs
from tests.sim.environment.log_files import SimLogFiles
from tests.support.simulated import in_simulation
from tests.unit.worker.fakes import assignment
from tests.unit.worker.play import at

TASKS = tuple(map(TaskId, ("a1", "a2", "a3", "b1")))
"""The letter names both the task's service and its user."""
A1, A2, A3, B1 = TASKS


class Node:
    """Finished tasks, their engine, and a leader for which every owner exists."""

    name = "process"

    def __init__(self, env: Env) -> None:
        self.env = env
        self.logs = SimLogs()
        self.started: Started | None = Started(pid=1, started_at_ns=env.wall())
        self.error: Exception | None = None
        self.is_down = False
        self.retention = LogRetention()
        state = AgentState()
        for task_id in TASKS:
            task = replace(assignment(task_id).task, service_id=ServiceId(task_id[0]))
            principal = Principal(user=task_id[0])
            state.assignments[task_id] = replace(assignment(), task=task, principal=principal)
            state.statuses[task_id] = TaskStatus(state=TaskState.FAILED, exit_code=1)
        core = AgentCore(state)
        core.start(at(0.0), ())
        self.store = LazyLogStore(env, SimLogFiles(env.disk))
        self.retained = RetainedLogs(env, self.store, self._respond)
        self.retained.start()
        engines = {self.name: cast(Engine, _Engine(self))}
        self.capture = LogCapture(env, self.retained, engines, {self.name: self.ping}, lambda: core)

    def _respond(self, query: LogOwnerQuery) -> None:
        directive = LogDirective(retention=self.retention, existing=query.owner_ids)
        self.retained.apply_directive(directive)

    async def ping(self) -> None:
        if self.is_down:
            raise Retryable("the engine is down")

    async def inspect(self) -> tuple[list[TaskId], list[tuple[LossReason, int]]]:
        """Return the tasks with retained logs, and the losses."""
        await self.env.clock.sleep(1.0)
        logs, losses = await self.store.list_logs("ab"), await self.store.list_losses("ab")
        return [log.origin.task_id for log in logs], [(x.reason, x.task_count) for x in losses]


class _Engine:
    def __init__(self, node: Node) -> None:
        self.name = node.name
        self._node = node

    async def logs(self, task_id: TaskId, query: LogQuery) -> LogReader:
        await self._node.ping()
        if self._node.error is not None:
            raise self._node.error
        return self._node.logs.open(task_id, self._node.started, query)


def on_node(body: Callable[[Node], Awaitable[None]]) -> None:
    async def run(env: Env) -> None:
        await body(Node(env))

    in_simulation(run)


@pytest.mark.parametrize("error", [None, LogsNotStored("the driver is none")])
def test_a_task_without_a_log_leaves_nothing(error: Exception | None) -> None:
    async def body(node: Node) -> None:
        node.started, node.error = None, error
        await node.capture.save(A1)
        assert await node.inspect() == ([], [])
        assert not SimLogFiles(node.env.disk).exists()

    on_node(body)


@pytest.mark.parametrize("error", [Rejected("pruned"), Retryable("corrupt"), KeyError("hunter2")])
def test_an_unreadable_log_is_recorded_as_lost_once(
    error: Exception, caplog: pytest.LogCaptureFixture
) -> None:
    async def body(node: Node) -> None:
        node.error = error
        await node.capture.save(A1)
        await node.capture.save_now((A1,))
        assert await node.inspect() == ([], [(LossReason.NOT_COPIED, 1)])

    with caplog.at_level(logging.WARNING):
        on_node(body)
    assert "hunter2" not in caplog.text


def test_a_log_survives_an_outage_of_its_engine() -> None:
    async def body(node: Node) -> None:
        node.is_down = True
        with pytest.raises(Retryable):
            await node.capture.save(A1)
        node.is_down = False
        await node.capture.save(A1)
        assert await node.inspect() == ([A1], [])

    on_node(body)


def test_hanging_copies_do_not_delay_another_user() -> None:
    async def body(node: Node) -> None:
        node.logs.is_hanging = True
        saves = asyncio.gather(*map(node.capture.save, (A1, A2, A3)))
        await node.env.clock.sleep(1.0)
        node.logs.is_hanging = False
        await node.env.clock.within(1.0, node.capture.save(B1))
        await node.env.clock.within(COPY_DEADLINE_S, saves)
        retained, losses = await node.inspect()
        assert (len(retained), B1 in retained, losses) == (4, True, [(LossReason.NOT_COPIED, 1)])

    on_node(body)


def test_an_engine_waits_briefly_for_running_and_queued_copies() -> None:
    async def body(node: Node) -> None:
        node.logs.is_hanging = True
        saves = asyncio.gather(*map(node.capture.save, (A1, A2)))
        await node.env.clock.sleep(1.0)
        await node.env.clock.within(URGENT_DEADLINE_S + 0.6, node.capture.save_now((A1, A2, A3)))
        await node.env.clock.within(1.0, saves)
        # Each keeps its last lines.
        assert await node.inspect() == ([A1, A2, A3], [(LossReason.NOT_COPIED, 3)])

    on_node(body)


def test_removing_an_owner_cancels_its_copies() -> None:
    async def body(node: Node) -> None:
        await asyncio.gather(*map(node.capture.save, (A1, B1)))
        node.logs.is_hanging = True
        saves = asyncio.gather(*map(node.capture.save, (A2, A3)))
        await node.env.clock.sleep(1.0)
        node.retained.apply_directive(LogDirective(retention=node.retention, removed=("a",)))
        await node.env.clock.within(1.0, saves)
        assert await node.inspect() == ([B1], [])

    on_node(body)


def test_logs_expire_without_further_directives() -> None:
    async def body(node: Node) -> None:
        node.retention = LogRetention(max_age_ns=30 * 10**9)
        await node.capture.save(A1)
        assert await node.inspect() == ([A1], [])
        await node.env.clock.sleep(30 + ENFORCE_PERIOD_S)
        assert await node.inspect() == ([], [(LossReason.EXPIRED, 1)])

    on_node(body)


def test_disk_pressure_reclaims_retained_logs() -> None:
    async def body(node: Node) -> None:
        async def measure(_: object) -> list[DiskUsage]:
            return [DiskUsage("/", 1, 900 << 30, 100 << 30)]

        await node.capture.save(A1)
        reclaimer = Reclaimer(node.env, Leftovers((), {}, lambda: None), measure, 85)
        reclaimer.log_capture = node.capture
        await reclaimer.reclaim()
        assert await node.inspect() == ([], [(LossReason.DISK_PRESSURE, 1)])

    on_node(body)
