"""Updates cluster-wide settings."""

from __future__ import annotations

from ipaddress import IPv4Network

from skep.domain import mesh
from skep.domain.base import SECOND_NS, replace
from skep.domain.checks.service import check_subnet
from skep.domain.cluster_name import check_cluster_name
from skep.domain.host_networks import AUTO_SUBNET, describe_overlaps, is_private
from skep.domain.logs import LogRetention
from skep.domain.messages.control import UpdateClusterRequest
from skep.domain.messages.endpoints import project_node
from skep.domain.node_timeout import check_node_timeout
from skep.domain.options.values import BadValue
from skep.domain.port_access import parse_access
from skep.domain.public_ports import list_unfiltered
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Cluster, Network, PortAccess
from skep.errors import Rejected, invalid_field
from skep.explain.text import join_names
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.features import check_upgraded
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.allocator.core import ingress
from skep.manager.orchestration.allocator.core.networks import find_ingress_network

_FIELD = "ingress_subnet"
MAX_LOG_AGE_DAYS = 3650
# These catch a limit without a unit, which would delete every retained log.
MIN_LOG_AGE_NS = 3600 * SECOND_NS
MIN_LOG_SIZE_BYTES = 1024**2
MAX_LOG_SIZE_BYTES = 1024**4


def update_cluster(tx: Transaction, request: UpdateClusterRequest) -> Cluster:
    """Update the cluster's settings and return the new row.

    Raises:
        Rejected: A value is invalid.
        CallError: The ingress subnet, the MTU or the limit on ports would not work on some node.
    """
    [cluster] = tx.all(Cluster)
    if request.name is not None:
        check_cluster_name(request.name)
        cluster = replace(cluster, name=request.name)
    if request.node_timeout_ns is not None:
        check_node_timeout(request.node_timeout_ns)
        cluster = replace(cluster, node_timeout_ns=request.node_timeout_ns)
    if request.mesh_mtu is not None:
        _check_mesh_mtu(tx, cluster, request.mesh_mtu)
        cluster = replace(cluster, mesh_mtu=request.mesh_mtu)
    if request.public_listeners is not None:
        # A manager that runs 0.4.0 would keep listening.
        check_upgraded(tx)
        cluster = replace(cluster, public_listeners=request.public_listeners)
    if request.allow_published is not None:
        cluster = replace(cluster, port_access=_check_port_access(tx, request.allow_published))
    if request.checks_images is not None:
        cluster = replace(cluster, checks_images=request.checks_images)
    cluster = replace(cluster, log_retention=_update_log_retention(cluster.log_retention, request))
    if request.ingress_subnet is not None:
        _move_ingress(tx, request.ingress_subnet)
    tx.update(replace(cluster, processes=request.processes or cluster.processes))
    [changed] = tx.all(Cluster)
    return changed


def _update_log_retention(retention: LogRetention, request: UpdateClusterRequest) -> LogRetention:
    if (age_ns := request.log_max_age_ns) is not None:
        if age_ns and not MIN_LOG_AGE_NS <= age_ns <= MAX_LOG_AGE_DAYS * 24 * 3600 * SECOND_NS:
            message = f"must be 0, or between 1h and {MAX_LOG_AGE_DAYS}d"
            raise invalid_field("log_max_age_ns", message)
        retention = replace(retention, max_age_ns=age_ns)
    if (size_bytes := request.log_max_size_bytes) is not None:
        if size_bytes and not MIN_LOG_SIZE_BYTES <= size_bytes <= MAX_LOG_SIZE_BYTES:
            raise invalid_field("log_max_size_bytes", "must be 0, or between 1 MiB and 1 TiB")
        retention = replace(retention, max_size_bytes=size_bytes)
    return retention


def _check_port_access(view: View, text: str) -> PortAccess | None:
    try:
        access = parse_access(text)
    except BadValue as error:
        raise invalid_field("allow_published", str(error)) from None
    if access is None:
        return None
    # A manager of the previous release would send the endpoints without the limit.
    check_upgraded(view)
    if names := list_unfiltered(view.all(Node)):
        raise failed_precondition(
            f"{join_names(names)} cannot limit published ports, which requires this release and "
            "the kernel data plane; upgrade or remove such nodes first"
        )
    return access


def _check_mesh_mtu(view: View, cluster: Cluster, mtu: int) -> None:
    if not cluster.mesh_mtu:
        raise failed_precondition(
            "this cluster is not a mesh, so its networks follow the MTU of the nodes' interfaces; "
            "change the MTU of the interfaces instead"
        )
    mesh.check_mtu(mtu)
    entries = filter(None, map(project_node, view.all(Node)))
    limits = [(mesh.find_max_mtu(e.mtu, e.address), e.name, e.mtu) for e in entries if e.mtu]
    # Lowering the MTU never makes matters worse.
    if limits and mtu > max(cluster.mesh_mtu, min(limits)[0]):
        limit, name, interface_mtu = min(limits)
        raise failed_precondition(
            f"the interface of node {name} has an MTU of {interface_mtu}, which is too small for a "
            f"mesh MTU of {mtu}; raise it, or use --mesh-mtu {max(limit, cluster.mesh_mtu)}"
        )


def _move_ingress(tx: Transaction, subnet: str) -> None:
    network = find_ingress_network(tx)
    if network is not None and subnet == network.subnet:
        return
    if network is None or network.vni is None or network.is_renumbering:
        raise failed_precondition("the ingress network is still being allocated; try again shortly")
    spare = ingress.find_spare_subnet(tx, network)
    if subnet != AUTO_SUBNET:
        _check_ingress_subnet(tx, network, subnet, spare)
    elif not (subnet := spare):
        raise failed_precondition(
            "none of the ranges that Skep selects from is unused on all nodes; specify a subnet"
        )
    tx.update(ingress.with_subnet(tx, network, subnet))


def _check_ingress_subnet(view: View, network: Network, text: str, spare: str) -> None:
    check_subnet(text, _FIELD)
    subnet = IPv4Network(text)
    remedy = f"use --ingress-subnet {spare}" if spare else "choose another subnet"
    if not is_private(subnet):
        raise Rejected(
            f"{_FIELD}: {subnet} is not a private range, and nodes could no longer reach its "
            f"hosts on the internet or on a VPN; {remedy}",
            field=_FIELD,
        )
    taken = {other: f"{what} ({other})" for other, what in ingress.list_taken_ranges(view).items()}
    if overlaps := describe_overlaps(subnet, taken):
        raise failed_precondition(f"{subnet} overlaps {overlaps}; {remedy}", _FIELD)
    if subnet.num_addresses < (needed := ingress.count_needed_addresses(view, network)):
        raise failed_precondition(
            f"{subnet} has {subnet.num_addresses} addresses, but the nodes and the tasks with "
            f"published ports need {needed}; {remedy}",
            _FIELD,
        )
