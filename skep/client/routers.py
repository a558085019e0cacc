"""Enables and reconfigures the ingress router, for `skep ingress enable` and the web UI."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from ipaddress import ip_network

from skep.client.adapters.traefik import find_local_traefik
from skep.client.cluster import Cluster
from skep.client.errors import ClientError, InvalidArgument, NotFound
from skep.client.router_spec import Router, is_on_one_machine
from skep.domain import ingress
from skep.domain.address import SKEP_PORTS
from skep.domain.base import Pairs, lookup, pairs
from skep.domain.port_access import merge_networks
from skep.domain.rows.nodes import Node, has_engine
from skep.domain.rows.objects import Service
from skep.domain.spec.service import DOCKER, PROCESS, PortMode, ServiceSpec
from skep.explain.port_override import advise_override, is_http

IMAGE = "traefik:v3.7"
ACME_DIRECTORIES = {
    "letsencrypt": "https://acme-v02.api.letsencrypt.org/directory",
    "letsencrypt-staging": "https://acme-staging-v02.api.letsencrypt.org/directory",
}
ACME_NAMES = {url: name for name, url in ACME_DIRECTORIES.items()}


def list_options(router: Router) -> list[tuple[str, str]]:
    """Return the flags and values of `skep ingress enable` for a router, except its program."""
    server = lookup(router.labels, ingress.ACME_SERVER) or ""
    options = (
        ("--http-port", "" if router.http_port == 80 else str(router.http_port)),
        ("--https-port", "" if router.https_port == 443 else str(router.https_port)),
        ("--certificates", ACME_NAMES.get(server, server)),
        ("--email", lookup(router.labels, ingress.ACME_EMAIL)),
        ("--ca-file", lookup(router.labels, ingress.ACME_ROOT) and "ca.pem"),
        *(("--constraint", constraint) for constraint in router.constraints),
        *(("--trusted-proxy", network) for network in router.trusted_proxies),
        *(("--set", f"{name}={value}") for name, value in router.settings),
    )
    return [(flag, value) for flag, value in options if value]


def build_acme_labels(authority: str, email: str, root: str) -> Pairs:
    """Return the router's labels that configure an ACME certificate authority.

    Args:
        authority: A key of `ACME_DIRECTORIES`, or the URL of a directory.
        email: The contact address for notices from the CA, or "".
        root: The root certificate (PEM) of a private CA, or "".

    Raises:
        InvalidArgument: The authority is neither a known name nor an HTTPS URL.
    """
    server = ACME_DIRECTORIES.get(authority, authority)
    if not server.startswith("https://"):
        names = ", ".join(ACME_DIRECTORIES)
        raise InvalidArgument(f"invalid --certificates: must be {names}, or an https:// URL")
    labels = {ingress.ACME_SERVER: server, ingress.ACME_EMAIL: email, ingress.ACME_ROOT: root}
    return pairs((name, value) for name, value in labels.items() if value)


def parse_trusted_proxies(texts: Iterable[str]) -> tuple[str, ...]:
    """Return the networks in lists of IP addresses and CIDR ranges, separated by commas or spaces.

    Raises:
        InvalidArgument: An entry is invalid, or the networks include every client.
    """
    entries = [entry for text in texts for entry in text.replace(",", " ").split()]
    for entry in entries:
        try:
            ip_network("" if "%" in entry else entry)
        except ValueError:
            raise InvalidArgument(
                f"invalid trusted proxy {entry[:60]!r}: must be an IP address, or a network "
                "without host bits, such as 10.0.0.0/8"
            ) from None
    networks = merge_networks(entries)
    if everyone := next((network for network in networks if network.endswith("/0")), ""):
        raise InvalidArgument(
            f"invalid trusted proxy {everyone}: any client could forge its address; specify only "
            "the addresses of your proxies"
        )
    return networks


async def check_ports(cluster: Cluster, http_port: int, https_port: int) -> None:
    """Check that the router's ports are valid, and that no service publishes them.

    The router listens on the host network, so the managers do not detect such a conflict.

    Raises:
        InvalidArgument: A port is out of range or reserved, or both ports are the same.
        ClientError: A service publishes one of the ports.
    """
    router_ports = (http_port, https_port)
    if http_port == https_port:
        raise InvalidArgument("--http-port and --https-port must be different")
    for number in router_ports:
        if not 1 <= number <= 65535:
            raise InvalidArgument(f"invalid port {number}: must be between 1 and 65535")
        if number in SKEP_PORTS:
            reserved = f"{SKEP_PORTS[0]} to {SKEP_PORTS[-1]}"
            raise InvalidArgument(
                f"cannot use port {number}: ports {reserved} are reserved for Skep on all nodes"
            )
    stacks = {stack.id: stack.name for stack in await cluster.stacks.list()}
    for view in await cluster.services.list():
        stack = stacks.get(view.service.stack_id, "") if view.service.stack_id else ""
        for port in sorted(view.service.effective_ports, key=lambda port: not is_http(port)):
            if port.published in router_ports and port.mode in PortMode:
                advice = advise_override(view.service.spec, stack) if is_http(port) else ""
                remedy = f"deploy stack {stack} without it, and try again; {advice}"
                raise ClientError(
                    f"port {port.published} is required by the router but is already published by "
                    f"service {view.service.name}; use --http-port and --https-port, or "
                    f"{remedy if advice else 'unpublish it'}"
                )


async def find_namesake(cluster: Cluster) -> Service | None:
    """Return the service that has the router's name, which may or may not be the router."""
    try:
        return (await cluster.services.get(ingress.SERVICE_NAME)).service
    except NotFound:
        return None


async def find_router(cluster: Cluster) -> Service | None:
    """Return the router service that `deploy_router` would update, or None if there is none.

    Raises:
        ClientError: Another service has the router's name.
    """
    service = await find_namesake(cluster)
    if service is not None and not ingress.is_router(service.spec):
        raise ClientError(
            f"the router needs the name {service.name!r}, but a service with that name already "
            "exists; remove it, or recreate it under another name"
        )
    return service


def choose_default(nodes: Sequence[Node]) -> Router:
    """Return the settings that suit the nodes, for a cluster that has no router yet."""
    if is_on_one_machine(nodes) and (path := find_local_traefik()):
        return Router(PROCESS, path)
    if all(has_engine(node, DOCKER) for node in nodes if node.runs_tasks):
        return Router(DOCKER, IMAGE)
    return Router(PROCESS, "traefik")


async def deploy_router(cluster: Cluster, spec: ServiceSpec) -> Service:
    """Create or update the router service, without waiting for its tasks."""
    existing = await find_router(cluster)
    if existing is None:
        return await cluster.services.create(spec)
    return await cluster.services.change(existing.id, lambda _: spec)
