"""The cluster's past, from before a page was opened, so that its viewer can watch it again.

Managers keep the newest changes, each with the object as it was after it. What each object was
before its first change isn't known: tasks and nodes count as running then.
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
from skep.ui.calls import Given
from skep.ui.core.view_state import Picture
from skep.ui.core.viewmodels import Shown, ShownCluster, ShownEvent, look_of, seconds

# An hour of most clusters.
CHANGES = 2000
DEADLINE_S = 10.0
# Changes within this time are one step.
STEP_NS = SECOND_NS // 4


class Step(Struct, frozen=True, kw_only=True):
    """The changes of documents at a Unix time, as `skep.ui.core.view_state.Batch` has them."""

    time: float
    put: tuple[Shown, ...] = ()
    gone: tuple[str, ...] = ()


async def past(cluster: Cluster, given: Given) -> list[Step]:
    """The oldest known state, and the changes after it; nothing if managers keep none."""
    version, rows = await read_all(cluster)
    begin = max(0, version - CHANGES)
    newest = max(rows, key=lambda row: row.version, default=None)
    if newest is None or newest.version <= begin:
        return []
    events = await cluster.clock.within(DEADLINE_S, _events(cluster, begin, newest))
    if not events:
        return []
    picture, steps = Picture(), list[Step]()
    picture.read(begin, _oldest(rows, events))
    picture.managers(await cluster.managers.snapshot())
    services = {row.id: row for row in _oldest(rows, events) if isinstance(row, Service)}
    changed = set[str](services)
    # A row that is removed carries no time of its own.
    written = (_row(event).updated_ns for event in events if event.action is not WatchAction.REMOVE)
    last_ns = next(written, cluster.clock.wall())

    def step() -> None:
        picture.progress([_view(row, picture) for row in services.values() if row.id in changed])
        changed.clear()
        batch = picture.changes(last_ns)
        put = tuple(each for each in batch.put if not isinstance(each, ShownCluster | ShownEvent))
        steps.append(Step(time=seconds(last_ns), put=put, gone=batch.gone))

    step()
    for event in events:
        row = _row(event)
        if row.updated_ns > last_ns + STEP_NS:
            step()
            last_ns = row.updated_ns
            # A manager has other work, too.
            await cluster.clock.sleep(0)
        picture.take(event)
        if isinstance(row, Service):
            services[row.id] = row
        changed.add(row.service_id if isinstance(row, Task) else row.id)
    step()
    return steps


async def _events(cluster: Cluster, begin: int, newest: AnyRow) -> list[WatchEvent]:
    """The changes after a version, up to that of the newest object; none if they aren't kept any
    more."""
    found: list[WatchEvent] = []
    async with aclosing(cluster.watch(from_version=begin)) as stream:
        async for event in stream:
            if event.is_resync:
                return []
            if event.action is not None:
                found.append(event)
            # To wait for the sign that nothing follows would take seconds.
            if event.version > newest.version or (found and _row(found[-1]) == newest):
                break
    return found


def _row(event: WatchEvent) -> AnyRow:
    row: AnyRow | None = event.node or event.service or event.task or event.stack
    row = row or event.network or event.config or event.secret
    assert row is not None
    return row


def _oldest(rows: Iterable[AnyRow], events: Iterable[WatchEvent]) -> list[AnyRow]:
    """The objects before all these events, after which they are `rows`."""
    first: dict[str, WatchEvent] = {}
    for event in events:
        first.setdefault(_row(event).id, event)
    older = [_before(event) for event in first.values() if event.action is not WatchAction.CREATE]
    return [*(row for row in rows if row.id not in first), *older]


def _before(event: WatchEvent) -> AnyRow:
    """An object before its first known change."""
    row = _row(event)
    if isinstance(row, Node):
        return replace(row, state=NodeState.READY)
    if isinstance(row, Task) and event.action is not WatchAction.REMOVE:
        status = TaskStatus(state=TaskState.RUNNING)
        running = DesiredState.RUNNING
        return replace(row, status=status, desired_state=running, ended_ns=None, lost_ns=None)
    return row


def _view(service: Service, picture: Picture) -> ServiceView:
    """A service's progress, as far as its tasks show it."""
    live = [task for task in picture.tasks_of(service.id) if not task.is_terminal]
    running = {task.run_slot for task in live if look_of(task) == "running"}
    slots = {task.run_slot for task in live}
    desired = service.spec.replicas if service.spec.mode.is_counted else len(slots)
    is_well = len(running) >= desired
    phase = Phase.CONVERGED if is_well else Phase.STARTING
    return ServiceView(service=service, desired=desired, is_converged=is_well, phase=phase)
