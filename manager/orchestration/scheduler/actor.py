"""The scheduler, which assigns pending tasks to nodes."""

from __future__ import annotations

import functools
import itertools
import logging
from collections.abc import Callable, Container, Hashable, Iterable, Mapping

from skep.domain.base import SECOND_NS, NodeId, ServiceId, TaskId, VolumeId, replace
from skep.domain.options.items import VOLUME_NAME
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Service, Task, Volume
from skep.domain.rows.operations import Operation
from skep.domain.rows.problems import Problem
from skep.domain.rows.stacks import Stack
from skep.domain.rows.states import DesiredState
from skep.domain.spec.storage import SHARED
from skep.domain.volumes import is_templated_shared_volume, slot_volumes
from skep.manager.database.reconciler.index import LiveIndex
from skep.manager.database.reconciler.loop import CHANGES_LIMIT, Reconciler, log_first
from skep.manager.database.store.core.command import Change, task_weight
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.database.store.store import Store
from skep.manager.orchestration.scheduler.core.affinity.layout import may_change_affinity
from skep.manager.orchestration.scheduler.core.budget import PassBudget
from skep.manager.orchestration.scheduler.core.load import NodeLoad, RunSlot
from skep.manager.orchestration.scheduler.core.members import (
    find_root_task,
    index_groups,
    list_bound,
)
from skep.manager.orchestration.scheduler.core.place import (
    Placement,
    RequirementsOf,
    apply_placement,
    is_placeable,
    place,
    place_as_replacement,
)
from skep.manager.orchestration.scheduler.core.released_devices import add_released_devices
from skep.manager.orchestration.scheduler.core.requirements import RequirementsReader
from skep.manager.orchestration.scheduler.core.storage import store_bindings
from skep.manager.orchestration.scheduler.core.usage import (
    Usage,
    equivalence_key,
    may_change_loss_advice,
)
from skep.manager.orchestration.scheduler.core.volumes import VolumeLocations, encoded_size
from skep.manager.orchestration.services.canary import select_track
from skep.manager.orchestration.services.handovers import list_replaced
from skep.manager.orchestration.services.revisions import spec_of, stack_name
from skep.runtime.actor import Mailbox
from skep.runtime.env import Env

log = logging.getLogger(__name__)

_EVERYTHING = ("everything",)
# The leader must never block, so unschedulable tasks are retried in batches with a delay in
# between. These are per-pass limits on tasks examined, node rejections evaluated for error
# messages, and error message updates. Every message changes whenever a node joins or leaves.
TASKS_PER_PASS = 2_000
REJECTIONS_PER_PASS = 20_000
MESSAGE_UPDATES_PER_PASS = 100
# Maximum nodes ranked per pass. A service that has tasks on every suitable node has to rank them
# all.
RANKINGS_PER_PASS = 20_000
RETRY_DELAY_NS = SECOND_NS // 10
# At this row size, a full pass leaves enough space in its command for the volumes of its last task.
_ROW_BYTES = 900


