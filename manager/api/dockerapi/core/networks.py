"""Networks and their addresses in Docker's format."""

from __future__ import annotations

from collections.abc import Hashable
from typing import Any

import msgspec

from skep.domain.address import find_subnet
from skep.domain.checks.service import DRIVER
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Network, Service, Task
from skep.domain.rows.stacks import Stack
from skep.listing.docker import ENCRYPTED_OPTION, metadata, network_summary
from skep.manager.api.dockerapi.core.predefined_networks import is_predefined
from skep.manager.api.dockerapi.core.specs import as_json, cache_by_row, with_stack_label
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.allocator.core.index import holds_addresses

RELAY_PLANE = "relay"
# Cache size. Larger than most clusters need, and a stack's tasks are listed consecutively.
NETWORKS_LIMIT = 1024
VNI_OPTION = "com.docker.network.driver.overlay.vxlanid_list"
# Prefix length of the node-local loopback addresses used by the relay data plane.
_LOOPBACK_PREFIX = "8"


def network_object(view: View, network: Network, *, verbose: bool = False) -> dict[str, Any]:
    """Return a network in Docker's format.

    The result depends only on the row and its stack's name. With `verbose`, it also lists, and
    depends on, all services and tasks on the network.
    """
    result = network_summary(
        network,
        driver=network.spec.driver or DRIVER,
        ranges=_ranges(network),
        options=_options(network),
        labels=with_stack_label(network.spec.labels, stack_of(view, network)),
    )
    result["Scope"] = scope_of(network)
    if verbose:
        result["Services"] = _services(view, network)
        result["Peers"] = _peers(view, network)
    return result


def scope_of(network: Network) -> str:
    """Return "swarm" for a cluster-wide network, or "local" for a node-local one."""
    return "local" if is_predefined(network) else "swarm"


def network_key(view: View, network: Network) -> Hashable:
    """Return the cache key for a non-verbose `network_object`."""
    return network.version, stack_of(view, network)


def stack_of(view: View, row: Network) -> str:
    """Return the name of a network's stack, or "" if it has none."""
    stack = None if row.stack_id is None else view.get(Stack, row.stack_id)
    return "" if stack is None else stack.name


@cache_by_row(NETWORKS_LIMIT)
def attached_network(network: Network) -> msgspec.Raw:
    """Return a network as it appears in a task's attachments, encoded as JSON."""
    result = {
        **metadata(network),
        "Spec": {
            "Name": network.name,
            "Labels": dict(network.spec.labels),
            "DriverConfiguration": {"Name": network.spec.driver or DRIVER},
            **({"Attachable": True} if network.spec.is_attachable else {}),
            **({"Ingress": True} if network.is_ingress else {}),
            "IPAMOptions": {"Driver": {"Name": "default"}},
            "Scope": "swarm",
        },
        "DriverState": {"Name": network.spec.driver or DRIVER, "Options": _options(network)},
        "IPAMOptions": {"Driver": {"Name": "default"}, "Configs": _ranges(network)},
    }
    return as_json(result)


def with_prefix_length(address: str, network: Network | None) -> str:
    """Return an address in CIDR notation, such as "10.0.1.3/24"."""
    subnet = "" if network is None else find_subnet(address, network.subnets)
    return f"{address}/{subnet.rpartition('/')[2] or '32'}"


def has_routable_addresses(view: View) -> bool:
    """Return whether tasks and services are reachable at their network addresses.

    The relay data plane uses node-local loopback addresses instead. All nodes use the same data
    plane.
    """
    for node in view.all(Node):
        if node.runs_tasks:
            return node.description.plane != RELAY_PLANE
    return False


def plane_of(view: View, task: Task) -> str:
    """Return the data plane of a task's node, or "" if it is unassigned or the node is gone."""
    node = None if task.node_id is None else view.get(Node, task.node_id)
    return "" if node is None else node.description.plane


def task_addresses(task: Task, network: Network | None, *, routable: bool) -> list[str]:
    """Return the task's addresses on a network.

    If `routable` is False, as in the relay data plane, return the loopback address at which the
    task's node reaches it.
    """
    if not routable:
        return [f"{task.address}/{_LOOPBACK_PREFIX}"] if task.address else []
    network_id = "" if network is None else network.id
    return [
        with_prefix_length(attachment.address, network)
        for attachment in task.attachments
        if attachment.network_id == network_id
    ]


def _ranges(network: Network) -> list[dict[str, str]]:
    subnet = network.subnet or network.spec.subnet
    gateway = network.gateway or network.spec.gateway
    first = [{"Subnet": subnet, "Gateway": gateway}] if subnet else []
    return first + [{"Subnet": extra} for extra in network.extra_subnets]


def _options(network: Network) -> dict[str, str]:
    options = dict(network.spec.options)
    if network.vni is not None:
        options[VNI_OPTION] = str(network.vni)
    if network.spec.is_encrypted:
        options[ENCRYPTED_OPTION] = ""
    return options


def _services(view: View, network: Network) -> dict[str, Any]:
    """Return the services on a network, with their virtual IPs and tasks."""
    routable = has_routable_addresses(view)
    services = {}
    for service in view.all(Service):
        vip = next((vip for vip in service.vips if vip.network_id == network.id), None)
        tasks = [
            {
                "Name": task.full_name,
                "EndpointID": "",
                "EndpointIP": addresses[0].partition("/")[0],
                "Info": {"Host IP": _host_address(view, task)},
            }
            for task in view.tasks_of_service(service.id)
            if _is_attached(task, network)
            and (addresses := task_addresses(task, network, routable=routable))
        ]
        if vip is not None or tasks:
            address = vip.address if vip is not None and routable else ""
            services[service.name] = {
                "VIP": address,
                "Ports": [],
                "LocalLBIndex": 0,
                "Tasks": tasks,
            }
    return services


def _peers(view: View, network: Network) -> list[dict[str, str]]:
    """Return the nodes that have tasks on a network."""
    nodes = {
        task.node_id: _host_address(view, task)
        for task in view.all(Task)
        if task.node_id is not None and _is_attached(task, network)
    }
    return [{"Name": name, "IP": address} for name, address in nodes.items()]


def _is_attached(task: Task, network: Network) -> bool:
    return holds_addresses(task) and any(
        attachment.network_id == network.id for attachment in task.attachments
    )


def _host_address(view: View, task: Task) -> str:
    node = None if task.node_id is None else view.get(Node, task.node_id)
    return "" if node is None else node.description.address
