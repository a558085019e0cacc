"""Determines the URLs at which a client can reach services."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from functools import cached_property

from skep.domain import ingress
from skep.domain.address import format_address, is_loopback, is_plain_ip
from skep.domain.mesh import MeshLocation
from skep.domain.messages.control import ServiceUrl
from skep.domain.rows.nodes import Node, NodeRole
from skep.domain.rows.objects import Service
from skep.domain.spec.routing import routing_of
from skep.domain.spec.service import Port, PortMode, Protocol
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.orchestrator.core.slots import is_running

# A service can publish a range of hundreds of ports.
URLS_LIMIT = 10
_HTTPS_PORTS = frozenset((443, 8443))
# The well-known ports of SSH, mail, DNS, LDAP, databases and message brokers.
_NON_HTTP_PORTS = frozenset(
    (
        *(21, 22, 25, 53, 110, 143, 389, 465, 587, 636, 993, 995, 1025, 1433, 1521, 1883, 2181),
        *(3306, 4222, 5432, 5671, 5672, 6379, 6432, 9042, 9092, 11211, 26257, 26379, 27017),
    )
)


class UrlFinder:
    """Finds URLs for a client that has reached a manager at `dialed_host`, which may be ""."""

    def __init__(self, view: View, dialed_host: str) -> None:
        self._view = view
        self._dialed_host = dialed_host if is_plain_ip(dialed_host) else ""

    def list_urls(self, services: Iterable[Service]) -> tuple[ServiceUrl, ...]:
        """Return the URLs of the services that can respond: routes first, then published ports."""
        serving = [service for service in services if _can_respond(service)]
        return tuple(
            url
            for find in (self._find_routes, self._find_ports)
            for service in serving
            for url, _ in zip(find(service), range(URLS_LIMIT), strict=False)
        )

    def _find_routes(self, service: Service) -> Iterator[ServiceUrl]:
        # Without the built-in router, Traefik labels are meant for a proxy with unknown ports.
        is_routed = bool(self._router_ports or service.spec.routes)
        caveat = "" if self._router_ports else "only after 'skep ingress enable'"
        for host, path, is_https in routing_of(service.spec).entries if is_routed else ():
            scheme, default = ("https", 443) if is_https else ("http", 80)
            port = self._router_ports[is_https] if self._router_ports else default
            authority = host if port == default else f"{host}:{port}"
            yield ServiceUrl(
                service=service.name, url=f"{scheme}://{authority}{path}", caveat=caveat
            )

    def _find_ports(self, service: Service) -> Iterator[ServiceUrl]:
        for port in service.effective_ports:
            if port.published is not None and (host := self._select_host(service, port)):
                scheme = _guess_scheme(port)
                path = "/" if scheme.startswith("http") else ""
                is_hidden = is_loopback(host) and not self._is_local_cluster
                yield ServiceUrl(
                    service=service.name,
                    url=f"{scheme}://{format_address((host, port.published))}{path}",
                    caveat="only from a node" if is_hidden else "",
                )

    def _select_host(self, service: Service, port: Port) -> str:
        if is_plain_ip(port.single_ip):
            return port.host_ip
        if port.mode is PortMode.INGRESS:
            return next(iter(self._hosts.values()), "")
        nodes = {t.node_id for t in self._view.tasks_of_service(service.id) if is_running(t)}
        return next((host for node_id, host in self._hosts.items() if node_id in nodes), "")

    @cached_property
    def _router_ports(self) -> tuple[int, ...]:
        """The router's HTTP and HTTPS ports, or () if ingress is not enabled."""
        routers = (row for row in self._view.all(Service) if ingress.is_router(row.spec))
        return next((ingress.ports_of(row.spec) or (80, 443) for row in routers), ())

    @cached_property
    def _is_local_cluster(self) -> bool:
        hosts = filter(None, map(_get_host, self._view.all(Node)))
        return all(map(is_loopback, hosts))

    @cached_property
    def _hosts(self) -> dict[str, str]:
        """The address of each node that serves published ports, by ID, most reachable first."""
        nodes = list(self._view.all(Node))
        serving = [node for node in nodes if node.is_responsive and node.runs_tasks]
        # In a mesh, other machines can reach only the public nodes.
        serving.sort(key=lambda node: (not _get_public_host(node), node.name))
        hosts = {str(node.id): host for node in serving if (host := _get_host(node))}
        dialed = self._dialed_host
        matches = [node for node in nodes if dialed in _list_hosts(node)]
        if dialed and not matches and not is_loopback(dialed):
            # An unknown address is translated to a manager's, as a cloud's public addresses are.
            matches = [node for node in nodes if node.role is NodeRole.MANAGER]
        if dialed and matches and all(node.id in hosts for node in matches):
            # Only with one candidate is it known which node's host-mode ports are at the address.
            key = str(matches[0].id) if len(matches) == 1 else ""
            return {key: dialed} | {id_: host for id_, host in hosts.items() if id_ != key}
        return hosts


def _can_respond(service: Service) -> bool:
    spec = service.spec
    has_tasks = bool(spec.replicas) or spec.can_sleep or not spec.mode.is_counted
    return has_tasks and not (spec.mode.is_job or service.is_stopped or service.is_removing)


def _guess_scheme(port: Port) -> str:
    if port.protocol is not Protocol.TCP or port.accepts_proxy_protocol:
        return port.protocol.value
    if declared := port.app_protocol.lower():
        return declared if declared in ("http", "https") else "tcp"
    if port.target in _HTTPS_PORTS:
        return "https"
    return "tcp" if port.target in _NON_HTTP_PORTS else "http"


def _get_public_host(node: Node) -> str:
    location = node.mesh_location or MeshLocation()
    host = location.public_host(ipv6=False) or location.public_host(ipv6=True)
    return host if is_plain_ip(host) else ""


def _list_hosts(node: Node) -> list[str]:
    control_host = node.control_address.rpartition(":")[0].strip("[]")
    hosts = (_get_public_host(node), node.description.ip_address, control_host)
    return list(filter(is_plain_ip, hosts))


def _get_host(node: Node) -> str:
    return next(iter(_list_hosts(node)), "")