class Scheduler(Reconciler):
    """Reconciler that assigns pending tasks to nodes, or records why no node is suitable.

    `suspicious` returns the nodes that may be lost, which are used only as a last resort.
    """

    kinds = frozenset((Node, Operation, Service, Stack, Task, Volume))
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
        self._usage = LiveIndex(store, Usage)
        self.indexes = (self._usage,)

    def all_keys(self) -> tuple[Hashable, ...]:
        """Return the scheduler's only key, which covers all pending tasks."""
        return _EVERYTHING

    def keys_for(self, change: Change) -> tuple[Hashable, ...]:
        """Return the scheduler's key if a change may affect scheduling.

        A task change is relevant only if the task is pending, frees capacity or may have followers.
        """
        row = change.row
        if may_change_affinity(self.store.tables, change.old, row):
            return _EVERYTHING
        if type(row) is Task:
            frees_capacity = row.is_terminal or not row.is_wanted
            return _EVERYTHING if is_placeable(row) or frees_capacity else ()
        if type(row) is Operation:
            return _EVERYTHING if may_change_loss_advice(change.old, row) else ()
        is_ignored = type(row) is Stack and not (row.host_paths or index_groups(row.spec))
        return () if is_ignored else _EVERYTHING

    async def reconcile(self, key: Hashable) -> None:
        """Assign pending tasks to nodes."""
        wait_ns = self._wait_ns()
        if wait_ns == 0:
            with self._usage.invalidate_on_error():
                _log(await self.store.update(self._place, term=self.term))
            wait_ns = self._wait_ns()
        if wait_ns == 0:
            self.mailbox.send(key)
        elif wait_ns is not None:
            self.requeue_after(key, wait_ns / SECOND_NS)

    def _wait_ns(self) -> int | None:
        return self._usage.now().wait_ns(self.store.wall_ns)

    def trigger(self, tx: Transaction) -> None:
        """Assign nodes to tasks in the transaction that creates them."""
        if any(type(row) is Task and is_placeable(row) for row in tx.base_writes.values()):
            with self._usage.invalidate_on_error():
                _log(self._place(tx))

    def _place(self, tx: Transaction) -> list[Placement]:
        return place_pending(tx, self._usage, self.env.ids.new_id, self._suspicious())


def place_pending(
    tx: Transaction,
    followed: LiveIndex[Usage],
    new_id: Callable[[], str],
    suspicious: frozenset[NodeId] = frozenset(),
) -> list[Placement]:
    """Place pending tasks one by one, until the transaction is full or the work limit is reached.

    Unschedulable tasks do not block other tasks. The locations of new volumes are also written.
    """
    usage = followed.at(tx)
    usage.begin(tx.now_ns, suspicious)
    pending = usage.take(tx, TASKS_PER_PASS)
    loads, undecided = usage.loads, {task.id: task for task in pending}
    places = VolumeLocations(tx.all(Volume), loads, tx.all(Operation))
    reader = RequirementsReader(tx)
    requirements_of, budget = reader.read, PassBudget(reader, places, len(loads))
    unschedulable = _known_unschedulable(pending, usage, reader)
    pending = (
        [task for task in pending if task.id not in unschedulable] if unschedulable else pending
    )
    written: list[Placement] = []
    volumes: dict[str, Volume] = {}
    changes = message_updates = 0
    rejected: set[tuple[ServiceId, int]] = set()
    slot_of = functools.cache(lambda service_id: _by_slot(tx.tasks_of_service(service_id)))
    order = usage.index.least_loaded
    ranked_limit = order.visited + RANKINGS_PER_PASS
    decided = place(pending, loads, budget.admit, places, usage.index)
    for placement in itertools.chain(decided, unschedulable.values()):
        if (placement.node_id is None or placement.devices) and _starts_later(tx, placement.task):
            candidates = _list_replaceable(tx, placement.task, slot_of)
            placement = _take_over(placement, loads, requirements_of, places, candidates)
            _index_replacement(placement, usage, reader)
        undecided.pop(placement.task.id)
        key = placement.task.service_id, placement.task.revision
        if placement.problem and placement.task.id not in unschedulable and key not in rejected:
            _cache_failure(placement, usage, requirements_of)
            rejected.add(key)
        task = apply_placement(tx, placement, tx.now_ns)
        if task is not None and task.node_id is None and placement.task.status.error:
            message_updates += 1
            if message_updates > MESSAGE_UPDATES_PER_PASS:
                usage.requeue((placement.task,))
                continue
        if task is not None:
            if task.node_id is not None:
                usage.assigned(tx, task, has_rules=reader.find_rules(task.service_id) is not None)
                task = _with_storage(tx, task, reader)
            tx.update(task)
            followed.record_write(task)
            usage.wake_dependents(task)
            written.append(placement)
            changes += task_weight(task) + _weigh_volumes(placement, volumes)
            # Several slots may start using one volume, and its latest locations include them all.
            volumes.update(placement.volumes)
        is_over_budget = (
            len(rejected) * len(loads) >= REJECTIONS_PER_PASS or order.visited >= ranked_limit
        )
        if changes >= CHANGES_LIMIT or is_over_budget:
            usage.requeue(undecided.values())
            break
    usage.requeue(budget.postponed)
    _delay_retries(usage, written, tx.now_ns)
    store_bindings(tx, volumes, new_id)
    return _restart_deadlines(tx, written)


