"""A session on a stream, with the test acting as the worker."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field

import pytest

from skep.domain.base import NodeId, SessionId, TaskId, replace
from skep.domain.messages.session import (
    AssignmentKind,
    AssignmentSet,
    Heartbeat,
    ImageRequest,
    ImageResponse,
    LeaderMessage,
    StatusBatch,
    TaskReport,
    VolumeDeleted,
    WorkerMessage,
)
from skep.domain.principal import CLUSTER_PRINCIPAL
from skep.domain.rows.objects import Task, TaskStatus
from skep.domain.rows.states import DesiredState, TaskState
from skep.errors import CallError, Code, Rejected, Retryable, StreamBroken
from skep.manager.orchestration.dispatcher.core.assignments import SentAssignments
from skep.manager.orchestration.dispatcher.session import MESSAGES_LIMIT, Session, SessionHooks
from skep.runtime.env import Env
from tests.support.simulated import in_simulation
from tests.unit.manager.build import task
from tests.unit.manager.orchestration.dispatcher.support import DEPENDENCIES
from tests.unit.manager.streams import FakeStream

DIGEST = "sha256:" + "a" * 64


@dataclass
class Setup:
    """A session with a fake dispatcher that records what it receives."""

    env: Env
    stream: FakeStream = field(default_factory=FakeStream)
    tasks: list[Task] = field(default_factory=list)
    drained: set[TaskId] = field(default_factory=set)
    batches: list[StatusBatch] = field(default_factory=list)
    volumes: list[VolumeDeleted] = field(default_factory=list)
    activity_count: int = 0
    store_gate: asyncio.Event = field(default_factory=asyncio.Event)

    def __post_init__(self) -> None:
        self.store_gate.set()
        hooks = SessionHooks(
            active=self._active,
            store=self._store,
            volume_deleted=self._volume_deleted,
            pending_assignments=self._pending_assignments,
            drained=lambda known: tuple(sorted(self.drained - known)),
        )
        self.session = Session(
            self.env, NodeId("n1"), SessionId("s"), self.stream, hooks, active_at=self.env.now()
        )

    def _active(self) -> None:
        self.activity_count += 1

    async def _store(self, batch: StatusBatch) -> list[TaskId]:
        await self.store_gate.wait()
        self.batches.append(batch)
        return [report.task_id for report in batch.reports]

    async def _volume_deleted(self, deleted: VolumeDeleted) -> None:
        self.volumes.append(deleted)

    def _pending_assignments(
        self, sent: SentAssignments, has_new_policies: bool
    ) -> list[AssignmentSet]:
        return sent.update(self.tasks, DEPENDENCIES, has_new_policies=has_new_policies)

    def set_tasks(self, *tasks: Task) -> None:
        self.tasks = list(tasks)
        self.session.changed()

    def sent(self) -> list[str]:
        return [_summarize(message) for message in self.stream.messages(LeaderMessage)]


def _summarize(message: LeaderMessage) -> str:
    if message.heartbeat is not None:
        return f"heartbeat {message.heartbeat.number}"
    if message.stored is not None:
        return f"stored {message.stored.number}"
    if message.drained is not None:
        return f"drained {' '.join(message.drained.task_ids)}"
    assignment_set = message.assignments
    assert assignment_set is not None
    assigned = [
        f"{assignment.task.id}={assignment.task.desired_state.value}"
        for assignment in assignment_set.assignments
    ]
    removed = [f"-{task_id}" for task_id in assignment_set.removed]
    return " ".join([assignment_set.kind.value, str(assignment_set.sequence), *assigned, *removed])


def with_setup(body: Callable[[Setup, asyncio.Task[None]], Awaitable[None]]) -> None:
    async def run(env: Env) -> None:
        setup = Setup(env)
        session = env.spawn("session", setup.session.run())
        await body(setup, session)
        session.cancel()
        await asyncio.wait((session,))

    in_simulation(run)


A = task("a", TaskState.ASSIGNED)
B = task("b", TaskState.ASSIGNED)
STOPPED = replace(A, desired_state=DesiredState.SHUTDOWN)


def batch(number: int) -> StatusBatch:
    status = TaskStatus(state=TaskState.RUNNING, counter=number)
    return StatusBatch(number=number, reports=(TaskReport(task_id=A.id, status=status),))


def test_worker_gets_complete_set_and_then_increments() -> None:
    async def body(setup: Setup, session: asyncio.Task[None]) -> None:
        setup.set_tasks(A)
        await asyncio.sleep(0.1)
        setup.set_tasks(STOPPED, B)
        await asyncio.sleep(0.1)
        setup.set_tasks(B)
        await asyncio.sleep(0.1)
        setup.set_tasks(B)
        await asyncio.sleep(0.1)
        assert setup.sent() == [
            "complete 1 a=running",
            "increment 2 a=shutdown b=running",
            "increment 3 -a",
        ]

    with_setup(body)


def test_burst_of_changes_is_coalesced_into_one_set() -> None:
    async def body(setup: Setup, session: asyncio.Task[None]) -> None:
        setup.set_tasks()
        await asyncio.sleep(0.1)
        for tasks in ((A,), (A, B), (STOPPED, B), (B,)):
            setup.set_tasks(*tasks)
        await asyncio.sleep(0.1)
        assert setup.sent() == ["complete 1", "increment 2 b=running"]

    with_setup(body)


def test_heartbeat_counts_as_activity_and_is_echoed() -> None:
    async def body(setup: Setup, session: asyncio.Task[None]) -> None:
        setup.stream.deliver(WorkerMessage(heartbeat=Heartbeat(number=7)))
        await asyncio.sleep(0.1)
        assert (setup.sent(), setup.activity_count) == (["heartbeat 7"], 1)

    with_setup(body)


def test_statuses_are_acknowledged_only_after_they_are_stored() -> None:
    async def body(setup: Setup, session: asyncio.Task[None]) -> None:
        setup.store_gate.clear()
        setup.stream.deliver(WorkerMessage(statuses=batch(1)))
        setup.stream.deliver(WorkerMessage(statuses=batch(2)))
        await asyncio.sleep(1.0)
        assert (setup.sent(), setup.batches) == ([], [])
        setup.store_gate.set()
        await asyncio.sleep(0.1)
        assert setup.sent() == ["stored 1", "stored 2"]
        assert setup.batches == [batch(1), batch(2)]

    with_setup(body)


def image_request(number: int) -> ImageRequest:
    return ImageRequest(request_id=f"q{number}", image="web:1", principal=CLUSTER_PRINCIPAL)


def test_image_response_is_matched_to_its_request() -> None:
    async def body(setup: Setup, session: asyncio.Task[None]) -> None:
        queries = [
            setup.env.spawn("ask", setup.session.query_image(image_request(number)))
            for number in (1, 2)
        ]
        await asyncio.sleep(0.1)
        sent = {message.image for message in setup.stream.messages(LeaderMessage)}
        assert sent == {image_request(1), image_request(2)}
        responses = [ImageResponse(request_id=f"q{number}", digest=DIGEST) for number in (3, 2)]
        for response in responses:
            setup.stream.deliver(WorkerMessage(image=response))
        await asyncio.sleep(0.1)
        assert not queries[0].done()
        assert await queries[1] == responses[1]
        setup.stream.hang_up()
        with pytest.raises(Retryable, match="was closed"):
            await queries[0]

    with_setup(body)


def test_each_drained_task_is_sent_once() -> None:
    async def body(setup: Setup, session: asyncio.Task[None]) -> None:
        setup.set_tasks(STOPPED)
        await asyncio.sleep(0.1)
        setup.drained = {A.id}
        for _ in range(3):
            setup.session.changed()
            await asyncio.sleep(0.1)
        assert setup.sent() == ["complete 1 a=shutdown", "drained a"]

    with_setup(body)


@pytest.mark.parametrize("is_broken", [False, True])
def test_a_session_ends_when_the_worker_disconnects(is_broken: bool) -> None:
    async def body(setup: Setup, session: asyncio.Task[None]) -> None:
        setup.stream.hang_up(is_broken=is_broken)
        if is_broken:
            with pytest.raises(StreamBroken):
                await session
        else:
            await session

    with_setup(body)


def test_session_closes_with_the_given_error() -> None:
    async def body(setup: Setup, session: asyncio.Task[None]) -> None:
        await asyncio.sleep(0.1)
        setup.session.end(CallError(Code.ABORTED, "another session took over"))
        with pytest.raises(CallError, match="another session took over"):
            await session

    with_setup(body)


def test_invalid_messages_end_the_session() -> None:
    async def body(setup: Setup, session: asyncio.Task[None]) -> None:
        setup.stream._inbox.put_nowait(b"\xff\xff\xff")
        with pytest.raises(Rejected, match="WorkerMessage"):
            await session

    with_setup(body)


def test_worker_that_never_reads_has_bounded_queue_and_counts_as_silent() -> None:
    async def body(setup: Setup, session: asyncio.Task[None]) -> None:
        setup.stream.is_stuck = True
        for number in range(MESSAGES_LIMIT + 10):
            setup.stream.deliver(WorkerMessage(heartbeat=Heartbeat(number=number)))
        await asyncio.sleep(5.0)
        assert setup.stream.sent == []
        assert len(setup.session._messages) <= MESSAGES_LIMIT
        # A worker that does not read responses also counts as silent.
        assert setup.activity_count <= MESSAGES_LIMIT + 2

    with_setup(body)


def test_first_assignment_set_is_complete() -> None:
    sent = SentAssignments()
    assert [frame.kind for frame in sent.update([], DEPENDENCIES)] == [AssignmentKind.COMPLETE]
