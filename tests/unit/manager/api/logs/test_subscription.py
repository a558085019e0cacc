"""Log subscriptions: requests to nodes, ordering of lines, and reports of missing logs."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

import pytest

from skep.domain.base import NodeId, SessionId, StackId, TaskId
from skep.domain.messages.logs import LogLine, LogStream, ReadLogsRequest
from skep.domain.messages.session import LogPage
from skep.domain.principal import CLUSTER_PRINCIPAL
from skep.domain.rows.nodes import Node, NodeState
from skep.domain.rows.objects import Service, Task, TaskStatus
from skep.domain.rows.stacks import Stack
from skep.domain.rows.states import DesiredState, TaskState
from skep.domain.spec.service import StackSpec
from skep.errors import CallError, Rejected
from skep.manager.api.logs.core.node_request import (
    MAX_BUFFERED_PAGES,
    NODE_TIMEOUT_S,
    RETRY_S,
    NodeRequest,
)
from skep.manager.api.logs.core.selector import TAIL_LIMIT, select
from skep.manager.api.logs.core.subscription import LogSubscription
from skep.manager.database.store.core.tables import Tables
from skep.runtime.env import Random, RandomIds
from tests.unit.manager.build import node, service, task


@dataclass
class Case:
    """Tables with a service and its tasks, and a subscription to their logs."""

    request: ReadLogsRequest = ReadLogsRequest(services=("web",))  # noqa: RUF009 - it is frozen
    now: float = 100.0
    tables: Tables = field(default_factory=Tables)
    sessions: dict[NodeId, SessionId] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self.put(Service, service("s1", "web"))
        for name in ("n1", "n2"):
            self.put(Node, node(name))
            self.sessions[NodeId(name)] = SessionId(f"session-{name}")

    def put(self, kind: Any, row: Any) -> None:
        self.tables.put(row)

    def task(self, id_: str, node_id: str, state: TaskState = TaskState.RUNNING) -> Task:
        row = task(id_, state, node_id=NodeId(node_id), created_at_ns=len(id_))
        self.put(Task, row)
        return row

    def open(self) -> None:
        selection = select(self.tables, self.request)
        self.subscription = LogSubscription(
            self.request, selection, CLUSTER_PRINCIPAL, RandomIds(Random(1)), lambda *_: ()
        )

    def poll(self, elapsed_s: float = 0.0) -> list[NodeRequest]:
        self.now += elapsed_s
        requests = self.subscription.poll(self.now, self.tables, self.sessions.get)
        self.subscription.check_invariants()
        return requests

    def deliver_page(
        self, request: NodeRequest, task_id: str, first_at_ns: int = 0, **fields: Any
    ) -> None:
        line = LogLine(time_ns=first_at_ns, stream=LogStream.STDOUT, text=b"%d" % first_at_ns)
        page = LogPage(task_id=TaskId(task_id), lines=(line,), **fields)
        self.subscription.on_page(self.now, request, page)
        self.subscription.check_invariants()

    def drain_events(self) -> list[str]:
        """Consume and summarize all events that are ready."""
        summaries = []
        while (event := self.subscription.next_event(self.now)) is not None:
            self.subscription.check_invariants()
            summaries.append(event.problem or f"{event.task_id} {event.lines[0].text.decode()}")
        return summaries

    @property
    def is_finished(self) -> bool:
        return self.subscription.is_finished(self.tables)


def open_case(follow: bool = False, **request: Any) -> Case:
    case = Case(ReadLogsRequest(services=("web",), follow=follow, **request))
    case.task("a", "n1")
    case.task("b", "n2")
    case.open()
    return case


def test_pages_are_ordered_by_their_first_line() -> None:
    case = open_case(tail=7)
    request1, request2 = case.poll()
    assert [request.message.tail for request in (request1, request2)] == [7, 7]
    assert request1.message.stream_id != request2.message.stream_id
    case.deliver_page(request1, "a", 10)
    case.deliver_page(request1, "a", 30)
    assert not request1.has_capacity
    # The other node may still have older lines.
    assert case.drain_events() == []
    case.deliver_page(request2, "b", 20)
    case.deliver_page(request2, "b", 40, is_last=True)
    assert case.drain_events() == ["a 10", "b 20", "a 30"]
    assert not case.is_finished
    case.deliver_page(request1, "a", 50, is_last=True)
    assert case.drain_events() == ["b 40", "a 50"]
    assert case.is_finished


def test_followed_pages_are_emitted_immediately_in_round_robin() -> None:
    case = open_case(follow=True)
    request1, request2 = case.poll()
    for first in range(MAX_BUFFERED_PAGES):
        case.deliver_page(request1, "a", first)
    assert case.subscription.next_event(case.now) is not None
    case.deliver_page(request2, "b", 5)
    assert case.drain_events() == ["b 5", "a 1"]
    assert not case.is_finished


def test_down_node_is_reported_and_does_not_block_other_nodes() -> None:
    case = open_case()
    case.put(Node, node("n2", state=NodeState.DOWN))
    del case.sessions[NodeId("n2")]
    [request1] = case.poll()
    case.deliver_page(request1, "a", 1, is_last=True)
    assert case.drain_events() == ["node n2 is down: the logs of web.1.b are unavailable", "a 1"]
    assert case.is_finished


def test_node_without_session_times_out() -> None:
    case = open_case()
    del case.sessions[NodeId("n2")]
    [request1] = case.poll()
    case.deliver_page(request1, "a", 1, is_last=True)
    assert case.drain_events() == ["a 1"]
    assert case.poll(NODE_TIMEOUT_S - 0.1) == []
    assert case.drain_events() == []
    case.poll(0.1)
    assert case.drain_events() == ["node n2 is not responding: the logs of web.1.b are unavailable"]
    assert case.is_finished


@pytest.mark.parametrize("is_opened", [False, True])
def test_silent_node_times_out(is_opened: bool) -> None:
    case = open_case()
    request1, request2 = case.poll()
    case.deliver_page(request1, "a", 1, is_last=True)
    if is_opened:
        case.subscription.on_opened(case.now, request2)
    case.poll(NODE_TIMEOUT_S)
    reason = "closed the log stream" if is_opened else "is not responding"
    assert case.drain_events() == [f"node n2 {reason}: the logs of web.1.b are unavailable", "a 1"]
    assert case.is_finished
    assert request2.is_closed


def test_slow_reader_does_not_count_toward_node_timeout() -> None:
    case = open_case()
    request1, request2 = case.poll()
    for request, task_id in ((request1, "a"), (request2, "b")):
        case.subscription.on_opened(case.now, request)
        case.deliver_page(request, task_id, 1)
    case.now += 60
    assert case.drain_events() == ["a 1"]
    case.poll()
    assert not request1.is_closed
    assert not request2.is_closed
    case.deliver_page(request1, "a", 2)
    assert case.drain_events() == ["b 1"]
    case.poll(NODE_TIMEOUT_S - 0.1)
    assert not request2.is_closed
    case.poll(0.1)
    assert request2.is_closed


def test_reconnected_node_resumes_at_last_position() -> None:
    case = open_case(follow=True, tail=3, since_ns=5)
    request1, request2 = case.poll()
    case.deliver_page(request1, "a", 1, position="p1")
    case.deliver_page(request2, "b", 2, position="q1")
    assert case.drain_events() == ["a 1", "b 2"]
    case.sessions[NodeId("n2")] = SessionId("another")
    assert case.poll() == []
    [resumed] = case.poll(RETRY_S)
    assert [(entry.task_id, entry.position) for entry in resumed.message.tasks] == [("b", "q1")]
    assert case.drain_events() == []


def test_outage_is_reported_once_when_following() -> None:
    case = open_case(follow=True)
    _, request2 = case.poll()
    case.deliver_page(request2, "b", 2, position="q1")
    case.drain_events()
    session = case.sessions.pop(NodeId("n2"))
    case.poll(1)
    case.poll(NODE_TIMEOUT_S)
    problem = "node n2 is not responding: the remaining logs of web.1.b are unavailable"
    assert case.drain_events() == [problem]
    case.put(Node, node("n2", state=NodeState.DOWN))
    case.poll(NODE_TIMEOUT_S)
    assert case.drain_events() == []
    case.put(Node, node("n2"))
    case.sessions[NodeId("n2")] = session
    [resumed] = case.poll(1)
    assert resumed.message.tasks[0].position == "q1"
    case.deliver_page(resumed, "b", 3)
    assert case.drain_events() == ["b 3"]


def test_new_tasks_are_followed_from_the_start_once_ready() -> None:
    case = open_case(follow=True, tail=1)
    case.poll()
    case.task("ccc", "n1", TaskState.ASSIGNED)
    assert case.poll(1) == []
    case.task("ccc", "n1", TaskState.READY)
    [request] = case.poll(1)
    assert request.message.tail is None
    assert [entry.task_id for entry in request.message.tasks] == ["ccc"]


def test_resumed_request_continues_from_each_task_position() -> None:
    case = open_case(follow=True, tail=1, positions=(("a", "n1:p"),))
    requests = case.poll()
    positions = {
        entry.task_id: entry.position for request in requests for entry in request.message.tasks
    }
    assert positions == {"a": "p", "b": ""}
    # `tail` only applies to the initial request, so a new task sends all of its logs.
    assert [request.message.tail for request in requests] == [None, None]


def test_following_individual_tasks_ends_when_they_terminate() -> None:
    case = Case(ReadLogsRequest(tasks=("a",), follow=True))
    case.task("a", "n1")
    case.open()
    [request] = case.poll()
    case.task("a", "n1", TaskState.FAILED)
    case.deliver_page(request, "a", 1, is_last=True)
    assert case.drain_events() == ["a 1"]
    assert case.is_finished


def test_stack_selects_all_its_services_including_new_ones() -> None:
    case = Case(ReadLogsRequest(stacks=("shop",), follow=True))
    shop = Stack(id=StackId("shop-id"), name="shop", spec=StackSpec(name="shop"))
    case.put(Stack, shop)
    case.put(Service, service("s1", "shop_web", stack_id=shop.id))
    case.put(Service, service("s2", "other"))
    case.task("a", "n1")
    case.put(Task, task("b", TaskState.RUNNING, service_id="s2", node_id=NodeId("n1")))
    case.open()
    assert requested_tasks(case) == {"a"}
    case.put(Service, service("s3", "shop_db", stack_id=shop.id))
    case.put(Task, task("c", TaskState.RUNNING, service_id="s3", node_id=NodeId("n1")))
    assert requested_tasks(case) == {"c"}
    case.tables.remove(Stack, shop.id)
    assert {type(row) for row in case.subscription._selection.rows(case.tables)} == {Service}


def open_case_with_history(**request: Any) -> Case:
    """Open a subscription to a service with three slots.

    Slot 1 has a running task and two failed predecessors. Slot 2 has a failed task and a waiting
    replacement. Slot 3 was scaled away.
    """
    case = Case(ReadLogsRequest(services=("web",), **request))
    for id_, slot, state, desired in (
        ("a", 1, TaskState.FAILED, DesiredState.SHUTDOWN),
        ("bb", 1, TaskState.FAILED, DesiredState.SHUTDOWN),
        ("ccc", 1, TaskState.RUNNING, DesiredState.RUNNING),
        ("dddd", 2, TaskState.FAILED, DesiredState.SHUTDOWN),
        ("eeeee", 2, TaskState.READY, DesiredState.READY),
        ("ffffff", 3, TaskState.FAILED, DesiredState.SHUTDOWN),
    ):
        row = task(id_, state, desired, slot=slot, node_id=NodeId("n1"), created_at_ns=len(id_))
        case.put(Task, row)
    case.open()
    return case


def requested_tasks(case: Case) -> set[str]:
    return {entry.task_id for request in case.poll() for entry in request.message.tasks}


def test_tail_excludes_replaced_tasks() -> None:
    current = {"ccc", "dddd", "eeeee"}
    assert requested_tasks(open_case_with_history(tail=2)) == current
    assert requested_tasks(open_case_with_history(tail=2, tasks=("a",))) == {"a", *current}
    assert len(requested_tasks(open_case_with_history(tail=2, include_replaced=True))) == 6
    assert len(requested_tasks(open_case_with_history())) == 6
    # A resumed request also excludes the replaced tasks.
    case = open_case_with_history(tail=2, follow=True)
    assert requested_tasks(case) == current
    skipped = []
    while (event := case.subscription.next_event(case.now)) is not None:
        skipped.append((event.task_id or "", event.position))
    assert {task_id for task_id, _ in skipped} == {"a", "bb", "ffffff"}
    resumed = open_case_with_history(tail=2, follow=True, positions=tuple(skipped))
    assert requested_tasks(resumed) == current


def test_tail_uses_latest_terminal_task_when_none_is_running() -> None:
    case = Case(ReadLogsRequest(services=("web",), tail=1))
    for id_ in ("a", "bb"):
        case.task(id_, "n1", TaskState.COMPLETE)
    case.open()
    assert requested_tasks(case) == {"bb"}


def test_missing_logs_of_tasks_that_never_ran_are_not_a_problem() -> None:
    case = Case()
    case.task("a", "n1", TaskState.REJECTED)
    case.task("bb", "n1", TaskState.NEW)
    case.task("ccc", "n1", TaskState.ASSIGNED)
    case.put(Task, task("dddd", TaskState.SHUTDOWN))
    case.task("eeeee", "n1", TaskState.SHUTDOWN)
    case.open()
    [request] = case.poll()
    case.deliver_page(request, "eeeee", problem="never prepared", is_last=True)
    assert case.drain_events() == ["eeeee 0"]
    assert case.is_finished


def test_missing_logs_of_tasks_that_ran_are_a_problem() -> None:
    case = Case()
    status = TaskStatus(state=TaskState.FAILED, exit_code=1)
    case.put(Task, task("a", node_id=NodeId("n1"), status=status))
    case.put(Task, task("b", TaskState.FAILED, node_id=NodeId("gone")))
    case.open()
    [request] = case.poll()
    case.deliver_page(request, "a", problem="no such task", is_last=True)
    assert case.drain_events() == [
        "node gone was removed: the logs of web.1.b are unavailable",
        "node n1: web.1.a: no such task",
    ]


def test_invalid_requests_are_rejected() -> None:
    case = Case()
    with pytest.raises(CallError, match=r"service .* not found"):
        select(case.tables, ReadLogsRequest(services=("nope",)))
    for request in (
        ReadLogsRequest(),
        ReadLogsRequest(services=("web",) * 101),
        ReadLogsRequest(services=("web",), tail=-1),
        ReadLogsRequest(services=("web",), tail=TAIL_LIMIT + 1),
    ):
        with pytest.raises(Rejected):
            select(case.tables, request)