def _index_replacement(placement: Placement, usage: Usage, reader: RequirementsReader) -> None:
    if placement.node_id and (requirements := reader.without_storage(placement.task)):
        usage.index.refresh_task(usage.loads[placement.node_id], requirements)


def _delay_retries(usage: Usage, written: list[Placement], now_ns: int) -> None:
    if usage.retry and all(result.node_id is None for result in written):
        usage.retry_at_ns = max(usage.retry_at_ns, now_ns + RETRY_DELAY_NS)


def _restart_deadlines(tx: Transaction, placements: list[Placement]) -> list[Placement]:
    """Keep the time that placed tasks have waited for lost data from counting against a release."""
    placed = (placement.task for placement in placements if placement.node_id is not None)
    waited = (task for task in placed if task.status.cause and task.status.cause.is_data_lost)
    for service_id in dict.fromkeys(task.service_id for task in waited):
        if (service := tx.get(Service, service_id)) is not None:
            tx.update(replace(service, hold_ended_at_ns=tx.now_ns))
    return placements


def _weigh_volumes(placement: Placement, written: Container[str]) -> int:
    """Return the weight of a placement's volume writes, measured in rows.

    A volume row that lists thousands of slots takes as much space as many tasks. Its size is not
    counted again if the row is already in the command.
    """
    if not placement.volumes:
        return 0
    added = (row for name, row in placement.volumes.items() if name not in written)
    return len(placement.volumes) + sum(map(encoded_size, added)) // _ROW_BYTES


def _known_unschedulable(
    pending: list[Task], usage: Usage, reader: RequirementsReader
) -> dict[TaskId, Placement]:
    """Return placements for tasks that are equivalent to a known unschedulable task.

    This avoids repeated work when thousands of services are waiting for the same node.
    """
    placements: dict[TaskId, Placement] = {}
    problems: dict[tuple[ServiceId, int], Problem | None] = {}
    for task in pending if usage.unschedulable else ():
        if task.desired_state is DesiredState.READY or task.owner_task_ids:
            continue  # It may fit in place of another task in its slot, or in capacity kept for it.
        key = task.service_id, task.revision
        if key not in problems:
            requirements = reader.without_storage(task)
            if requirements is not None and equivalence_key(requirements) in usage.unschedulable:
                requirements = reader.read(task)
            problems[key] = (
                None
                if requirements is None
                else usage.unschedulable.get(equivalence_key(requirements))
            )
        problem = problems[key]
        if problem is not None and not _may_use_system_memory(task, reader):
            placements[task.id] = Placement(task, None, problem)
    return placements


def _may_use_system_memory(task: Task, reader: RequirementsReader) -> bool:
    """Return whether a task may fit where other tasks of its revision do not."""
    requirements = reader.read(task)
    return requirements is not None and requirements.may_use_system_memory


def _take_over(
    placement: Placement,
    loads: Mapping[NodeId, NodeLoad],
    requirements_of: RequirementsOf,
    places: VolumeLocations,
    candidates: list[list[Task]],
) -> Placement:
    """Let a task use what the tasks that it replaces will release."""
    if placement.node_id is None:
        return place_as_replacement(placement, loads, requirements_of, places, candidates)
    requirements = requirements_of(placement.task)
    if requirements is None or requirements.devices is None:
        return placement
    load = loads[placement.node_id]
    return add_released_devices(placement, load, requirements.devices, candidates)


