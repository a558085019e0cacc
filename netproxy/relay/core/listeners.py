"""Computes a node's relay listeners and the tasks behind each one.

In the relay data plane, all nodes are on one machine, so every task is reached directly. A
host-mode port is open only on nodes that run a task of the service, and routes only to those local
tasks.

Virtual IPs are loopback addresses of the node. Each one listens on the service's published and
exposed ports and on the ports that the ingress router uses, and routes to all of the service's
tasks.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence

from skep.domain.address import Address, is_loopback, parse_host
from skep.domain.base import NodeId, ServiceId, replace
from skep.domain.messages.endpoints import Endpoint, ServiceEndpoints, prefer_healthy
from skep.domain.messages.netproxy_errors import NetproxyError, port_error, service_error
from skep.domain.port_access import is_limited
from skep.domain.rows.objects import Vip
from skep.domain.spec.service import WILDCARDS, Port, PortMode, Protocol, ProxyProtocol
from skep.errors import Rejected
from skep.netproxy.core.deltamap import changed
from skep.netproxy.core.holding import HOLDER_HOST, HOLDER_ID, HeldService
from skep.netproxy.core.snapshot import ClusterSnapshot
from skep.netproxy.relay.core.protocol import Candidate, Key, Listener, ProxyVersion

_PROXY_VERSIONS: Mapping[ProxyProtocol, ProxyVersion] = {
    ProxyProtocol.NONE: "",
    ProxyProtocol.V1: "v1",
    ProxyProtocol.V2: "v2",
}


class ListenerTable:
    """Builds a node's listeners incrementally, recomputing only the services that changed.

    Published ports listen on `host`. `vip_address` maps a virtual IP to the address that this node
    listens on.
    """

    def __init__(self, node_id: NodeId, host: str, vip_address: Callable[[Vip], str]) -> None:
        self._node_id = node_id
        self._host = host
        self._vip_address = vip_address
        self._services: Mapping[ServiceId, ServiceEndpoints] = {}
        self._desired: dict[ServiceId, tuple[Listener, ...]] = {}
        self._problems: dict[ServiceId, tuple[NetproxyError, ...]] = {}
        # The services that claim each address, and the listener that currently holds it.
        self._claims: dict[Key, dict[ServiceId, Listener]] = {}
        self._listeners: dict[Key, Listener] = {}
        self._conflicts: dict[Key, tuple[NetproxyError, ...]] = {}

    def build(
        self, snapshot: ClusterSnapshot
    ) -> tuple[tuple[Listener, ...], tuple[NetproxyError, ...]]:
        """Return the listeners, and error messages for anything that cannot be served."""
        touched, self._services = changed(self._services, snapshot.services), snapshot.services
        keys: set[Key] = set()
        for service_id in touched:
            keys |= self._update(service_id, self._services.get(service_id))
        self._assign(keys)
        by_service, by_key = sorted(self._problems.items()), sorted(self._conflicts.items())
        problems = (error for _, errors in (*by_service, *by_key) for error in errors)
        return tuple(self._listeners.values()), tuple(dict.fromkeys(problems))

    def _update(self, service_id: ServiceId, service: ServiceEndpoints | None) -> set[Key]:
        """Replace a service's desired listeners, and return their old and new addresses."""
        self._problems.pop(service_id, None)
        before = {listener.key for listener in self._desired.pop(service_id, ())}
        for key in before:
            del self._claims[key][service_id]
        if service is None:
            return before
        problems: dict[NetproxyError, None] = {}
        desired = tuple(self._listeners_of(service, problems))
        if problems:
            self._problems[service_id] = tuple(problems)
        if desired:
            self._desired[service_id] = desired
        for listener in desired:
            self._claims.setdefault(listener.key, {})[service_id] = listener
        return before | {listener.key for listener in desired}

    def _assign(self, keys: Iterable[Key]) -> None:
        """Assign each address to one service.

        Conflicts are brief, for example after a host port changes and before the old tasks exit.
        The current owner keeps the address so that its clients never reach a different service.
        """
        has_new = False
        for key in keys:
            self._conflicts.pop(key, None)
            claims = [listener for _, listener in sorted(self._claims[key].items())]
            before = self._listeners.get(key)
            if not claims:
                del self._claims[key]
                self._listeners.pop(key, None)
                continue
            has_new |= before is None
            holder = claims[0]
            if before is not None:
                existing = (claim for claim in claims if claim.service_id == before.service_id)
                holder = next(existing, holder)
            self._listeners[key] = holder
            if len(claims) > 1:
                self._conflicts[key] = tuple(
                    port_error(
                        claim.service_name,
                        claim.port,
                        f"already in use by service {holder.service_name}",
                    )
                    for claim in claims
                    if claim is not holder
                )
        if has_new:
            self._listeners = dict(sorted(self._listeners.items()))

    def _listeners_of(
        self, service: ServiceEndpoints, problems: dict[NetproxyError, None]
    ) -> Iterator[Listener]:
        vips = [self._vip_address(vip) for vip in service.vips]
        candidates = tuple(_candidates(service, service.endpoints, problems))
        on_node = [item for item in service.endpoints if item.node_id == self._node_id]
        local = tuple(_candidates(service, on_node, problems))
        for port in service.ports:
            backends = candidates if port.mode is PortMode.INGRESS else local
            # The allocator may not have assigned a port yet.
            if port.published is None or not (local or port.mode is PortMode.INGRESS):
                continue
            # The node listens on one address, so the wildcard of the other family has none.
            if port.host_ip in WILDCARDS and (":" in port.host_ip) != (":" in self._host):
                continue
            yield listener(service, port, (port.single_ip or self._host, port.published), backends)
        for vip in vips:
            for port in _inner_ports(service):
                yield listener(service, port, (vip, port.target), candidates)

    def check_invariants(self) -> None:
        """Assert internal consistency. Tests call this after every step."""
        assert list(self._listeners) == sorted(self._claims)
        assert self._conflicts.keys() == {k for k, item in self._claims.items() if len(item) > 1}
        for key, holder in self._listeners.items():
            assert self._claims[key][holder.service_id] is holder
        claimed = {id(item) for claims in self._claims.values() for item in claims.values()}
        assert claimed == {id(item) for desired in self._desired.values() for item in desired}
        assert self._desired.keys() | self._problems.keys() <= self._services.keys()


