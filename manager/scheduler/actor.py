"""The scheduler: assigns pending tasks to nodes."""

from __future__ import annotations

import functools
import itertools
import logging
from collections.abc import Callable, Container, Hashable, Iterable

from skep.domain.base import SECOND_NS, NodeId, ServiceId, TaskId, VolumeId, replace
from skep.domain.options.items import VOLUME_NAME
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Service, Task, Volume, VolumePlace
from skep.domain.rows.problems import Problem
from skep.domain.rows.states import DesiredState
from skep.domain.spec.storage import SHARED
from skep.domain.volumes import is_named_late, slot_volumes
from skep.manager.reconciler.index import Followed
from skep.manager.reconciler.loop import CHANGES_LIMIT, Reconciler, log_first
from skep.manager.scheduler.core.budget import PassBudget
from skep.manager.scheduler.core.filters import Demand, RunSlot
from skep.manager.scheduler.core.place import (
    DemandOf,
    Placement,
    applied,
    is_placeable,
    place,
    place_instead,
)
from skep.manager.scheduler.core.requirements import Demands
from skep.manager.scheduler.core.storage import write_places
from skep.manager.scheduler.core.usage import Usage, likeness
from skep.manager.scheduler.core.volumes import VolumePlaces, measure_places
from skep.manager.services.revisions import spec_of, stack_name
from skep.manager.store.core.command import Change, task_weight
from skep.manager.store.core.transaction import Transaction
from skep.manager.store.store import Store
from skep.runtime.actor import Mailbox
from skep.runtime.env import Env

log = logging.getLogger(__name__)

_EVERYTHING = ("everything",)
# Nothing may hold up a leader, so tasks that fit nowhere are looked at in parts, with a rest after
# each: a pass looks at so many tasks, has so many nodes explain why they refuse one, and corrects
# so many explanations, which change for all of them whenever a node comes or goes.
LOOKED_AT_LIMIT = 2_000
REFUSALS_LIMIT = 20_000
CORRECTED_LIMIT = 100
# Where services have tasks on all suitable nodes, each ranks all nodes: so many in a pass.
RANKED_LIMIT = 20_000
REST_NS = SECOND_NS // 10
# With rows of this size, a full pass leaves room in its command for the volumes of its last task.
_ROW_BYTES = 900


class Scheduler(Reconciler):
    """Assigns each pending task to a node, or writes to the task why no node is suitable.
    `suspicious` returns the nodes that may be lost, which are used last."""

    kinds = frozenset((Node, Service, Task, Volume))
    has_trigger = True

    def __init__(
        self,
        env: Env,
        mailbox: Mailbox[Hashable],
        store: Store,
        term: int,
        suspicious: Callable[[], frozenset[NodeId]] = frozenset,
    ) -> None:
        super().__init__(env, mailbox, store, term)
        self._suspicious = suspicious
        self._usage = Followed(store, Usage)
        self.indexes = (self._usage,)

    def all_keys(self) -> tuple[Hashable, ...]:
        """A single key for all pending tasks."""
        return _EVERYTHING

    def keys_for(self, change: Change) -> tuple[Hashable, ...]:
        """The key, unless a task changed that is neither pending nor frees capacity."""
        row = change.row
        if type(row) is Task:
            makes_room = row.is_terminal or not row.is_wanted
            return _EVERYTHING if is_placeable(row) or makes_room else ()
        return _EVERYTHING

    async def reconcile(self, key: Hashable) -> None:
        """Assign pending tasks to nodes."""
        wait_ns = self._wait_ns()
        if wait_ns == 0:
            with self._usage.forgotten_on_error():
                _log(await self.store.update(self._place, term=self.term))
            wait_ns = self._wait_ns()
        if wait_ns == 0:
            self.mailbox.send(key)
        elif wait_ns is not None:
            self.requeue_after(key, wait_ns / SECOND_NS)

    def _wait_ns(self) -> int | None:
        return self._usage.now().wait_ns(self.store.wall_ns)

    def trigger(self, tx: Transaction) -> None:
        """Give nodes to tasks that are only being created."""
        if any(type(row) is Task and is_placeable(row) for row in tx.base_writes.values()):
            with self._usage.forgotten_on_error():
                _log(self._place(tx))

    def _place(self, tx: Transaction) -> list[Placement]:
        return place_pending(tx, self._usage, self.env.ids.new_id, self._suspicious())