def _starts_later(tx: Transaction, task: Task) -> bool:
    """Return whether a task, or an owner that it waits for, is only prepared for now."""
    if task.desired_state is DesiredState.READY:
        return True
    owners = (tx.get(Task, owner_id) for owner_id in task.owner_task_ids)
    return any(owner is not None and _starts_later(tx, owner) for owner in owners)


def _list_replaceable(
    tx: Transaction, task: Task, slots_of: Callable[[ServiceId], dict[RunSlot, list[Task]]]
) -> list[list[Task]]:
    """Return the groups of tasks, each on one node, that exit before a waiting task starts."""
    by_node: dict[NodeId, list[Task]] = {}
    for service in list_replaced(tx, tx.get(Service, task.service_id)):
        for old in tx.tasks_of_service(service.id):
            if old.node_id is not None and not old.is_terminal:
                by_node.setdefault(old.node_id, []).append(old)
    own = select_track(tx, task, slots_of(task.service_id).get(task.run_slot, ()))
    root = find_root_task(tx, task)
    if root is task or root.desired_state is not DesiredState.READY:
        return [*([old] for old in own), *by_node.values()]
    # The whole instance starts only after the one that it replaces has exited.
    instances = (
        [old, *(bound for bound in list_bound(tx, old) if bound.node_id and not bound.is_terminal)]
        for old in slots_of(root.service_id).get(root.run_slot, ())
        if old.id != root.id
    )
    return [*instances, *([old] for old in own), *by_node.values()]


def _by_slot(tasks: Iterable[Task]) -> dict[RunSlot, list[Task]]:
    """Group the assigned, non-terminal tasks by slot."""
    by_slot: dict[RunSlot, list[Task]] = {}
    for task in tasks:
        if task.node_id is not None and not task.is_terminal:
            by_slot.setdefault(task.run_slot, []).append(task)
    return by_slot


def _cache_failure(placement: Placement, usage: Usage, requirements_of: RequirementsOf) -> None:
    requirements = requirements_of(placement.task)
    key = None if requirements is None else equivalence_key(requirements)
    if key is not None and placement.problem is not None:
        usage.unschedulable[key] = placement.problem


def _log(written: list[Placement]) -> None:
    lines = (
        f"task={placement.task.id} slot={placement.task.name} node={placement.node_id} "
        f"why={placement.explanation or 'spread'}"
        for placement in written
    )
    log_first(log, lines, len(written))


def _with_storage(tx: Transaction, task: Task, reader: RequirementsReader) -> Task:
    """Return a newly placed task with its retained anonymous volumes."""
    requirements = reader.read(task) if reader.may_have_storage(task) else None
    if requirements is None:
        return task
    if any(map(is_templated_shared_volume, requirements.spec.run.mounts)):
        _create_slot_volumes(tx, task)
    if not requirements.retains_volumes:
        return task
    return replace(task, retains_volumes=True, volumes=requirements.retained)


def _create_slot_volumes(tx: Transaction, task: Task) -> None:
    """Create a task's per-slot shared volumes after their names have been resolved."""
    spec, service = spec_of(tx, task.service_id, task.revision), tx.get(Service, task.service_id)
    stack = stack_name(tx, service)
    for name, mount in (
        () if spec is None else slot_volumes(spec, task, stack, is_templated_shared_volume)
    ):
        if tx.named(Volume, name) is None and VOLUME_NAME.fullmatch(name):
            row = Volume(id=VolumeId(name), name=name, driver=SHARED, labels=mount.labels)
            tx.create(replace(row, stack=stack, owner=_owner(service)))


def _owner(service: Service | None) -> str:
    """Return the user that a service's volumes are charged to for quota purposes."""
    return "" if service is None else service.owner
