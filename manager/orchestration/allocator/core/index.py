"""The allocator's index of allocated values and of rows that are waiting for an allocation.

See `skep.manager.database.reconciler.index` for how indexes are maintained.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import TypeVar

from skep.domain.base import NetworkId, NodeId, ServiceId, TaskId
from skep.domain.members import is_numbered
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import AddressLease, Network, Object, Service, Task
from skep.domain.rows.states import DesiredState, TaskState
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.allocator.core.numbers import GATEWAY

K = TypeVar("K")
SlotKey = tuple[ServiceId, int]

RESERVED = "a slot"
"""The owner of an address that a numbered slot retains while no task uses it."""


def holds_addresses(task: Task) -> bool:
    """Return whether a task still holds its addresses.

    A task holds them until it terminates, regardless of its desired state.
    """
    return not task.is_terminal


def reserves_addresses(task: Task) -> bool:
    """Return whether a task's addresses remain reserved for its slot after it terminates."""
    is_removed = task.desired_state is DesiredState.REMOVE
    return task.address_lease is AddressLease.SLOT and not is_removed


def is_new(task: Task) -> bool:
    """Return whether a task is waiting for its addresses."""
    return task.status.state is TaskState.NEW and task.is_wanted


def may_have_vips(service: Service) -> bool:
    """Return whether a service has or may need virtual IPs. This check is cheap."""
    return bool(service.vips or service.spec.task.networks)


def needs_ingress_address(node: Node) -> bool:
    """Return whether a node runs a netproxy but has no address on the ingress network."""
    return node.description.has_netproxy and not node.ingress_address


