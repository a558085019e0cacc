"""A subscription to logs: what it requests, in which order lines go out, and what is missing."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

import pytest

from skep.domain.base import NodeId, SessionId, StackId, TaskId
from skep.domain.messages.logs import LogLine, LogsRequest, LogStream
from skep.domain.messages.session import LogPage
from skep.domain.rows.nodes import Node, NodeState
from skep.domain.rows.objects import Service, Task, TaskStatus
from skep.domain.rows.stacks import Stack
from skep.domain.rows.states import DesiredState, TaskState
from skep.domain.spec.service import StackSpec
from skep.errors import CallError, Rejected
from skep.manager.logs.core.selector import TAIL_LIMIT, select
from skep.manager.logs.core.subscription import (
    MAX_BUFFERED_PAGES,
    NODE_TIMEOUT_S,
    RETRY_S,
    LogSubscription,
    NodeRequest,
)
from skep.manager.store.core.tables import Tables
from skep.runtime.env import Random, RandomIds
from tests.unit.manager.build import node, service, task


@dataclass
class Case:
    """A store with a service and its tasks, and a reader of it."""

    request: LogsRequest = LogsRequest(services=("web",))  # noqa: RUF009 - it is frozen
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
        self.subscription = LogSubscription(self.request, selection, RandomIds(Random(1)))

    def look(self, passed_s: float = 0.0) -> list[NodeRequest]:
        self.now += passed_s
        requests = self.subscription.poll(self.now, self.tables, self.sessions.get)
        self.subscription.check_invariants()
        return requests

    def page(self, request: NodeRequest, task_id: str, first_ns: int = 0, **more: Any) -> None:
        line = LogLine(time_ns=first_ns, stream=LogStream.STDOUT, text=b"%d" % first_ns)
        page = LogPage(task_id=TaskId(task_id), lines=(line,), **more)
        self.subscription.on_page(self.now, request, page)
        self.subscription.check_invariants()

    def taken(self) -> list[str]:
        """All that goes out now."""
        found = []
        while (out := self.subscription.next_event(self.now)) is not None:
            self.subscription.check_invariants()
            found.append(out.problem or f"{out.task_id} {out.lines[0].text.decode()}")
        return found

    @property
    def is_over(self) -> bool:
        return self.subscription.is_finished(self.tables)


def opened(follow: bool = False, **request: Any) -> Case:
    case = Case(LogsRequest(services=("web",), follow=follow, **request))
    case.task("a", "n1")
    case.task("b", "n2")
    case.open()
    return case


def test_pages_go_out_in_the_order_of_their_first_lines() -> None:
    case = opened(tail=7)
    one, two = case.look()
    assert [request.message.tail for request in (one, two)] == [7, 7]
    assert one.message.stream_id != two.message.stream_id
    case.page(one, "a", 10)
    case.page(one, "a", 30)
    assert not one.has_capacity
    # The other node may still have something older.
    assert case.taken() == []
    case.page(two, "b", 20)
    case.page(two, "b", 40, is_last=True)
    assert case.taken() == ["a 10", "b 20", "a 30"]
    assert not case.is_over
    case.page(one, "a", 50, is_last=True)
    assert case.taken() == ["b 40", "a 50"]
    assert case.is_over


def test_what_is_followed_goes_out_as_it_comes_and_by_turns() -> None:
    case = opened(follow=True)
    one, two = case.look()
    for first in range(MAX_BUFFERED_PAGES):
        case.page(one, "a", first)
    assert case.subscription.next_event(case.now) is not None
    case.page(two, "b", 5)
    assert case.taken() == ["b 5", "a 1"]
    assert not case.is_over


def test_a_node_that_is_down_is_reported_and_does_not_hold_up_others() -> None:
    case = opened()
    case.put(Node, node("n2", state=NodeState.DOWN))
    del case.sessions[NodeId("n2")]
    [one] = case.look()
    case.page(one, "a", 1, is_last=True)
    assert case.taken() == ["node n2 is down: the logs of web.1.b are unavailable", "a 1"]
    assert case.is_over


def test_a_node_without_a_session_is_waited_for_but_not_for_ever() -> None:
    case = opened()
    del case.sessions[NodeId("n2")]
    [one] = case.look()
    case.page(one, "a", 1, is_last=True)
    assert case.taken() == ["a 1"]
    assert case.look(NODE_TIMEOUT_S - 0.1) == []
    assert case.taken() == []
    case.look(0.1)
    assert case.taken() == ["node n2 is not responding: the logs of web.1.b are unavailable"]
    assert case.is_over


@pytest.mark.parametrize("is_opened", [False, True])
def test_a_node_that_stays_silent_is_given_up(is_opened: bool) -> None:
    case = opened()
    one, two = case.look()
    case.page(one, "a", 1, is_last=True)
    if is_opened:
        case.subscription.on_opened(case.now, two)
    case.look(NODE_TIMEOUT_S)
    did = "closed the log stream" if is_opened else "is not responding"
    assert case.taken() == [f"node n2 {did}: the logs of web.1.b are unavailable", "a 1"]
    assert case.is_over
    assert two.is_closed


def test_time_that_the_reader_takes_is_not_the_nodes_silence() -> None:
    case = opened()
    one, two = case.look()
    for request, task_id in ((one, "a"), (two, "b")):
        case.subscription.on_opened(case.now, request)
        case.page(request, task_id, 1)
    case.now += 60
    assert case.taken() == ["a 1"]
    case.look()
    assert not one.is_closed
    assert not two.is_closed
    case.page(one, "a", 2)
    assert case.taken() == ["b 1"]
    case.look(NODE_TIMEOUT_S - 0.1)
    assert not two.is_closed
    case.look(0.1)
    assert two.is_closed


def test_a_node_that_breaks_off_and_is_back_goes_on_where_it_was() -> None:
    case = opened(follow=True, tail=3, since_ns=5)
    one, two = case.look()
    case.page(one, "a", 1, position="p1")
    case.page(two, "b", 2, position="q1")
    assert case.taken() == ["a 1", "b 2"]
    case.sessions[NodeId("n2")] = SessionId("another")
    assert case.look() == []
    [again] = case.look(RETRY_S)
    assert [(of.task_id, of.position) for of in again.message.tasks] == [("b", "q1")]
    assert case.taken() == []


def test_a_follower_is_told_once_and_told_nothing_when_it_is_short() -> None:
    case = opened(follow=True)
    _, two = case.look()
    case.page(two, "b", 2, position="q1")
    case.taken()
    session = case.sessions.pop(NodeId("n2"))
    case.look(1)
    case.look(NODE_TIMEOUT_S)
    words = "node n2 is not responding: the remaining logs of web.1.b are unavailable"
    assert case.taken() == [words]
    case.put(Node, node("n2", state=NodeState.DOWN))
    case.look(NODE_TIMEOUT_S)
    assert case.taken() == []
    case.put(Node, node("n2"))
    case.sessions[NodeId("n2")] = session
    [again] = case.look(1)
    assert again.message.tasks[0].position == "q1"
    case.page(again, "b", 3)
    assert case.taken() == ["b 3"]


def test_new_tasks_are_followed_from_their_beginning_once_they_are_ready() -> None:
    case = opened(follow=True, tail=1)
    case.look()
    case.task("ccc", "n1", TaskState.ASSIGNED)
    assert case.look(1) == []
    case.task("ccc", "n1", TaskState.READY)
    [request] = case.look(1)
    assert request.message.tail is None
    assert [of.task_id for of in request.message.tasks] == ["ccc"]


def test_a_request_that_goes_on_asks_each_task_for_what_comes_after() -> None:
    case = opened(follow=True, tail=1, positions=(("a", "p"),))
    requests = case.look()
    wanted = {of.task_id: of.position for request in requests for of in request.message.tasks}
    assert wanted == {"a": "p", "b": ""}
    # All output of a new task, although `tail` asks for one line of the first tasks.
    assert [request.message.tail for request in requests] == [None, None]


def test_a_follow_of_single_tasks_ends_with_them() -> None:
    case = Case(LogsRequest(tasks=("a",), follow=True))
    case.task("a", "n1")
    case.open()
    [request] = case.look()
    case.task("a", "n1", TaskState.FAILED)
    case.page(request, "a", 1, is_last=True)
    assert case.taken() == ["a 1"]
    assert case.is_over


def test_a_stack_is_all_its_services_also_later_ones() -> None:
    case = Case(LogsRequest(stacks=("shop",), follow=True))
    shop = Stack(id=StackId("shop-id"), name="shop", spec=StackSpec(name="shop"))
    case.put(Stack, shop)
    case.put(Service, service("s1", "shop_web", stack_id=shop.id))
    case.put(Service, service("s2", "other"))
    case.task("a", "n1")
    case.put(Task, task("b", TaskState.RUNNING, service_id="s2", node_id=NodeId("n1")))
    case.open()
    assert asked(case) == {"a"}
    case.put(Service, service("s3", "shop_db", stack_id=shop.id))
    case.put(Task, task("c", TaskState.RUNNING, service_id="s3", node_id=NodeId("n1")))
    assert asked(case) == {"c"}
    case.tables.remove(Stack, shop.id)
    assert {type(row) for row in case.subscription._selection.rows(case.tables)} == {Service}


def ended_and_running(**request: Any) -> Case:
    """Slot 1 has a running task after two ended ones; that of slot 2 has ended, and its successor
    waits; slot 3 is no longer wanted."""
    case = Case(LogsRequest(services=("web",), **request))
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


def asked(case: Case) -> set[str]:
    return {each.task_id for request in case.look() for each in request.message.tasks}


def test_the_last_lines_are_those_of_what_is_there_now() -> None:
    present = {"ccc", "dddd", "eeeee"}
    assert asked(ended_and_running(tail=2)) == present
    assert asked(ended_and_running(tail=2, tasks=("a",))) == {"a", *present}
    assert len(asked(ended_and_running(tail=2, has_replaced=True))) == 6
    assert len(asked(ended_and_running())) == 6
    # A reader who comes back gets nothing of the others, either.
    case = ended_and_running(tail=2, follow=True)
    assert asked(case) == present
    left_out = []
    while (event := case.subscription.next_event(case.now)) is not None:
        left_out.append((event.task_id or "", event.position))
    assert {task_id for task_id, _ in left_out} == {"a", "bb", "ffffff"}
    again = ended_and_running(tail=2, follow=True, positions=tuple(left_out))
    assert asked(again) == present


def test_without_running_tasks_the_last_lines_are_of_those_that_ended_last() -> None:
    case = Case(LogsRequest(services=("web",), tail=1))
    for id_ in ("a", "bb"):
        case.task(id_, "n1", TaskState.COMPLETE)
    case.open()
    assert asked(case) == {"bb"}


def test_tasks_that_never_ran_have_no_output_and_that_is_no_problem() -> None:
    case = Case()
    case.task("a", "n1", TaskState.REJECTED)
    case.task("bb", "n1", TaskState.NEW)
    case.task("ccc", "n1", TaskState.ASSIGNED)
    case.put(Task, task("dddd", TaskState.SHUTDOWN))
    case.task("eeeee", "n1", TaskState.SHUTDOWN)
    case.open()
    [request] = case.look()
    case.page(request, "eeeee", problem="never prepared", is_last=True)
    assert case.taken() == ["eeeee 0"]
    assert case.is_over


def test_output_that_a_node_has_lost_is_a_problem_if_there_was_any() -> None:
    case = Case()
    status = TaskStatus(state=TaskState.FAILED, exit_code=1)
    case.put(Task, task("a", node_id=NodeId("n1"), status=status))
    case.put(Task, task("b", TaskState.FAILED, node_id=NodeId("gone")))
    case.open()
    [request] = case.look()
    case.page(request, "a", problem="no such task", is_last=True)
    assert case.taken() == [
        "node gone was removed: the logs of web.1.b are unavailable",
        "node n1: web.1.a: no such task",
    ]


def test_requests_are_checked() -> None:
    case = Case()
    with pytest.raises(CallError, match=r"service .* not found"):
        select(case.tables, LogsRequest(services=("nope",)))
    for request in (
        LogsRequest(),
        LogsRequest(services=("web",) * 101),
        LogsRequest(services=("web",), tail=-1),
        LogsRequest(services=("web",), tail=TAIL_LIMIT + 1),
    ):
        with pytest.raises(Rejected):
            select(case.tables, request)
