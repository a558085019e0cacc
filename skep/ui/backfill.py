"""Reconstructs the cluster's state from before the UI was opened, for replay.

Managers retain recent changes, each with the resulting object. The state of an object before its
first retained change is unknown, so tasks are assumed to have been running and nodes ready.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import aclosing

from skep.client import Cluster
from skep.client.reading import read_all
from skep.domain.base import SECOND_NS, Struct, replace
from skep.domain.messages.control import ServiceView, WatchAction, WatchEvent
from skep.domain.rows.nodes import Node, NodeState
from skep.domain.rows.objects import Service, Task, TaskStatus
from skep.domain.rows.problems import Phase
from skep.domain.rows.states import DesiredState, TaskState
from skep.explain.changes import AnyRow
from skep.ui.calls import Params
from skep.ui.core.view_state import ViewState
from skep.ui.core.viewmodels import ClusterModel, EventModel, ViewModel, display_state, to_seconds

# About an hour of changes in most clusters.
CHANGES = 2000
DEADLINE_S = 10.0
# Changes within this interval are merged into one step.
STEP_NS = SECOND_NS // 4


class Step(Struct, frozen=True, kw_only=True):
    """The document changes at one Unix time, in the format of `skep.ui.core.view_state.Batch`."""

    time: float
    put: tuple[ViewModel, ...] = ()
    gone: tuple[str, ...] = ()


async def read_steps(cluster: Cluster, params: Params) -> list[Step]:
    """Return the oldest known state followed by its changes, or [] if none are retained."""
    version, rows = await read_all(cluster)
    latest = max(rows, key=lambda row: row.version, default=None)
    if latest is None:
        return []
    reading = _read_retained(cluster, max(0, version - CHANGES), latest)
    start_version, events = await cluster.clock.within(DEADLINE_S, reading)
    if not events:
        return []
    state, steps = ViewState(), list[Step]()
    state.reset(start_version, _initial_rows(rows, events))
    state.set_managers(await cluster.managers.snapshot())
    services = {row.id: row for row in _initial_rows(rows, events) if isinstance(row, Service)}
    changed = set[str](services)
    # Removal events have no timestamp.
    write_times = (
        _row(event).updated_at_ns for event in events if event.action is not WatchAction.REMOVE
    )
    last_at_ns = next(write_times, cluster.clock.wall())

    def add_step() -> None:
        state.set_status(
            [_infer_service_view(row, state) for row in services.values() if row.id in changed]
        )
        changed.clear()
        batch = state.flush(last_at_ns)
        put = tuple(
            document
            for document in batch.put
            if not isinstance(document, ClusterModel | EventModel)
        )
        steps.append(Step(time=to_seconds(last_at_ns), put=put, gone=batch.gone))

    add_step()
    for event in events:
        row = _row(event)
        if row.updated_at_ns > last_at_ns + STEP_NS:
            add_step()
            last_at_ns = row.updated_at_ns
            # Yield to the event loop, so that the manager is not blocked.
            await cluster.clock.sleep(0)
        state.apply(event)
        if isinstance(row, Service):
            services[row.id] = row
        changed.add(row.service_id if isinstance(row, Task) else row.id)
    add_step()
    return steps


async def _read_retained(
    cluster: Cluster, start_version: int, latest: AnyRow
) -> tuple[int, list[WatchEvent]]:
    """Return a version from `start_version` on whose later changes are retained, and those changes.

    A manager does not report where its history starts, so each attempt asks for a quarter less.
    """
    while start_version < latest.version:
        if events := await _read_events(cluster, start_version, latest):
            return start_version, events
        start_version += max((latest.version - start_version) // 4, 1)
    return start_version, []


async def _read_events(cluster: Cluster, start_version: int, latest: AnyRow) -> list[WatchEvent]:
    """Return the changes from `start_version` up to `latest`, or [] if some have expired."""
    events: list[WatchEvent] = []
    async with aclosing(cluster.watch(from_version=start_version)) as stream:
        async for event in stream:
            if event.is_resync:
                return []
            if event.action is not None:
                events.append(event)
            # Stop here: waiting for confirmation that no more events follow would take seconds.
            if event.version > latest.version or (events and _row(events[-1]) == latest):
                break
    return events


def _row(event: WatchEvent) -> AnyRow:
    row: AnyRow | None = event.node or event.service or event.task or event.stack
    row = row or event.network or event.config or event.secret
    assert row is not None
    return row


def _initial_rows(rows: Iterable[AnyRow], events: Iterable[WatchEvent]) -> list[AnyRow]:
    """Return the objects as they were before `events`, given their current state in `rows`."""
    first: dict[str, WatchEvent] = {}
    for event in events:
        first.setdefault(_row(event).id, event)
    older = [
        _infer_previous_row(event)
        for event in first.values()
        if event.action is not WatchAction.CREATE
    ]
    return [*(row for row in rows if row.id not in first), *older]


def _infer_previous_row(event: WatchEvent) -> AnyRow:
    """Infer the state of an object before its first known change."""
    row = _row(event)
    if isinstance(row, Node):
        return replace(row, state=NodeState.READY)
    if isinstance(row, Task) and event.action is not WatchAction.REMOVE:
        status = TaskStatus(state=TaskState.RUNNING)
        running = DesiredState.RUNNING
        return replace(
            row, status=status, desired_state=running, finished_at_ns=None, lost_at_ns=None
        )
    return row


def _infer_service_view(service: Service, state: ViewState) -> ServiceView:
    """Infer a service's status from its tasks."""
    live = [task for task in state.tasks_of(service.id) if not task.is_terminal]
    running = {task.run_slot for task in live if display_state(task) == "running"}
    slots = {task.run_slot for task in live}
    desired = service.spec.replicas if service.spec.mode.is_counted else len(slots)
    is_converged = len(running) >= desired
    phase = Phase.CONVERGED if is_converged else Phase.STARTING
    return ServiceView(service=service, desired=desired, is_converged=is_converged, phase=phase)