class AllocationIndex:
    """Index of allocated addresses and virtual IP indexes, and of pending allocations.

    Attributes:
        relay: Owner of each address in the relay data plane.
        hosts: Owner of each address, by network.
        vip_indexes: Owner of each virtual IP index.
        new: Tasks that are waiting for addresses.
        blocked: Tasks that already have an allocation error.
        nodes_without_address: Nodes that are waiting for an ingress address.
        unchecked_services: Services that may need different virtual IPs.
        slots: Tasks of each numbered slot that hold its addresses or may inherit them.
        unchecked_slots: Slots with tasks that may need a different address lease.
        unleased_services: Numbered services that may have tasks without a slot's lease.
    """

    kinds: tuple[type[Object], ...] = (Network, Service, Node, Task)

    def __init__(self) -> None:
        self.relay: dict[str, str] = {}
        self.hosts: dict[NetworkId, dict[str, str]] = {}
        self.vip_indexes: dict[int, str] = {}
        self.new: dict[TaskId, None] = {}
        self.blocked: dict[TaskId, None] = {}
        self.nodes_without_address: dict[NodeId, None] = {}
        self.unchecked_services: dict[ServiceId, None] = {}
        self.slots: dict[SlotKey, dict[TaskId, None]] = {}
        self.unchecked_slots: dict[SlotKey, None] = {}
        self.unleased_services: dict[ServiceId, None] = {}
        self._reservations: Counter[tuple[NetworkId | None, str]] = Counter()
        self._with_vips: dict[ServiceId, None] = {}
        self._ingress: NetworkId | None = None

    def change(self, view: View, old: Object | None, new: Object | None) -> None:
        kind = type(old if new is None else new)
        if kind is Task:
            self._change_task(old, new)  # type: ignore[arg-type]
        elif kind is Service:
            self._change_service(old, new)  # type: ignore[arg-type]
        elif kind is Node:
            self._change_node(old, new)  # type: ignore[arg-type]
        else:
            self._change_network(old, new)  # type: ignore[arg-type]

    def settle(self, view: View, at_once: int | None = None) -> bool:
        return True

    def owners_on(self, network_id: NetworkId | None) -> dict[str, str]:
        """Return the owner of each address on a network, or in the relay data plane for None."""
        return self.relay if network_id is None else self.hosts.setdefault(network_id, {})

    def _change_lease(self, task: Task, step: int) -> None:
        """Add a task to its slot if `step` is 1, or remove it if `step` is -1."""
        key = task.service_id, task.slot
        self.unchecked_slots[key] = None
        tasks = self.slots.setdefault(key, {})
        if step > 0:
            tasks[task.id] = None
        else:
            del tasks[task.id]
            if not tasks:
                del self.slots[key]
        for network_id, address in _addresses(task) if reserves_addresses(task) else ():
            self._reservations[network_id, address] += step
            owners = self.owners_on(network_id)
            if self._reservations[network_id, address]:
                owners.setdefault(address, RESERVED)
                continue
            del self._reservations[network_id, address]
            if owners.get(address) == RESERVED:
                del owners[address]

    def _release(self, network_id: NetworkId | None, address: str) -> None:
        if (network_id, address) in self._reservations:
            self.owners_on(network_id)[address] = RESERVED
        else:
            del self.owners_on(network_id)[address]

    def _change_slot(self, old: Task | None, new: Task | None) -> None:
        if old is not None and old.address_lease is not AddressLease.TASK:
            self._change_lease(old, -1)
            if new is not None and new.address_lease is AddressLease.TASK and new.is_wanted:
                # The write that leased the addresses may have been rolled back.
                self.unleased_services[new.service_id] = None
        if new is not None and new.address_lease is not AddressLease.TASK:
            self._change_lease(new, 1)

    def _change_task(self, old: Task | None, new: Task | None) -> None:
        self._change_slot(old, new)
        if old is not None and new is not None and _has_same_allocation(old, new):
            return
        if old is not None:
            if old.address and holds_addresses(old):
                self._release(None, old.address)
            if is_new(old):
                del (self.blocked if old.status.error else self.new)[old.id]
            if old.attachments and holds_addresses(old):
                for attachment in old.attachments:
                    self._release(attachment.network_id, attachment.address)
        if new is not None:
            if new.address and holds_addresses(new):
                _hold(self.relay, new.address, new.id)
            if is_new(new):
                (self.blocked if new.status.error else self.new)[new.id] = None
            if new.attachments and holds_addresses(new):
                for attachment in new.attachments:
                    self._hold_host(attachment.network_id, attachment.address, new.id)

    def _change_service(self, old: Service | None, new: Service | None) -> None:
        for vip in () if old is None else old.vips:
            assert old is not None
            # A handover moves a virtual IP in one commit, whose rows may come in any order.
            if self.vip_indexes.get(vip.index) == f"{old.id} {vip.network_id}":
                self._release(vip.network_id, vip.address)
                del self.vip_indexes[vip.index]
        for vip in () if new is None else new.vips:
            assert new is not None
            owner = self.owners_on(vip.network_id).get(vip.address)
            if self.vip_indexes.get(vip.index) == f"{owner} {vip.network_id}":
                self._release(vip.network_id, vip.address)
                del self.vip_indexes[vip.index]
            self._hold_host(vip.network_id, vip.address, new.id)
            _hold(self.vip_indexes, vip.index, f"{new.id} {vip.network_id}")
        if new is not None and may_have_vips(new):
            self._with_vips[new.id] = self.unchecked_services[new.id] = None
        elif old is not None:
            self._with_vips.pop(old.id, None)
            self.unchecked_services.pop(old.id, None)
        if new is not None and changes_numbering(old, new):
            self.unleased_services[new.id] = None
            if old is not None:
                self.unchecked_slots.update((key, None) for key in self.slots if key[0] == new.id)

    def _change_node(self, old: Node | None, new: Node | None) -> None:
        if self._ingress is not None:
            if old is not None and old.ingress_address:
                self._release(self._ingress, old.ingress_address)
            if new is not None and new.ingress_address:
                self._hold_host(self._ingress, new.ingress_address, new.id)
        if new is not None and needs_ingress_address(new):
            self.nodes_without_address[new.id] = None
        elif old is not None:
            self.nodes_without_address.pop(old.id, None)

    def _change_network(self, old: Network | None, new: Network | None) -> None:
        self.unchecked_services.update(self._with_vips)
        if new is None and old is not None:
            self.hosts.pop(old.id, None)
        elif new is not None and new.is_ingress:
            self._ingress = new.id
            owners = self.hosts.get(new.id, {})
            if old is not None and old.gateway != new.gateway and old.gateway in owners:
                del owners[old.gateway]

    def check(self, view: View) -> None:
        """Verify the index against a full rebuild. Used by tests and the simulator."""
        rebuilt = AllocationIndex()
        for kind in self.kinds:
            for row in view.all(kind):
                rebuilt.change(view, None, row)
        for actual, expected in (
            (self.relay, rebuilt.relay),
            (self.vip_indexes, rebuilt.vip_indexes),
        ):
            assert actual == expected, f"got {actual}, expected {expected}"
        for network_id in self.hosts.keys() | rebuilt.hosts.keys():
            if view.get(Network, network_id) is None:
                continue  # Terminated tasks may still have reservations on a removed network.
            owners = self.hosts.get(network_id, {}).items()
            held = {address: owner for address, owner in owners if owner != GATEWAY}
            assert held == rebuilt.hosts.get(network_id, {}), f"{network_id}: {held}"
        assert self.slots == rebuilt.slots
        assert self.new.keys() == rebuilt.new.keys()
        assert self.blocked.keys() == rebuilt.blocked.keys()
        assert self.nodes_without_address.keys() == rebuilt.nodes_without_address.keys()
        assert self.unchecked_services.keys() <= rebuilt.unchecked_services.keys()

    def _hold_host(self, network_id: NetworkId, address: str, owner: str) -> None:
        _hold(self.hosts.setdefault(network_id, {}), address, owner)


def changes_numbering(old: Object | None, new: Service) -> bool:
    """Return whether a write creates a numbered service or changes whether it is numbered."""
    if not isinstance(old, Service):
        return is_numbered(new.spec)
    return old.spec is not new.spec and is_numbered(old.spec) != is_numbered(new.spec)


def _addresses(task: Task) -> Iterator[tuple[NetworkId | None, str]]:
    yield None, task.address
    yield from ((attachment.network_id, attachment.address) for attachment in task.attachments)


def _has_same_allocation(old: Task, new: Task) -> bool:
    """Return whether a task's current and required allocations are unchanged."""
    if old.address != new.address or old.attachments != new.attachments:
        return False
    if is_new(new) and bool(old.status.error) != bool(new.status.error):
        return False
    return is_new(old) == is_new(new) and (
        not new.address or holds_addresses(old) == holds_addresses(new)
    )


def _hold(owners: dict[K, str], key: K, owner: str) -> None:
    current_owner = owners.setdefault(key, owner)
    assert current_owner in (owner, RESERVED), (
        f"{key} is allocated to both {current_owner} and {owner}"
    )
    owners[key] = owner
