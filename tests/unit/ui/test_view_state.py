"""Tests for the snapshot and incremental updates sent to viewers."""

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
from skep.ui.core.view_state import FAILED_TASK_DISPLAY_NS, ViewState
from skep.ui.core.viewmodels import ServiceModel, StackModel, TaskModel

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


def flushed_state() -> ViewState:
    """Return a flushed state with one service that has a starting task."""
    state = ViewState()
    state.reset(3, [NODE, SERVICE, TASK])
    state.set_status([ServiceView(service=SERVICE, desired=1)])
    state.flush(NOW)
    return state


def task_event(task: Task, version: int, state: TaskState, **fields: object) -> WatchEvent:
    status = TaskStatus(state=state)
    row = replace(task, version=version, updated_at_ns=NOW, status=status, **fields)
    return WatchEvent(version=version, action=WatchAction.UPDATE, task=row)


def test_only_changed_documents_are_sent() -> None:
    state = flushed_state()
    assert not state.has_changes
    state.apply(task_event(TASK, 4, TaskState.RUNNING))
    batch = state.flush(NOW)
    assert {document.id for document in batch.put} == {"event-4-0", "t1", "s1"}
    assert [document.look for document in batch.put if isinstance(document, TaskModel)] == [
        "running"
    ]
    assert [document.running for document in batch.put if isinstance(document, ServiceModel)] == [1]
    assert not state.flush(NOW).put


def test_snapshot_contains_all_documents() -> None:
    snapshot = flushed_state().snapshot()
    assert snapshot.is_complete
    assert {document.id for document in snapshot.put} >= {"n1", "s1", "t1"}


def test_failed_task_stays_visible_temporarily() -> None:
    state = flushed_state()
    fields = {"finished_at_ns": NOW, "desired_state": DesiredState.SHUTDOWN}
    state.apply(task_event(TASK, 4, TaskState.FAILED, **fields))
    assert "t1" in {document.id for document in state.flush(NOW).put}
    assert state.flush(NOW + FAILED_TASK_DISPLAY_NS).gone == ("t1",)


def test_only_latest_failure_of_slot_is_shown() -> None:
    state = flushed_state()
    state.apply(task_event(TASK, 4, TaskState.FAILED, finished_at_ns=NOW))
    state.flush(NOW)
    state.apply(task_event(replace(TASK, id=TaskId("t2")), 5, TaskState.FAILED, finished_at_ns=NOW))
    batch = state.flush(NOW)
    assert "t2" in {document.id for document in batch.put}
    assert batch.gone == ("t1",)


def test_stopped_task_is_hidden() -> None:
    state = flushed_state()
    state.apply(task_event(TASK, 4, TaskState.SHUTDOWN))
    assert state.flush(NOW).gone == ("t1",)


def test_changes_older_than_snapshot_only_add_events() -> None:
    state = ViewState()
    state.reset(9, [NODE, SERVICE])
    state.flush(NOW)
    state.apply(WatchEvent(version=3, action=WatchAction.CREATE, task=TASK))
    assert [document.id for document in state.flush(NOW).put] == ["event-3-0"]


def test_objects_missing_from_new_snapshot_are_removed() -> None:
    state = flushed_state()
    state.reset(9, [NODE, SERVICE])
    assert state.flush(NOW).gone == ("t1",)


def test_changed_and_converging_services_need_refresh() -> None:
    state = flushed_state()
    state.pop_stale_ids()
    assert state.pop_stale_ids() == {"s1"}
    state.set_status([ServiceView(service=SERVICE, desired=1, running=1, is_converged=True)])
    assert state.pop_stale_ids() == set()
    state.apply(task_event(TASK, 4, TaskState.RUNNING))
    assert state.pop_stale_ids() == {"s1"}


def test_stack_status_follows_its_services() -> None:
    state = ViewState()
    row = Stack(id=StackId("shop-id"), name="shop", version=1, spec=StackSpec(name="shop"))
    service = replace(SERVICE, stack_id=row.id)
    state.reset(3, [row, service])

    def stack_with(phase: Phase) -> tuple[str, str, int] | None:
        view = ServiceView(
            service=service, desired=1, is_converged=phase is Phase.CONVERGED, phase=phase
        )
        state.set_status([view], [evaluate(row, [view])])
        stacks = [document for document in state.flush(NOW).put if isinstance(document, StackModel)]
        return (stacks[0].look, stacks[0].words, stacks[0].services) if stacks else None

    assert stack_with(Phase.STARTING) == ("busy", "Converging: web", 1)
    assert stack_with(Phase.CONVERGED) == ("good", "Healthy", 1)
    assert stack_with(Phase.CONVERGED) is None
    # A stack is removed before its services.
    state.apply(WatchEvent(version=4, action=WatchAction.REMOVE, stack=replace(row, version=4)))
    gone = replace(service, version=5)
    state.apply(WatchEvent(version=5, action=WatchAction.REMOVE, service=gone))
    assert set(state.flush(NOW).gone) == {row.id, service.id}