def place_pending(
    tx: Transaction,
    followed: Followed[Usage],
    new_id: Callable[[], str],
    suspicious: frozenset[NodeId] = frozenset(),
) -> list[Placement]:
    """Decide about pending tasks one by one until the transaction is full or took long enough.
    Tasks that can't be placed don't hold up others. The locations of new volumes are written as
    well."""
    usage = followed.at(tx)
    usage.begin(tx.now_ns, suspicious)
    pending = usage.take(tx, LOOKED_AT_LIMIT)
    loads, left = usage.loads, {task.id: task for task in pending}
    places = VolumePlaces(tx.all(Volume), loads)
    demands = Demands(tx)
    demand_of, budget = demands.of, PassBudget(demands, places, len(loads))
    hopeless = _hopeless(pending, usage, demands)
    if hopeless:
        pending = [task for task in pending if task.id not in hopeless]
    written: list[Placement] = []
    volumes: dict[str, tuple[VolumePlace, ...]] = {}
    changes = corrected = 0
    refused: set[tuple[ServiceId, int]] = set()
    slot_of = functools.cache(lambda service_id: _by_slot(tx.tasks_of_service(service_id)))
    order = usage.index.emptiest_first
    ranked_limit = order.looked_at + RANKED_LIMIT
    decided = place(pending, loads, budget.admit, places, usage.index)
    for placement in itertools.chain(decided, hopeless.values()):
        if placement.node_id is None and placement.task.desired_state is DesiredState.READY:
            others = slot_of(placement.task.service_id).get(placement.task.run_slot, ())
            placement = place_instead(placement, loads, demand_of, places, others)
        left.pop(placement.task.id)
        kind = placement.task.service_id, placement.task.revision
        if placement.explanation and placement.task.id not in hopeless and kind not in refused:
            _remember(placement, usage, demand_of)
            refused.add(kind)
        task = applied(placement, tx.now_ns)
        if task is not None and task.node_id is None and placement.task.status.error:
            corrected += 1
            if corrected > CORRECTED_LIMIT:
                usage.put_back((placement.task,))
                continue
        if task is not None:
            if task.node_id is not None:
                usage.assigned(tx, task)
                task = _with_storage(tx, task, demand_of(task))
            tx.update(task)
            followed.written(task)
            written.append(placement)
            changes += task_weight(task) + _weigh_volumes(placement, volumes)
            # Several slots may be new in one volume; its last locations include all of them.
            volumes.update(placement.volumes)
        is_long = len(refused) * len(loads) >= REFUSALS_LIMIT or order.looked_at >= ranked_limit
        if changes >= CHANGES_LIMIT or is_long:
            usage.put_back(left.values())
            break
    usage.put_back(budget.postponed)
    if usage.again and all(each.node_id is None for each in written):
        usage.rests_until_ns = max(usage.rests_until_ns, tx.now_ns + REST_NS)
    write_places(tx, volumes, new_id)
    return written


def _weigh_volumes(placement: Placement, written: Container[str]) -> int:
    """The number of rows that a placement's volumes count as. A row that lists thousands of slots
    takes the room of many tasks, unless the command has it already."""
    added = (places for name, places in placement.volumes.items() if name not in written)
    return len(placement.volumes) + sum(map(measure_places, added)) // _ROW_BYTES


def _hopeless(pending: list[Task], usage: Usage, demands: Demands) -> dict[TaskId, Placement]:
    """The tasks that fit nowhere because others like them didn't. Thousands of services may wait
    for a node that they all need."""
    found: dict[TaskId, Placement] = {}
    known: dict[tuple[ServiceId, int], Problem | None] = {}
    for task in pending if usage.fits_nowhere else ():
        if task.desired_state is DesiredState.READY:
            continue  # It may fit in the place of another one of its slot.
        kind = task.service_id, task.revision
        if kind not in known:
            demand = demands.without_storage(task)
            if demand is not None and likeness(demand) in usage.fits_nowhere:
                demand = demands.of(task)
            known[kind] = None if demand is None else usage.fits_nowhere.get(likeness(demand))
        why = known[kind]
        if why is not None:
            found[task.id] = Placement(task, None, why)
    return found


def _by_slot(tasks: Iterable[Task]) -> dict[RunSlot, list[Task]]:
    """The tasks on nodes that haven't ended."""
    found: dict[RunSlot, list[Task]] = {}
    for task in tasks:
        if task.node_id is not None and not task.is_terminal:
            found.setdefault(task.run_slot, []).append(task)
    return found


def _remember(placement: Placement, usage: Usage, demand_of: DemandOf) -> None:
    demand = demand_of(placement.task)
    like = None if demand is None else likeness(demand)
    if like is not None and placement.problem is not None:
        usage.fits_nowhere[like] = placement.problem


def _log(written: list[Placement]) -> None:
    lines = (
        f"task={each.task.id} slot={each.task.name} node={each.node_id} "
        f"why={each.explanation or 'spread'}"
        for each in written
    )
    log_first(log, lines, len(written))


def _with_storage(tx: Transaction, task: Task, demand: Demand | None) -> Task:
    """Return a task that was just placed with its retained anonymous volumes."""
    if demand is None:
        return task
    if any(map(is_named_late, demand.spec.run.mounts)):
        _name_shared(tx, task)
    if not demand.retains_volumes:
        return task
    return replace(task, retains_volumes=True, volumes=demand.retained)


def _name_shared(tx: Transaction, task: Task) -> None:
    """Create the rows of shared volumes whose names depend on the slot: only now they are known."""
    spec, service = spec_of(tx, task.service_id, task.revision), tx.get(Service, task.service_id)
    stack = stack_name(tx, service)
    for name, mount in () if spec is None else slot_volumes(spec, task, stack, is_named_late):
        if tx.named(Volume, name) is None and VOLUME_NAME.fullmatch(name):
            row = Volume(id=VolumeId(name), name=name, driver=SHARED, labels=mount.labels)
            tx.create(replace(row, stack=stack, owner=_owner(service)))


def _owner(service: Service | None) -> str:
    """The user to whose quota the volumes of a service count."""
    return "" if service is None else service.owner
