"""Allocation of the addresses that a new task needs before it can be scheduled."""

from __future__ import annotations

from collections.abc import Iterable

from skep.domain.base import NetworkId, ServiceId, replace
from skep.domain.rows.handovers import Exposure
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Attachment, Network, Service, Task
from skep.domain.rows.problems import TaskReason
from skep.domain.rows.states import TaskState, Writer, check_transition
from skep.domain.spec.routing import is_on_ingress
from skep.domain.spec.service import EndpointMode
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.allocator.core.networks import HostAllocator, find_ingress_network
from skep.manager.orchestration.allocator.core.numbers import BLOCKS, Pool, relay_number
from skep.manager.orchestration.allocator.core.slots import SlotLeases
from skep.manager.orchestration.services.revisions import spec_of

NO_TASK_ADDRESS = "no task addresses available: the cluster has too many tasks"
Needs = tuple[tuple[Network, ...], str]


class TaskAllocator:
    """Allocator for the addresses of new tasks during one pass."""

    def __init__(
        self, view: View, pool: Pool[str], hosts: HostAllocator, leases: SlotLeases
    ) -> None:
        self._leases = leases
        self._view = view
        self._pool = pool
        self._hosts = hosts
        self._cache: dict[tuple[ServiceId, int], Needs] = {}

    def allocate(self, task: Task, now_ns: int) -> Task | None:
        """Allocate addresses for a new task.

        Returns:
            The task with its addresses, or with the reason why allocation failed. None if it failed
                for the same reason as before.
        """
        networks, error = self._required_networks(task)
        lease, inherited = self._leases.for_new_task(task)
        if networks and not error:
            needed = (row for row in networks if row.id not in inherited or row.is_removing)
            error = next(filter(None, map(self._hosts.check_available, needed)), "")
        address = None if error else inherited.get(None) or self._pool.take(task.id)
        if address is None:
            return with_allocation_error(task, error or NO_TASK_ADDRESS)
        attachments: tuple[Attachment, ...] = ()
        if networks:
            attachments = tuple(
                Attachment(
                    network_id=row.id,
                    address=inherited.get(row.id) or self._hosts.take(row.id, task.id),
                )
                for row in networks
            )
        if lease is not task.address_lease:
            task = replace(task, address_lease=lease)
        return with_addresses(task, address, attachments, now_ns)

    def _required_networks(self, task: Task) -> Needs:
        """Return the networks of the task's revision, and any error that prevents attaching."""
        key = (task.service_id, task.revision)
        if key not in self._cache:
            self._cache[key] = self._look_up(task)
        return self._cache[key]

    def _look_up(self, task: Task) -> Needs:
        view = self._view
        spec = spec_of(view, task.service_id, task.revision)
        service = view.get(Service, task.service_id)
        if spec is None or service is None:
            return (), ""
        networks: list[Network] = []
        for use in spec.task.networks:
            network = view.named(Network, use.network)
            if network is None:
                return (), f"network {use.network} not found"
            networks.append(network)
        retained = Exposure() if service.handover is None else service.handover.retained
        if is_on_ingress(spec) or retained.ports or retained.requests:
            ingress = find_ingress_network(view)
            if ingress is None:
                return (), "the ingress network has not been created yet"
            networks.append(ingress)
        return tuple(networks), self._missing_vip(service, networks)

    def _missing_vip(self, service: Service, networks: list[Network]) -> str:
        """Return the reason why a service is missing a virtual IP, or "" if none is missing.

        A task cannot be discovered without its service's virtual IP.
        """
        if service.spec.endpoint_mode is not EndpointMode.VIP or service.is_removing:
            return ""
        with_vip: set[NetworkId] = {vip.network_id for vip in service.vips}
        network_names = {use.network for use in service.spec.task.networks}
        for network in networks:
            if network.name in network_names and network.id not in with_vip:
                reason = self._hosts.check_available(network)
                return (
                    reason or "no virtual IPs available: too many services are attached to networks"
                )
        return ""


def blocks_for(nodes: Iterable[Node]) -> int:
    """Return the number of loopback address blocks available to a cluster with these nodes."""
    addresses = (node.description.address for node in nodes)
    return BLOCKS if any(address and not address.startswith("127.") for address in addresses) else 1


def next_number(block: int, tasks: Iterable[Task]) -> int:
    """Return the initial cursor for the loopback address pool.

    A new leader resumes allocation after the most recent task's address, so that the addresses of
    recently terminated tasks are not reused right away.
    """
    with_address = [task for task in tasks if task.address]
    latest_at_ns = max((task.created_at_ns for task in with_address), default=0)
    latest_addresses = (task.address for task in with_address if task.created_at_ns == latest_at_ns)
    return max((relay_number(block, address) for address in latest_addresses), default=-1) + 1


def with_addresses(
    task: Task, address: str, attachments: tuple[Attachment, ...], now_ns: int
) -> Task:
    """Return the task with its addresses, in the pending state."""
    check_transition(task.id, task.status.state, TaskState.PENDING, Writer.ALLOCATOR)
    status = replace(
        task.status,
        state=TaskState.PENDING,
        reason=TaskReason.AWAITING_NODE,
        error="",
        cause=None,
        since_ns=now_ns,
    )
    return replace(task, address=address, attachments=attachments, status=status)


def with_allocation_error(task: Task, reason: str) -> Task | None:
    """Return the task with its error set to `reason`, or None if the error is unchanged."""
    if task.status.error == reason:
        return None
    return replace(task, status=replace(task.status, error=reason))