def close_limited(
    listeners: tuple[Listener, ...], snapshot: ClusterSnapshot
) -> tuple[tuple[Listener, ...], tuple[NetproxyError, ...]]:
    """Return the listeners that need no filter for their clients, and errors for the others."""
    access = next(
        (item.port_access for item in snapshot.networks.values() if item.is_ingress), None
    )
    if access is None:
        return listeners, ()
    closed = {i.key: i for i in listeners if is_limited(access, i.port) and not is_loopback(i.host)}
    reason = "closed, because the relay data plane cannot enforce the cluster's --allow-published"
    errors = (port_error(item.service_name, item.port, reason) for item in closed.values())
    return tuple(item for item in listeners if item.key not in closed), tuple(dict.fromkeys(errors))


def _candidates(
    service: ServiceEndpoints, endpoints: Sequence[Endpoint], problems: dict[NetproxyError, None]
) -> Iterator[Candidate]:
    for endpoint in sorted(prefer_healthy(endpoints), key=lambda e: e.task_id):
        try:
            address = parse_host(endpoint.address)
        except Rejected as error:
            message = f"task {endpoint.task_id} is unreachable: {error}"
            problems[service_error(service.name, message)] = None
        else:
            yield Candidate(task_id=endpoint.task_id, address=address)


def listener(
    service: ServiceEndpoints, port: Port, address: Address, candidates: tuple[Candidate, ...]
) -> Listener:
    """Build the listener for a service's port at an address."""
    if isinstance(service, HeldService) and port.protocol is Protocol.TCP:
        holder_port = service.holder.local[port.target]
        candidates = (Candidate(task_id=HOLDER_ID, address=HOLDER_HOST, port=holder_port),)
    return Listener(
        host=address[0],
        port=address[1],
        protocol=port.protocol.value,
        service_id=service.service_id,
        service_name=service.name,
        target=port.target,
        balance=port.balance,
        candidates=candidates,
        sends_proxy=_PROXY_VERSIONS[port.proxy_protocol],
        accepts_proxy=port.accepts_proxy_protocol,
        is_shared=bool(port.single_ip),
    )


def _inner_ports(service: ServiceEndpoints) -> Iterable[Port]:
    """Return the service's unique cluster-internal ports.

    PROXY protocol and host IP settings are cleared, because they apply only to external clients.
    """
    ports: dict[tuple[int, Protocol], Port] = {}
    for number in service.routed:
        ports[number, Protocol.TCP] = Port(target=number)
    for port in service.exposed:
        ports[port.target, port.protocol] = Port(target=port.target, protocol=port.protocol)
    for published in service.ports:
        ports[published.target, published.protocol] = replace(
            published, proxy_protocol=ProxyProtocol.NONE, accepts_proxy_protocol=False, host_ip=""
        )
    return ports.values()
