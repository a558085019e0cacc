"""Invariants that are checked after every commit."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from skep.domain.base import ServiceId, TaskId
from skep.domain.exposure import find_withheld, subtract
from skep.domain.rows.handovers import Exposure
from skep.domain.rows.nodes import Node, NodeState
from skep.domain.rows.objects import Service, Task, Volume
from skep.domain.rows.states import (
    LEGAL_TRANSITIONS,
    TERMINAL,
    DesiredState,
    TaskState,
    Writer,
    order,
)
from skep.domain.spec.service import PortMode
from skep.manager.database.store.core.command import Change
from skep.manager.orchestration.orchestrator.core.snapshot import STOP_MARGIN_NS
from tests.support.canary import track_of
from tests.support.instances import list_split_tasks
from tests.support.ledger import check_ledger
from tests.support.networks import task_spec, violations
from tests.support.reservations import reserved
from tests.trace.support.instant import InstantStore


def check_move(old: Task, new: Task, writer: Writer) -> None:
    """Check that the component that wrote a state transition is allowed to make it.

    Workers may skip states. A component that stops an unassigned task acts as the orchestrator.
    """
    before, after = old.status.state, new.status.state
    if before is after:
        return
    if new.node_id is None and old.is_wanted and not new.is_wanted:
        writer = Writer.ORCHESTRATOR
    if writer is Writer.WORKER:
        assert before not in TERMINAL, (before, after)
        assert order(after) > order(before), (before, after)
    else:
        assert writer in LEGAL_TRANSITIONS.get((before, after), ()), (before, after, writer)


def check(store: InstantStore, lost: Collection[TaskId]) -> None:
    """Check the invariants. `lost` contains the tasks that were ever on a lost node."""
    tables = store.database.tables
    tables.check_invariants()
    for volume in tables.all(Volume):
        check_ledger(volume)
    desired: dict[tuple[ServiceId, int, int, int, tuple[TaskId, ...]], list[Task]] = {}
    addresses: dict[str, TaskId] = {}
    for task in tables.all(Task):
        if task.is_wanted and not task.is_extra:
            key = (
                task.service_id,
                task.run,
                task.slot,
                track_of(tables, task),
                task.owner_task_ids,
            )
            desired.setdefault(key, []).append(task)
        if task.address and not task.is_terminal:
            assert addresses.setdefault(task.address, task.id) == task.id, task.address
        assert (
            order(task.status.state) < order(TaskState.ASSIGNED)
            or task.node_id
            or (task.status.state is TaskState.SHUTDOWN)
        ), task
    for slot, tasks in desired.items():
        # A slot has one desired task, or two during a handover if the older one has served or was
        # lost.
        assert len(tasks) <= 2, f"slot {slot} has {len(tasks)} desired tasks: {tasks}"
        if len(tasks) == 2:
            older = min(tasks, key=lambda task: (task.created_at_ns, task.version))
            may_serve = older.healthy_at_ns is not None or older.id in lost
            assert may_serve, f"slot {slot} keeps an old task that never served: {tasks}"
    _check_ports(store)
    assert not (splits := list(list_split_tasks(tables, tables.all(Task)))), splits
    _check_reservations(store)
    assert not (problems := violations(tables)), problems


def check_starts(store: InstantStore, changes: Sequence[Change]) -> None:
    """Check that a task starts only after the stopping tasks in its slot have exited.

    Tasks on unknown or down nodes and tasks that have had enough time to stop are ignored, as are
    predecessors that keep running until the new task is healthy.
    """
    tables = store.database.tables
    for change in changes:
        new, old = change.row, change.old
        was_running = isinstance(old, Task) and old.desired_state is DesiredState.RUNNING
        if (
            not isinstance(new, Task)
            or was_running
            or new.desired_state is not DesiredState.RUNNING
        ):
            continue
        _check_exclusive(store, new)
        for other in tables.tasks_of_service(new.service_id):
            since_ns = max(new.created_at_ns, other.updated_at_ns)
            if store.database.wall_ns - since_ns >= STOP_MARGIN_NS:
                continue
            node = tables.get(Node, other.node_id or "")
            may_run = not other.is_terminal and node is not None and node.state != NodeState.DOWN
            is_stopping = other.desired_state is DesiredState.SHUTDOWN
            is_blocking = other.slot == new.slot and is_stopping and may_run
            is_blocking = is_blocking and track_of(tables, other) == track_of(tables, new)
            assert not is_blocking, f"{new.name} was started before {other} stopped"


def _check_exclusive(store: InstantStore, new: Task) -> None:
    """Check that no task starts while an exclusive task of its slot or another run may be
    running.
    """
    tables = store.database.tables
    for other in tables.tasks_of_service(new.service_id):
        other_spec = task_spec(tables, other)
        conflicts = (other.slot == new.slot or other.run != new.run) and other.id != new.id
        may_run = other.node_id is not None and not other.is_terminal
        may_overlap = other_spec is None or not other_spec.is_exclusive
        assert may_overlap or not (conflicts and may_run), (
            f"{new.name} was started while exclusive task {other} may be running"
        )


def _check_ports(store: InstantStore) -> None:
    owners: dict[tuple[int, str], str] = {}
    predecessors = [service for service in store.tables.all(Service) if service.handover]
    for service in store.tables.all(Service):
        # A service that is being removed releases its ports.
        allocated = Exposure(ports=() if service.is_removing else service.ports or ())
        for port in subtract(allocated, find_withheld(service, predecessors)).ports:
            assert port.published is not None, service
            key = (port.published, port.protocol.value)
            if port.mode is PortMode.INGRESS:
                assert owners.setdefault(key, service.name) == service.name, key


def _check_reservations(store: InstantStore) -> None:
    tables = store.tables
    for node in tables.all(Node):
        reserved_bytes = reserved(tables, node.id, lambda resources: resources.memory_bytes)
        assert reserved_bytes <= node.description.memory_bytes, (
            f"{node.name} is overcommitted: {reserved_bytes} bytes reserved"
        )
