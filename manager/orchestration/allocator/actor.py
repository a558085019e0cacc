"""The allocator, which assigns network addresses and dynamic ports."""

from __future__ import annotations

import itertools
import logging
from collections.abc import Hashable, Iterator

from skep.domain.base import NetworkId, ServiceId, replace
from skep.domain.messages.control import WatchAction
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import (
    AddressLease,
    Cluster,
    Network,
    Object,
    Service,
    Task,
    TaskUser,
    Volume,
)
from skep.manager.database.reconciler.index import LiveIndex
from skep.manager.database.reconciler.loop import CHANGES_LIMIT, Reconciler
from skep.manager.database.store.core.command import Change, task_weight
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.database.store.store import Store
from skep.manager.orchestration.allocator.core.index import (
    AllocationIndex,
    changes_numbering,
    holds_addresses,
    is_new,
    may_have_vips,
    needs_ingress_address,
)
from skep.manager.orchestration.allocator.core.ingress import iter_moves
from skep.manager.orchestration.allocator.core.networks import (
    Cursors,
    HostAllocator,
    allocate_networks,
    allocate_vips,
    find_ingress_network,
    has_pending_allocations,
    needs_vip_update,
    new_ingress,
    unused_networks,
    vip_index_pool,
)
from skep.manager.orchestration.allocator.core.numbers import allocate_ports, relay_pool
from skep.manager.orchestration.allocator.core.slots import SlotLeases
from skep.manager.orchestration.allocator.core.tasks import TaskAllocator, blocks_for, next_number
from skep.manager.orchestration.allocator.core.users import UserAllocator, unused_users
from skep.runtime.actor import Mailbox
from skep.runtime.env import Env

log = logging.getLogger(__name__)

_ADDRESSES = ("addresses",)
_USERS = ("users",)
# Thousands of tasks may be waiting on a full network. Each pass retries at most this many, and the
# next pass continues with the rest after a short delay.
BLOCKED_BATCH_SIZE = 2_000
BATCH_DELAY_S = 0.1


