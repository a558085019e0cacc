"""Tracks this node's attached tasks, their networks and their DNS server addresses.

In the kernel data plane, each task queries 127.0.0.11 in its own namespace. In the relay data
plane, all tasks share the node's namespace, so each combination of networks and stack (a zone set)
gets a numbered DNS address. The number is stable while any task uses it, because the address is
written to resolv.conf.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass
from types import MappingProxyType

from skep.domain.base import NetworkId, ServiceId, Struct, TaskId, replace
from skep.domain.messages.attach import AttachRequest
from skep.domain.messages.endpoints import NetworkEntry, ServiceEndpoints, prefer_healthy
from skep.errors import Retryable
from skep.netproxy.core.addressing import MOVED_DNS_PORT, TASK_DNS
from skep.netproxy.core.snapshot import has_external_access
from skep.netproxy.dns.core.protocol import Confinement, Listen
from skep.netproxy.dns.core.zones import NetworkZone, Scope
from skep.netproxy.network.core.names import lookup_order, network_of

# Number of DNS addresses per node in the relay data plane.
SET_LIMIT = 255
# Workers poll their netproxy every five seconds.
FORGOTTEN_S = 15.0


class Attached(Struct, frozen=True, kw_only=True):
    """An attached task and the index of its DNS zone set.

    `networks` records the networks as of attach time, because netproxy may not have received them
    yet after a restart.
    """

    request: AttachRequest
    set_number: int
    networks: tuple[NetworkEntry, ...] = ()

    @property
    def network_ids(self) -> tuple[NetworkId, ...]:
        """The IDs of the task's networks."""
        return tuple(attachment.network_id for attachment in self.request.attachments)


class Attachments:
    """All tasks attached on a node. They can use at most `limit` distinct sets of DNS zones."""

    def __init__(self, attached: Iterable[Attached] = (), limit: int = SET_LIMIT) -> None:
        self.by_task: dict[TaskId, Attached] = {task.request.task_id: task for task in attached}
        self._limit = limit

    def add(self, request: AttachRequest, networks: Iterable[NetworkEntry] = ()) -> Attached:
        """Add or replace a task.

        Raises:
            Retryable: The task needs a new zone set and the limit has been reached.
        """
        self.by_task.pop(request.task_id, None)
        required, in_use = zones_of(request), self.sets()
        number = next((n for n, zones in in_use.items() if zones == required), None)
        if number is None:
            number = next((n for n in range(self._limit) if n not in in_use), None)
        if number is None:
            raise Retryable(
                f"tasks on this node already use the maximum of {self._limit} different sets of "
                "networks"
            )
        attached = Attached(request=request, set_number=number, networks=tuple(networks))
        self.by_task[request.task_id] = attached
        return attached

    def drop(self, task_ids: Iterable[TaskId]) -> bool:
        """Remove tasks, and return whether any of them was attached."""
        return any([self.by_task.pop(task_id, None) is not None for task_id in task_ids])

    def all_except(self, keep: Collection[TaskId]) -> tuple[TaskId, ...]:
        """Return the IDs of the attached tasks that are not in `keep`."""
        return tuple(sorted(task_id for task_id in self.by_task if task_id not in keep))

    def networks(self) -> frozenset[NetworkId]:
        """Return the networks that have attached tasks."""
        return frozenset(i for task in self.by_task.values() for i in task.network_ids)

    def entries(self, received: Mapping[NetworkId, NetworkEntry]) -> dict[NetworkId, NetworkEntry]:
        """Merge the networks received from managers with those recorded for attached tasks.

        An encrypted network stays encrypted, because a manager without encryption support reports
        every network as unencrypted.
        """
        merged = {e.network_id: e for task in self.by_task.values() for e in task.networks}
        encrypted = [network_id for network_id, entry in merged.items() if entry.is_encrypted]
        merged.update(received)
        for network_id in encrypted:
            if not merged[network_id].is_encrypted:
                merged[network_id] = replace(merged[network_id], is_encrypted=True)
        return merged

    def sets(self) -> dict[int, tuple[NetworkId, ...]]:
        """Return the DNS zone sets in use, keyed by index."""
        return {task.set_number: zones_of(task.request) for task in self.by_task.values()}

    def stacks(self) -> frozenset[tuple[NetworkId, str]]:
        """Return the (network, stack) pairs used by tasks on this node."""
        return frozenset().union(*(stacks_of(task.request) for task in self.by_task.values()))

    def check_invariants(self) -> None:
        """Assert internal consistency. Tests call this after every step."""
        seen: dict[int, tuple[NetworkId, ...]] = {}
        for task_id, task in self.by_task.items():
            assert task.request.task_id == task_id
            assert 0 <= task.set_number < self._limit
            zones = zones_of(task.request)
            assert seen.setdefault(task.set_number, zones) == zones
        assert len(set(seen.values())) == len(seen), "zone set has two numbers"


def zones_of(request: AttachRequest) -> tuple[NetworkId, ...]:
    """Return the zones that a task's DNS queries search, in order."""
    return lookup_order(
        (attachment.network_id for attachment in request.attachments), request.stack
    )


