"""Plans the kernel and relay state for a single service on a node.

A virtual IP forwards to the addresses of healthy tasks on its network. A published port forwards to
their addresses on the ingress network. Ports that use the PROXY protocol are left to the relay,
because the header must be sent from user space. The relay also serves all ports on loopback and
IPv6 addresses.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field

from skep.domain.base import NetworkId, NodeId, replace
from skep.domain.messages.endpoints import Endpoint, NetworkEntry, NodeEntry, ServiceEndpoints
from skep.domain.messages.netproxy_errors import NetproxyError, port_error, service_error
from skep.domain.rows.datapaths import PathState
from skep.domain.spec.service import PortMode
from skep.netproxy.core.holding import HOLDER_ID, HeldService
from skep.netproxy.core.probes import PathKey
from skep.netproxy.core.snapshot import select_backends
from skep.netproxy.kernel.links.core.overlays import Peer
from skep.netproxy.kernel.vips.core.scopes import VipKey
from skep.netproxy.relay.core.listeners import listener
from skep.netproxy.relay.core.protocol import TCP, Candidate, Listener


@dataclass(frozen=True, slots=True)
class ServicePlan:
    """The part of the plan for one service, cached until the service changes.

    `peers` is keyed by network ID and address.
    """

    name: str = ""
    peers: Mapping[tuple[NetworkId, str], Peer] = field(default_factory=dict)
    vips: Mapping[VipKey, tuple[str, ...]] = field(default_factory=dict)
    listeners: tuple[Listener, ...] = ()
    problems: tuple[NetproxyError, ...] = ()

    @property
    def claims(self) -> tuple[object, ...]:
        """The service's name, listeners and errors, or () if it has no listeners or errors.

        These are the fields that affect other services or are reported to users.
        """
        has_any = self.listeners or self.problems
        return (self.name, self.listeners, self.problems) if has_any else ()


NO_PLAN = ServicePlan()
"""The plan of a service that does not exist."""


@dataclass(frozen=True, slots=True)
class PlanContext:
    """The inputs for planning a service, other than the service itself.

    `hosts` are the addresses on which the relay listens for published ports.
    """

    node_id: NodeId
    hosts: tuple[str, ...]
    nodes: Mapping[NodeId, NodeEntry]
    networks: Mapping[NetworkId, NetworkEntry]
    avoided: Mapping[PathKey, PathState] = field(default_factory=dict)

    @property
    def ingress(self) -> NetworkEntry | None:
        """The ingress network, or None if it does not exist yet."""
        return next((n for n in self.networks.values() if n.is_ingress), None)


def plan_service(context: PlanContext, service: ServiceEndpoints) -> ServicePlan:
    """Return the plan for one service."""
    ingress = context.ingress
    problems: dict[NetproxyError, None] = {}
    vips = {}
    # An untranslated virtual IP leads to the holder; see `skep.netproxy.sleep.core.rules`.
    for vip in () if isinstance(service, HeldService) else service.vips:
        network = context.networks.get(vip.network_id)
        if network is not None:
            backends = select_backends(service.reachable, network, context.avoided)
            vips[network.vni, vip.address] = tuple(_addresses(backends, vip.network_id))
    listeners: list[Listener] = []
    for port in service.ports:
        if port.published is None:
            continue
        if ingress is None:
            problems[port_error(service.name, port.published, "no ingress network yet")] = None
            continue
        is_host = port.mode is PortMode.HOST
        eligible = [e for e in service.endpoints if not is_host or e.node_id == context.node_id]
        candidates = tuple(
            Candidate(task_id=e.task_id, address=address)
            for e in select_backends(eligible, ingress, context.avoided)
            for address in _addresses((e,), ingress.network_id)
        )
        if candidates or not is_host:
            hosts = (host for host in context.hosts if port.host_ip in ("", host))
            for host in (port.single_ip,) if port.single_ip else hosts:
                listeners.append(listener(service, port, (host, port.published), candidates))
    if isinstance(service, HeldService):
        listeners = [_forward_to_holder(service, item) for item in listeners]
    return ServicePlan(
        name=service.name,
        peers={(i, peer.address): peer for i, peer in _peers_of(context, service, problems)},
        vips=vips,
        listeners=tuple(listeners),
        problems=tuple(problems),
    )


def _forward_to_holder(service: HeldService, held: Listener) -> Listener:
    """Use the holder's ingress address for a port that the kernel forwards."""
    if held.needs_relay or held.protocol != TCP:
        return held
    address, port = service.holder.ingress_address, service.holder.ingress[held.target]
    return replace(held, candidates=(Candidate(task_id=HOLDER_ID, address=address, port=port),))


def _peers_of(
    context: PlanContext, service: ServiceEndpoints, problems: dict[NetproxyError, None]
) -> Iterator[tuple[NetworkId, Peer]]:
    for endpoint in (*service.endpoints, *service.inactive_endpoints):
        if endpoint.node_id == context.node_id or not endpoint.attachments:
            continue
        node = context.nodes.get(endpoint.node_id)
        if node is None or not node.address:
            message = (
                f"task {endpoint.task_id} is unreachable: node {endpoint.node_id} has no address"
            )
            problems[service_error(service.name, message)] = None
            continue
        for attachment in endpoint.attachments:
            network = context.networks.get(attachment.network_id)
            if network is None or not network.is_encrypted:
                yield attachment.network_id, Peer(attachment.address, node.address)
            elif node.wireguard_key and node.ingress_address:
                yield attachment.network_id, Peer(attachment.address, node.ingress_address)
            else:
                message = (
                    f"tasks on node {node.name or node.node_id} are unreachable: "
                    f"network {network.name} is encrypted, but that node has no WireGuard key"
                )
                problems[service_error(service.name, message)] = None


def _addresses(endpoints: Iterable[Endpoint], network_id: NetworkId) -> Iterator[str]:
    for endpoint in endpoints:
        for attachment in endpoint.attachments:
            if attachment.network_id == network_id:
                yield attachment.address
