"""Selects and checks the ranges that a new node routes: the ingress network and the egress subnet.

`skep init`, with or without a backup, and `skep join` call these functions before they write
anything. See `skep.domain.host_networks` for the rules.
"""

from __future__ import annotations

import contextlib
import http.client
import json
import socket
from collections.abc import Iterable, Mapping
from ipaddress import IPv4Network

from skep.domain.base import NetworkId
from skep.domain.host_networks import describe_overlaps, format_routes, iter_spare_subnets
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import DEFAULT_ADDRESS_POOLS, Cluster, Network
from skep.errors import ErrorKind, OperationError
from skep.manager.database.store.core.tables import Tables
from skep.manager.orchestration.allocator.core import ingress
from skep.manager.orchestration.allocator.core.networks import find_ingress_network, new_ingress
from skep.runtime import hostnet

UsedNetworks = Mapping[IPv4Network, str]
"""The ranges that a machine uses, each with a description."""

# 4,093 tasks on one node. Smaller subnets fit between the routes of a crowded machine.
_EGRESS_PREFIXES = (20, 22)
# Rare in stack files, and outside the default pool, so no network is likely to be in the way.
_PREFERRED_EGRESS = IPv4Network("172.16.208.0/20")
# systemd may have to start the engine first.
DOCKER_TIMEOUT_S = 30.0


def read_used_networks() -> UsedNetworks:
    """Return everything that this machine uses, including idle networks. Raises OSError."""
    return {**hostnet.list_used_networks(hostnet.read_routes()), **_read_docker_networks()}


def _read_docker_networks() -> UsedNetworks:
    """Return the engine's local networks, which have no routes until it has started."""
    # Clients on any platform import this module for `check_remote_routes`.
    from skep.nodesetup import host

    used = {}
    connection = http.client.HTTPConnection("docker")
    with (
        contextlib.suppress(OSError, http.client.HTTPException, ValueError, LookupError, TypeError),
        socket.socket(socket.AF_UNIX) as connection.sock,
    ):
        connection.sock.settimeout(DOCKER_TIMEOUT_S)
        connection.sock.connect(str(host.DOCKER_SOCKET))
        connection.request("GET", "/networks")
        for network in json.load(connection.getresponse()):
            # The host has no route to a Swarm's overlay networks.
            for pool in network["IPAM"]["Config"] or () if network["Driver"] != "overlay" else ():
                if ":" not in (subnet := pool.get("Subnet", ":")):
                    name = f"Docker network {network['Name']} ({subnet})"
                    used[IPv4Network(subnet, strict=False)] = name
    return used


def select_pools(used: UsedNetworks, subnet_prefix: int) -> tuple[str, ...]:
    """Return an address pool that this machine does not use, or () if the default pools are free.

    A machine that uses part of a range often reaches the rest through its default route, so the
    pool keeps as much distance as possible.

    Raises:
        OperationError: No pool is free.
    """
    if not any(describe_overlaps(IPv4Network(pool), used) for pool in DEFAULT_ADDRESS_POOLS):
        return ()
    for pool in iter_spare_subnets(used, lambda parent: (parent, parent + 1, parent + 3)):
        if pool.prefixlen < subnet_prefix:
            return (str(pool),)
    raise _refusal(
        f"Skep found no address pool for /{subnet_prefix} subnets that this machine does not use; "
        "specify one with --default-addr-pool"
    )


def select_egress_subnet(used: Iterable[IPv4Network], in_cluster: Iterable[IPv4Network]) -> str:
    """Return an egress subnet that overlaps neither this machine's nor the cluster's ranges.

    Raises:
        OperationError: No subnet is free.
    """
    taken = (*used, *in_cluster)
    if not any(map(_PREFERRED_EGRESS.overlaps, taken)):
        return str(_PREFERRED_EGRESS)
    for subnet in iter_spare_subnets(taken, lambda _: _EGRESS_PREFIXES):
        return str(subnet)
    raise _refusal(
        "this machine and the cluster use all ranges from which Skep selects a subnet for the "
        "outbound traffic of tasks; remove unused networks and routes from this machine"
    )


def check_ingress(subnets: Iterable[str], used: UsedNetworks, remedy: str) -> None:
    """Raise OperationError if a route to the ingress network would hide a range in use."""
    for subnet in subnets:
        if overlaps := describe_overlaps(IPv4Network(subnet), used):
            raise _refusal(
                f"the cluster's ingress network ({subnet}) overlaps this machine's {overlaps}, "
                f"which would become unreachable; {remedy}"
            )


def describe_join_remedy(spare_subnet: str) -> str:
    """Return the remedy for a joining machine, given a subnet that is free everywhere, or ""."""
    if not spare_subnet:
        return "move that network, or move the cluster's: see 'skep cluster update --help'"
    return (
        f"run 'skep cluster update --ingress-subnet {spare_subnet}' on a manager, which briefly "
        "interrupts published ports, and then join again"
    )


def check_remote_routes(
    name: str, routes: Iterable[hostnet.Route], rows: Iterable[Network | Node]
) -> None:
    """Raise OperationError if another machine's routes would make `skep join` reject it.

    `rows` holds the cluster's networks and nodes.
    """
    tables, used = Tables(), hostnet.list_routed_networks(routes)
    for row in rows:
        tables.put(row)
    if (network := find_ingress_network(tables)) is None:
        return
    spare = ingress.find_spare_subnet(tables, network, format_routes(used))
    try:
        check_ingress(network.subnets, used, describe_join_remedy(spare))
    except OperationError as error:
        raise _refusal(f"{name}: {error}") from None


def check_new_cluster(
    pools: tuple[str, ...], subnet_prefix: int, routes: str, used: UsedNetworks
) -> None:
    """Raise OperationError if the ingress network of a new cluster would overlap a range in use."""
    cluster = Cluster(
        id="", address_pools=pools, subnet_prefix=subnet_prefix, initial_routes=routes
    )
    subnet = new_ingress(Tables(), cluster, NetworkId("")).spec.subnet
    remedy = "omit --default-addr-pool to let Skep select an unused pool"
    check_ingress(filter(None, (subnet,)), used, remedy)


def adapt_restored_ingress(tables: Tables, used: UsedNetworks) -> str:
    """Move a restored ingress network if it overlaps a range in use, and describe the change.

    Raises:
        OperationError: No subnet is free.
    """
    network = find_ingress_network(tables)
    if network is None or network.vni is None:
        return ""
    try:
        check_ingress(network.subnets, used, "restore the backup on another machine")
    except OperationError:
        if not (subnet := ingress.find_spare_subnet(tables, network, format_routes(used))):
            raise
        tables.put(ingress.with_subnet(tables, network, subnet))
        return (
            f"the backup's ingress network ({', '.join(network.subnets)}) overlaps this machine's "
            f"networks; using {subnet} instead"
        )
    return ""


def _refusal(message: str) -> OperationError:
    return OperationError(message, ErrorKind.REFUSED)