class Allocator(Reconciler):
    """Reconciler that allocates missing addresses, ports and user IDs.

    A key is a service ID (for that service's ports), `_ADDRESSES` (for everything allocated from a
    shared range), or `_USERS` (for releasing unused user IDs).
    """

    kinds = frozenset((Cluster, Network, Node, Service, Task, TaskUser, Volume))
    has_trigger = True

    def __init__(self, env: Env, mailbox: Mailbox[Hashable], store: Store, term: int) -> None:
        super().__init__(env, mailbox, store, term)
        self._cursors = Cursors()
        self._index = LiveIndex(store, AllocationIndex)
        self.indexes = (self._index,)

    def all_keys(self) -> tuple[Hashable, ...]:
        """Return a key for every service, plus the address and user keys."""
        services = self.store.tables.all(Service)
        return (*(service.id for service in services), *_ADDRESSES, *_USERS)

    def keys_for(self, change: Change) -> tuple[Hashable, ...]:
        """Return the keys to reconcile for a change that may require or release an allocation."""
        # This runs for every change to the store, and `match` would be several times slower.
        row = change.row
        is_removed = change.action is WatchAction.REMOVE
        if type(row) is Task:
            if row.address_lease is not AddressLease.TASK:
                return _ADDRESSES
            has_released_address = row.address and not holds_addresses(row)
            return _ADDRESSES if is_removed or is_new(row) or has_released_address else ()
        if type(row) is Service:
            is_on_networks = _is_on_networks(row) or _is_on_networks(change.old)
            has_addresses = is_on_networks or changes_numbering(change.old, row)
            keys: tuple[str, ...] = (row.id, *_ADDRESSES) if has_addresses else (row.id,)
            return (*keys, *_USERS) if is_removed else keys
        if type(row) is Volume:
            return _USERS if is_removed else ()
        if type(row) is TaskUser:
            # The service may previously have belonged to another stack.
            return () if is_removed else _USERS
        if type(row) is Node:
            return _ADDRESSES if is_removed or needs_ingress_address(row) else ()
        return _ADDRESSES

    async def reconcile(self, key: Hashable) -> None:
        """Perform the pending allocations for one key."""
        if key == _ADDRESSES[0]:
            tables, index = self.store.tables, self._index.now()
            if has_pending_allocations(tables, index) or SlotLeases(tables, index).has_changes():
                with self._index.invalidate_on_error():
                    written = await self.store.update(self._allocate, term=self.term)
                if written >= CHANGES_LIMIT:
                    self.mailbox.send(key)
                elif len(self._index.now().blocked) > BLOCKED_BATCH_SIZE:
                    self.requeue_after(key, BATCH_DELAY_S)
        elif key == _USERS[0]:
            await self.update_if_due(_remove_users)
        else:
            service_id = ServiceId(str(key))
            await self.update_if_due(lambda tx: self._allocate_ports(tx, service_id))

    def trigger(self, tx: Transaction) -> None:
        """Allocate ports and addresses in the transaction that creates the services and tasks."""
        for row in tuple(tx.base_writes.values()):
            if type(row) is Service and _has_new_ports(row):
                self._allocate_ports(tx, row.id)
        if any(map(_may_need_addresses, tx.base_writes.values())):
            with self._index.invalidate_on_error():
                self._allocate(tx)

    def _allocate(self, tx: Transaction) -> int:
        """Allocate from the shared ranges and return the weighted number of rows written.

        A result of `CHANGES_LIMIT` or more means that work may remain.
        """
        cluster = next(iter(tx.all(Cluster)), None)
        if cluster is None:
            return 0
        index = self._index.at(tx)
        if find_ingress_network(tx) is None:
            new_id = NetworkId(self.env.ids.new_id())
            self._index.write(tx, new_ingress(tx, cluster, new_id))
        for network in unused_networks(tx):
            tx.remove(Network, network.id)
            self._cursors.hosts.pop(network.id, None)
        written = 0
        for row in self._iter_allocations(tx, cluster, index):
            if type(row) is TaskUser:
                is_new_row = tx.get(TaskUser, row.id) is None
                (tx.create if is_new_row else tx.update)(row)
                continue
            self._index.write(tx, row)
            written += task_weight(row) if type(row) is Task else 1
            if written >= CHANGES_LIMIT:
                break
        return written

    def _iter_allocations(
        self, tx: Transaction, cluster: Cluster, index: AllocationIndex
    ) -> Iterator[Object]:
        """Yield rows with their missing allocations filled in.

        Networks come first, then services and nodes, then tasks. Each step sees the writes of the
        previous steps.
        """
        yield from allocate_networks(tx, cluster, self._cursors)
        hosts = HostAllocator(tx, self._cursors, index, lambda row: self._index.write(tx, row))
        yield from self._allocate_service_vips(tx, index, hosts)
        ingress = find_ingress_network(tx)
        if ingress is not None and ingress.is_renumbering:
            yield from iter_moves(tx, ingress, hosts)
        for node_id in tuple(index.nodes_without_address):
            node = tx.get(Node, node_id)
            if node is not None and ingress is not None and not hosts.check_available(ingress):
                yield replace(node, ingress_address=hosts.take_for_node(ingress.id, node.id))
        leases = SlotLeases(tx, index)
        yield from leases.changes()
        if index.new or index.blocked:
            if self._cursors.task is None:
                self._cursors.task = next_number(cluster.block, tx.all(Task))
            blocks = blocks_for(tx.all(Node))
            pool = relay_pool(cluster.block, self._cursors.task, index.relay, blocks)
            allocator, users = TaskAllocator(tx, pool, hosts, leases), UserAllocator(tx)
            # Retry the longest-waiting tasks first. There may be thousands, so skip them while no
            # address is free.
            batch = tuple(itertools.islice(index.blocked, BLOCKED_BATCH_SIZE))
            waiting = itertools.takewhile(lambda _: not pool.is_full, batch)
            for task_id in itertools.chain(waiting, tuple(index.new)):
                task = tx.get(Task, task_id)
                changed = None if task is None else allocator.allocate(task, tx.now_ns)
                self._cursors.task = pool.cursor
                if changed is not None:
                    yield from users.allocate(changed)
                elif task_id in index.blocked:
                    index.blocked[task_id] = index.blocked.pop(task_id)

    def _allocate_service_vips(
        self, tx: Transaction, index: AllocationIndex, hosts: HostAllocator
    ) -> Iterator[Service]:
        """Yield the services with changed virtual IPs, oldest first."""
        unchecked = [tx.get(Service, service_id) for service_id in index.unchecked_services]
        due = [
            service
            for service in unchecked
            if service is not None and needs_vip_update(tx, service)
        ]
        index.unchecked_services = {service.id: None for service in due}
        if not due:
            return
        indexes = vip_index_pool(index, self._cursors)
        for service in sorted(due, key=lambda service: (service.created_at_ns, service.name)):
            vips = allocate_vips(tx, service, hosts, indexes)
            self._cursors.vip = indexes.cursor
            if vips != service.vips:
                yield replace(service, vips=vips)

    def _allocate_ports(self, tx: Transaction, service_id: ServiceId) -> None:
        service = tx.get(Service, service_id)
        if service is None or service.is_removing:
            return
        try:
            ports = allocate_ports(service, tx.all(Service))
        except LookupError as error:
            log.warning("service=%s why=%s", service.name, error)
            return
        if ports != service.ports:
            tx.update(replace(service, ports=ports))


def _may_need_addresses(row: Object | None) -> bool:
    """Return whether a row is a new task, has left addresses for its slot, or has a new subnet."""
    if type(row) is Task:
        return is_new(row) or (row.address_lease is AddressLease.SLOT and row.is_terminal)
    return type(row) is Network and row.is_renumbering


def _remove_users(tx: Transaction) -> None:
    for user in unused_users(tx)[:CHANGES_LIMIT]:
        tx.remove(TaskUser, user.id)


def _has_new_ports(service: Service) -> bool:
    """Return whether a service is new, or its fixed ports differ from the allocated ones."""
    if service.ports is None or len(service.ports) != len(service.spec.ports):
        return True
    pairs = zip(service.spec.ports, service.ports, strict=True)
    return any(port != allocated for port, allocated in pairs if port.published is not None)


def _is_on_networks(row: Object | None) -> bool:
    return isinstance(row, Service) and may_have_vips(row)