def stacks_of(request: AttachRequest) -> frozenset[tuple[NetworkId, str]]:
    """Return a (network, stack) pair for each of a task's networks, if it belongs to a stack."""
    attachments = request.attachments if request.stack else ()
    return frozenset((attachment.network_id, request.stack) for attachment in attachments)


def is_missing_names(
    request: AttachRequest, services: Mapping[ServiceId, ServiceEndpoints]
) -> bool:
    """Return whether a task needs its own names and is not among the received endpoints."""
    service = services.get(request.service_id)
    tasks = () if service is None else (*service.inactive_endpoints, *service.endpoints)
    return request.needs_own_names and all(task.task_id != request.task_id for task in tasks)


@dataclass
class ForgottenTasks:
    """Recovery state for running tasks that were lost with an unreadable attachments file.

    Their resources must not be removed until the worker has reattached them. Updates are deferred
    until then, or until the `waits_until` deadline.
    """

    is_recovering: bool
    waits_until: float
    _sent: frozenset[TaskId] = frozenset()

    def to_attach(self, unknown: Collection[TaskId]) -> tuple[TaskId, ...]:
        """Return the `unknown` running tasks that the worker must reattach.

        A task that is still unknown after an earlier request is assumed not to need a network.
        """
        if self.is_recovering and not self._sent.issuperset(unknown):
            self._sent = frozenset(unknown)
            return tuple(sorted(unknown))
        self.is_recovering = False
        return ()


def conflicting_tasks(request: AttachRequest, attached: Iterable[Attached]) -> tuple[TaskId, ...]:
    """Return the other tasks whose addresses conflict with this task's."""
    addresses = {(a.network_id, a.address) for a in request.attachments}
    return tuple(
        task.request.task_id
        for task in attached
        if task.request.task_id != request.task_id
        and any((a.network_id, a.address) in addresses for a in task.request.attachments)
    )


# DNS server addresses for attached tasks. Either each task has an address in its own namespace, or
# tasks with the same DNS zones share an address.


class DnsAddresses:
    """Maps attached tasks to DNS scopes and server addresses.

    `set_address` returns the address for a zone set number. It is None if each task has its own
    namespace.
    """

    def __init__(self, set_address: Callable[[int], tuple[str, int]] | None) -> None:
        self._set_address = set_address
        self.are_shared = set_address is not None

    def address(self, attached: Attached) -> tuple[str, int]:
        """Return the address of a task's DNS server."""
        return TASK_DNS if self._set_address is None else self._set_address(attached.set_number)

    def scope_id(self, attached: Attached) -> str:
        """Return a task's scope ID, which may be shared by tasks with the same DNS zones."""
        return f"set-{attached.set_number}" if self.are_shared else attached.request.task_id

    def listens(
        self,
        attached: Iterable[Attached],
        namespaces: Mapping[TaskId, str],
        networks: Mapping[NetworkId, NetworkEntry],
        own_zones: Mapping[TaskId, Iterable[NetworkZone]] = MappingProxyType({}),
        services: Mapping[ServiceId, ServiceEndpoints] = MappingProxyType({}),
    ) -> tuple[Listen, ...]:
        """Return the scopes to serve. A task's `own_zones` are searched first.

        Unless scopes are shared, tasks that do not have a namespace yet are skipped.
        """
        by_scope = {}
        for task in attached:
            namespace = None if self.are_shared else namespaces.get(task.request.task_id)
            if not self.are_shared and namespace is None:
                continue
            zones = {
                zone: network
                for zone in zones_of(task.request)
                if (network := networks.get(network_of(zone)[0])) and not network.is_ingress
            }
            scope_id, (address, port) = self.scope_id(task), self.address(task)
            if task.request.needs_dns_port and not self.are_shared:
                port = MOVED_DNS_PORT
            resolvers = () if self.are_shared else _resolvers(task, services)
            own = (zone.network_id for zone in own_zones.get(task.request.task_id, ()))
            scope = Scope(
                scope_id=scope_id,
                networks=(*own, *zones),
                forwards=bool(resolvers) or has_external_access(zones.values()),
                resolvers=resolvers,
            )
            by_scope[scope_id] = Listen(
                scope=scope,
                address=address,
                port=port,
                namespace=namespace,
                confinement=Confinement.NONE if self.are_shared else _confinement(task.request),
            )
        return tuple(by_scope.values())


def _confinement(request: AttachRequest) -> Confinement:
    if not request.is_network_admin:
        return Confinement.NONE
    return Confinement.REQUIRED if request.has_dependents else Confinement.PREFERRED


def _resolvers(task: Attached, services: Mapping[ServiceId, ServiceEndpoints]) -> tuple[str, ...]:
    """Return a task's upstream DNS servers, with each virtual IP replaced by its tasks.

    BPF translates virtual IPs only for the processes of tasks, and not for the DNS process.
    """
    resolvers: list[str] = []
    for address in task.request.resolvers:
        backends = [
            attachment.address
            for service in services.values()
            for vip in service.vips
            if vip.address == address and vip.network_id in task.network_ids
            for endpoint in prefer_healthy(service.reachable)
            for attachment in endpoint.attachments
            if attachment.network_id == vip.network_id
        ]
        resolvers += backends or [address]
    return tuple(address for address in resolvers if address != TASK_DNS[0])
