"""Stable addresses for the slots of numbered services.

A slot's addresses are those of its latest task with the lease `SLOT`. They stay reserved after that
task has terminated, and the slot's next task inherits them.

A replacement is usually prepared while its predecessor still runs, so it first gets provisional
addresses, with which its worker does not start it. They are replaced with the slot's addresses once
the predecessor has exited. If the replacement must start before that, the slot moves to the
replacement's addresses instead. An address therefore never belongs to two live tasks.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from skep.domain.base import NetworkId, ServiceId, replace
from skep.domain.members import is_numbered
from skep.domain.rows.objects import AddressLease, Service, Task
from skep.domain.rows.states import DesiredState, TaskState, order
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.allocator.core.index import (
    RESERVED,
    AllocationIndex,
    SlotKey,
    reserves_addresses,
)
from skep.manager.orchestration.services.revisions import spec_of

SlotAddresses = dict[NetworkId | None, str]
"""Addresses by network. The key None stands for the relay data plane."""


def keeps_addresses(service: Service | None) -> bool:
    """Return whether a service's slots have stable addresses."""
    return service is not None and service.one_off is None and is_numbered(service.spec)


def addresses_of(task: Task) -> SlotAddresses:
    """Return all of a task's addresses."""
    return {None: task.address, **{item.network_id: item.address for item in task.attachments}}


class SlotLeases:
    """Decides which task holds each slot's addresses. Reads the current state on every call."""

    def __init__(self, view: View, index: AllocationIndex) -> None:
        self._view = view
        self._index = index

    def for_new_task(self, task: Task) -> tuple[AddressLease, SlotAddresses]:
        """Return the lease of a task that has no addresses yet, and the addresses it inherits."""
        if task.is_extra or not keeps_addresses(self._view.get(Service, task.service_id)):
            return AddressLease.TASK, {}
        holders = _holders(self._tasks((task.service_id, task.slot)))
        if holders and not holders[-1].is_terminal:
            return AddressLease.PROVISIONAL, {}
        return AddressLease.SLOT, self._available(holders)

    def has_changes(self) -> bool:
        """Return whether `changes` may yield any task."""
        for key in tuple(self._index.unchecked_slots):
            if self._next_change(key) is not None:
                return True
            del self._index.unchecked_slots[key]
        return bool(self._index.unleased_services)

    def changes(self) -> Iterator[Task]:
        """Yield the tasks with a new lease. The caller must write each before it takes the next."""
        for service_id in tuple(self._index.unleased_services):
            yield from self._adopt_tasks(service_id)
            del self._index.unleased_services[service_id]
        for key in tuple(self._index.unchecked_slots):
            while (task := self._next_change(key)) is not None:
                yield task
            del self._index.unchecked_slots[key]

    def _adopt_tasks(self, service_id: ServiceId) -> Iterator[Task]:
        """Lease their current addresses to tasks that predate the slot numbering."""
        if not keeps_addresses(self._view.get(Service, service_id)):
            return
        for task in tuple(self._view.tasks_of_service(service_id)):
            if task.address_lease is not AddressLease.TASK or not task.address or task.is_terminal:
                continue
            if task.is_wanted:
                lease = AddressLease.SLOT if _may_start(task) else AddressLease.PROVISIONAL
                yield replace(task, address_lease=lease)
            elif _has_started(task):
                yield replace(task, address_lease=AddressLease.SLOT)

    def _next_change(self, key: SlotKey) -> Task | None:
        tasks = self._tasks(key)
        holders = _holders(tasks)
        is_stable = keeps_addresses(self._view.get(Service, key[0]))
        if superseded := _superseded(holders) if is_stable else holders:
            return replace(superseded[0], address_lease=AddressLease.TASK)
        for task in tasks:
            is_waiting = task.is_wanted and not task.is_terminal
            if task.address_lease is not AddressLease.PROVISIONAL or not is_waiting:
                continue
            if not is_stable:
                return replace(task, address_lease=AddressLease.TASK)
            can_change = task.node_id is None or not _has_started(task)
            if not holders or holders[-1].is_terminal:
                return _with_slot_addresses(task, self._available(holders) if can_change else {})
            if _may_start(task) and not (can_change and _starts_after(task, holders[-1])):
                return _with_slot_addresses(task, {})
        return None

    def _tasks(self, key: SlotKey) -> list[Task]:
        """Return a slot's tasks that have a lease other than `TASK`, oldest first."""
        rows = (self._view.get(Task, task_id) for task_id in self._index.slots.get(key, ()))
        return sorted(filter(None, rows), key=lambda task: (task.created_at_ns, task.attempt))

    def _available(self, holders: Sequence[Task]) -> SlotAddresses:
        """Return the addresses of a slot that no task can be using."""
        addresses: SlotAddresses = {}
        for holder in holders:
            has_stopped = self._has_stopped(holder)
            for network_id, address in addresses_of(holder).items():
                # Another task may have taken an address that was not reserved.
                owner = self._index.owners_on(network_id).get(address)
                if has_stopped and owner == (RESERVED if reserves_addresses(holder) else None):
                    addresses[network_id] = address
                else:
                    addresses.pop(network_id, None)
        return addresses

    def _has_stopped(self, task: Task) -> bool:
        """Return whether a task is known to have stopped.

        Unless it is fenced, an orphaned task may still run on a machine that has left the cluster.
        """
        if task.status.state is not TaskState.ORPHANED:
            return task.is_terminal
        spec = spec_of(self._view, task.service_id, task.revision)
        return spec is not None and spec.task.is_exclusive


def _holders(tasks: Sequence[Task]) -> list[Task]:
    return [task for task in tasks if task.address_lease is AddressLease.SLOT]


def _superseded(holders: Sequence[Task]) -> list[Task]:
    """Return the tasks whose addresses are no longer those of their slot.

    This happens to a replacement that is abandoned in favor of its predecessor, and to a terminated
    task after the slot has moved to other addresses.
    """
    if len(holders) < 2:
        return []
    *earlier, latest = holders
    if not latest.is_wanted and any(map(_is_retained, earlier)):
        return [latest]
    current = addresses_of(latest)
    return [
        task
        for task in earlier
        if task.is_terminal
        and any(current.get(key, address) != address for key, address in addresses_of(task).items())
    ]


def _is_retained(task: Task) -> bool:
    return task.is_wanted and not task.is_terminal and task.lost_at_ns is None


def _may_start(task: Task) -> bool:
    return task.node_id is not None and task.desired_state is DesiredState.RUNNING


def _has_started(task: Task) -> bool:
    return order(task.status.state) >= order(TaskState.STARTING)


def _starts_after(task: Task, holder: Task) -> bool:
    """Return whether a task's node will run it only after `holder`, or has yet to report `holder`.

    A slot that is pinned to a lost node is scheduled there as soon as the node is back.
    """
    is_same = (holder.revision, holder.owner_task_ids) == (task.revision, task.owner_task_ids)
    may_overlap = not is_same or holder.status.is_unlisted
    is_start_first = _is_retained(holder) and may_overlap
    return holder.node_id == task.node_id and not is_start_first


def _with_slot_addresses(task: Task, inherited: SlotAddresses) -> Task:
    attachments = tuple(
        replace(item, address=inherited.get(item.network_id, item.address))
        for item in task.attachments
    )
    return replace(
        task,
        address=inherited.get(None, task.address),
        attachments=attachments,
        address_lease=AddressLease.SLOT,
    )
