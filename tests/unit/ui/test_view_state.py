"""What viewers are sent: everything once, then only what has changed."""

from __future__ import annotations

from skep.domain.base import NodeId, ServiceId, StackId, TaskId, replace
from skep.domain.messages.control import ServiceView, WatchAction, WatchEvent
from skep.domain.rows.nodes import Node, NodeDescription, NodeRole, NodeState
from skep.domain.rows.objects import Service, Task, TaskStatus
from skep.domain.rows.problems import Phase
from skep.domain.rows.stacks import Stack
from skep.domain.rows.states import DesiredState, TaskState
from skep.domain.spec.service import RunSpec, ServiceSpec, StackSpec, TaskSpec
from skep.domain.stackstatus import evaluate
from skep.ui.core.view_state import FAILED_SHOWN_NS, Picture
from skep.ui.core.viewmodels import ShownService, ShownStack, ShownTask

NOW = 10**18

NODE = Node(
    id=NodeId("n1"),
    name="w1",
    version=1,
    role=NodeRole.WORKER,
    state=NodeState.READY,
    description=NodeDescription(hostname="w1"),
)
SPEC = ServiceSpec(name="web", replicas=1, task=TaskSpec(run=RunSpec(command=("x",))))
SERVICE = Service(id=ServiceId("s1"), name="web", version=2, spec=SPEC)
TASK = Task(
    id=TaskId("t1"),
    version=3,
    service_id=SERVICE.id,
    service_name="web",
    revision=1,
    slot=1,
    node_id=NODE.id,
    status=TaskStatus(state=TaskState.STARTING),
)


def picture() -> Picture:
    """A picture that has been sent, of a service whose task starts."""
    made = Picture()
    made.read(3, [NODE, SERVICE, TASK])
    made.progress([ServiceView(service=SERVICE, desired=1)])
    made.changes(NOW)
    return made


def written(task: Task, version: int, state: TaskState, **fields: object) -> WatchEvent:
    status = TaskStatus(state=state)
    row = replace(task, version=version, updated_ns=NOW, status=status, **fields)
    return WatchEvent(version=version, action=WatchAction.UPDATE, task=row)


def test_only_what_has_changed_is_sent() -> None:
    shown = picture()
    assert not shown.is_changed
    shown.take(written(TASK, 4, TaskState.RUNNING))
    batch = shown.changes(NOW)
    assert {each.id for each in batch.put} == {"event-4-0", "t1", "s1"}
    assert [each.look for each in batch.put if isinstance(each, ShownTask)] == ["running"]
    assert [each.running for each in batch.put if isinstance(each, ShownService)] == [1]
    assert not shown.changes(NOW).put


def test_a_new_viewer_gets_everything() -> None:
    whole = picture().whole()
    assert whole.is_whole
    assert {each.id for each in whole.put} >= {"n1", "s1", "t1"}


def test_a_failed_task_stays_visible_for_a_while() -> None:
    shown = picture()
    ended = {"ended_ns": NOW, "desired_state": DesiredState.SHUTDOWN}
    shown.take(written(TASK, 4, TaskState.FAILED, **ended))
    assert "t1" in {each.id for each in shown.changes(NOW).put}
    assert shown.changes(NOW + FAILED_SHOWN_NS).gone == ("t1",)


def test_only_the_last_failure_of_a_slot_is_shown() -> None:
    shown = picture()
    shown.take(written(TASK, 4, TaskState.FAILED, ended_ns=NOW))
    shown.changes(NOW)
    shown.take(written(replace(TASK, id=TaskId("t2")), 5, TaskState.FAILED, ended_ns=NOW))
    batch = shown.changes(NOW)
    assert "t2" in {each.id for each in batch.put}
    assert batch.gone == ("t1",)


def test_a_stopped_task_disappears() -> None:
    shown = picture()
    shown.take(written(TASK, 4, TaskState.SHUTDOWN))
    assert shown.changes(NOW).gone == ("t1",)


def test_changes_before_the_reading_are_only_events() -> None:
    shown = Picture()
    shown.read(9, [NODE, SERVICE])
    shown.changes(NOW)
    shown.take(WatchEvent(version=3, action=WatchAction.CREATE, task=TASK))
    assert [each.id for each in shown.changes(NOW).put] == ["event-3-0"]


def test_what_a_new_reading_lacks_is_gone() -> None:
    shown = picture()
    shown.read(9, [NODE, SERVICE])
    assert shown.changes(NOW).gone == ("t1",)


def test_progress_is_read_again_for_what_changes_or_is_under_way() -> None:
    shown = picture()
    shown.take_unread()
    assert shown.take_unread() == {"s1"}
    shown.progress([ServiceView(service=SERVICE, desired=1, running=1, is_converged=True)])
    assert shown.take_unread() == set()
    shown.take(written(TASK, 4, TaskState.RUNNING))
    assert shown.take_unread() == {"s1"}


def test_a_stack_is_as_its_services_are() -> None:
    shown = Picture()
    row = Stack(id=StackId("shop-id"), name="shop", version=1, spec=StackSpec(name="shop"))
    service = replace(SERVICE, stack_id=row.id)
    shown.read(3, [row, service])

    def stack_with(phase: Phase) -> tuple[str, str, int] | None:
        view = ServiceView(
            service=service, desired=1, is_converged=phase is Phase.CONVERGED, phase=phase
        )
        shown.progress([view], [evaluate(row, [view])])
        stacks = [each for each in shown.changes(NOW).put if isinstance(each, ShownStack)]
        return (stacks[0].look, stacks[0].words, stacks[0].services) if stacks else None

    assert stack_with(Phase.STARTING) == ("busy", "Converging: web", 1)
    assert stack_with(Phase.CONVERGED) == ("good", "Converged", 1)
    assert stack_with(Phase.CONVERGED) is None
    # It is removed before its services are.
    shown.take(WatchEvent(version=4, action=WatchAction.REMOVE, stack=replace(row, version=4)))
    gone = replace(service, version=5)
    shown.take(WatchEvent(version=5, action=WatchAction.REMOVE, service=gone))
    assert set(shown.changes(NOW).gone) == {row.id, service.id}
