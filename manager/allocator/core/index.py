"""The allocator's index of allocated values and of rows that are waiting for an allocation.

See `skep.manager.reconciler.index` for how indexes are maintained.
"""

from __future__ import annotations

from typing import TypeVar

from skep.domain.base import NetworkId, NodeId, ServiceId, TaskId
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Network, Object, Service, Task
from skep.domain.rows.states import TaskState
from skep.manager.allocator.core.numbers import GATEWAY
from skep.manager.store.core.tables import View

K = TypeVar("K")


def holds_addresses(task: Task) -> bool:
    """Return whether a task still holds its addresses.

    A task holds them until it terminates, regardless of its desired state.
    """
    return not task.is_terminal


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

    def _change_task(self, old: Task | None, new: Task | None) -> None:
        if old is not None and new is not None and _has_same_allocation(old, new):
            return
        if old is not None:
            if old.address and holds_addresses(old):
                del self.relay[old.address]
            if is_new(old):
                del (self.blocked if old.status.error else self.new)[old.id]
            if old.attachments and holds_addresses(old):
                for attachment in old.attachments:
                    del self.hosts[attachment.network_id][attachment.address]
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
            del self.hosts[vip.network_id][vip.address]
            del self.vip_indexes[vip.index]
        if new is not None:
            for vip in new.vips:
                self._hold_host(vip.network_id, vip.address, new.id)
                _hold(self.vip_indexes, vip.index, f"{new.id} {vip.network_id}")
        if new is not None and may_have_vips(new):
            self._with_vips[new.id] = self.unchecked_services[new.id] = None
        elif old is not None:
            self._with_vips.pop(old.id, None)
            self.unchecked_services.pop(old.id, None)

    def _change_node(self, old: Node | None, new: Node | None) -> None:
        if self._ingress is not None:
            if old is not None and old.ingress_address:
                del self.hosts[self._ingress][old.ingress_address]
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
            owners = self.hosts.get(network_id, {}).items()
            held = {address: owner for address, owner in owners if owner != GATEWAY}
            assert held == rebuilt.hosts.get(network_id, {}), f"{network_id}: {held}"
        assert self.new.keys() == rebuilt.new.keys()
        assert self.blocked.keys() == rebuilt.blocked.keys()
        assert self.nodes_without_address.keys() == rebuilt.nodes_without_address.keys()
        assert self.unchecked_services.keys() <= rebuilt.unchecked_services.keys()

    def _hold_host(self, network_id: NetworkId, address: str, owner: str) -> None:
        _hold(self.hosts.setdefault(network_id, {}), address, owner)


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
    assert current_owner == owner, f"{key} is allocated to both {current_owner} and {owner}"
