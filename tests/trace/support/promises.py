"""Invariants that are checked after every commit."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from skep.domain.base import ServiceId, TaskId
from skep.domain.rows.nodes import Node, NodeState
from skep.domain.rows.objects import Service, Task
from skep.domain.rows.states import (
    LEGAL_TRANSITIONS,
    TERMINAL,
    DesiredState,
    TaskState,
    Writer,
    order,
)
from skep.domain.spec.service import PortMode
from skep.manager.orchestrator.core.snapshot import STOP_MARGIN_NS
from skep.manager.store.core.command import Change
from tests.support.networks import faults, task_spec
from tests.support.reservations import reserved
from tests.trace.support.instant import InstantStore


def check_move(old: Task, new: Task, writer: Writer) -> None:
    """Every change of state must be legal for the component that writes it. Workers may skip
    states."""
    before, after = old.status.state, new.status.state
    if before is after:
        return
    if writer is Writer.WORKER:
        assert before not in TERMINAL, (before, after)
        assert order(after) > order(before), (before, after)
    else:
        assert writer in LEGAL_TRANSITIONS.get((before, after), ()), (before, after, writer)


def check(store: InstantStore, lost: Collection[TaskId]) -> None:
    """Check the invariants. `lost` are the tasks whose nodes were ever lost."""
    tables = store.database.tables
    tables.check_invariants()
    wanted: dict[tuple[ServiceId, int, int], list[Task]] = {}
    addresses: dict[str, TaskId] = {}
    for task in tables.all(Task):
        if task.is_wanted:
            wanted.setdefault((task.service_id, task.run, task.slot), []).append(task)
        if task.address and not task.is_terminal:
            assert addresses.setdefault(task.address, task.id) == task.id, task.address
        assert (
            order(task.status.state) < order(TaskState.ASSIGNED)
            or task.node_id
            or (task.status.state is TaskState.SHUTDOWN)
        ), task
    for slot, tasks in wanted.items():
        # One wanted task, or two during a hand-over if the older one has served or was lost.
        assert len(tasks) <= 2, f"slot {slot} is wanted {len(tasks)} times: {tasks}"
        if len(tasks) == 2:
            older = min(tasks, key=lambda task: (task.created_at_ns, task.version))
            may_serve = older.healthy_at_ns is not None or older.id in lost
            assert may_serve, f"slot {slot} keeps what never served: {tasks}"
    _check_ports(store)
    _check_reservations(store)
    assert not (found := faults(tables)), found


def check_starts(store: InstantStore, changes: Sequence[Change]) -> None:
    """Before a task starts, the stopping tasks of its slot on known nodes must have ended, or
    had enough time. Predecessors that run until it is healthy don't count."""
    tables = store.database.tables
    for change in changes:
        new, old = change.row, change.old
        was_to_run = isinstance(old, Task) and old.desired_state is DesiredState.RUNNING
        if not isinstance(new, Task) or was_to_run or new.desired_state is not DesiredState.RUNNING:
            continue
        _check_alone(store, new)
        for other in tables.tasks_of_service(new.service_id):
            since_ns = max(new.created_at_ns, other.updated_at_ns)
            if store.database.wall_ns - since_ns >= STOP_MARGIN_NS:
                continue
            node = tables.get(Node, other.node_id or "")
            may_run = not other.is_terminal and node is not None and node.state != NodeState.DOWN
            is_to_stop = other.desired_state is DesiredState.SHUTDOWN
            is_left = other.slot == new.slot and is_to_stop and may_run
            assert not is_left, f"{new.name} is to run while {other} has not stopped"


def _check_alone(store: InstantStore, new: Task) -> None:
    """No task starts while an exclusive task of its slot may be running, or one of another run
    of its job."""
    tables = store.database.tables
    for other in tables.tasks_of_service(new.service_id):
        of = task_spec(tables, other)
        is_other = (other.slot == new.slot or other.run != new.run) and other.id != new.id
        may_run = other.node_id is not None and not other.is_terminal
        is_alone = of is None or not of.is_exclusive
        assert is_alone or not (is_other and may_run), f"{new.name} is to run beside {other}"


def _check_ports(store: InstantStore) -> None:
    owners: dict[tuple[int, str], str] = {}
    for service in store.tables.all(Service):
        # One that is being removed passes its ports on.
        for port in () if service.is_removing else service.ports or ():
            assert port.published is not None, service
            key = (port.published, port.protocol.value)
            if port.mode is PortMode.INGRESS:
                assert owners.setdefault(key, service.name) == service.name, key


def _check_reservations(store: InstantStore) -> None:
    tables = store.tables
    for node in tables.all(Node):
        held = reserved(tables, node.id, lambda of: of.memory_bytes)
        assert held <= node.description.memory_bytes, f"{node.name} holds {held} bytes"
