"""Networks as Docker shows them, and the addresses on them."""

from __future__ import annotations

from collections.abc import Hashable
from typing import Any

import msgspec

from skep.domain.address import subnet_of
from skep.domain.checks.service import DRIVER
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Network, Service, Task
from skep.domain.rows.stacks import Stack
from skep.listing.docker import ENCRYPTED_OPTION, metadata, network_summary
from skep.manager.allocator.core.index import holds_addresses
from skep.manager.dockerapi.core.nodenetworks import is_of_nodes
from skep.manager.dockerapi.core.specs import as_json, kept_for_row, labels_of
from skep.manager.store.core.tables import View

RELAY_PLANE = "relay"
# More than most clusters have; those of a stack's tasks come one after the other.
NETWORKS_LIMIT = 1024
VNI_OPTION = "com.docker.network.driver.overlay.vxlanid_list"
# Of addresses in the relay plane, which are the node's own.
_LOOPBACK_PREFIX = "8"


def network_object(view: View, network: Network, *, is_verbose: bool = False) -> dict[str, Any]:
    """A network as Docker shows it. It depends on its row and the name of its stack. One that
    `is_verbose` lists services and tasks as well, and depends on all of them."""
    found = network_summary(
        network,
        driver=network.spec.driver or DRIVER,
        ranges=_ranges(network),
        options=_options(network),
        labels=labels_of(network.spec.labels, stack_of(view, network)),
    )
    found["Scope"] = scope_of(network)
    if is_verbose:
        found["Services"] = _services(view, network)
        found["Peers"] = _peers(view, network)
    return found


def scope_of(network: Network) -> str:
    """Whether a network spans the cluster, or is each node's own."""
    return "local" if is_of_nodes(network) else "swarm"


def network_key(view: View, network: Network) -> Hashable:
    """Everything that `network_object` depends on, unless it is verbose."""
    return network.version, stack_of(view, network)


def stack_of(view: View, row: Network) -> str:
    """The name of a network's stack; "" where there is none."""
    stack = None if row.stack_id is None else view.get(Stack, row.stack_id)
    return "" if stack is None else stack.name


@kept_for_row(NETWORKS_LIMIT)
def attached_network(network: Network) -> msgspec.Raw:
    """A network as a task's attachment shows it, in JSON."""
    found = {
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
    return as_json(found)


def with_mask(address: str, network: Network | None) -> str:
    """An address with the length of its subnet's prefix, such as "10.0.1.3/24"."""
    subnet = "" if network is None else subnet_of(address, network.subnets)
    return f"{address}/{subnet.rpartition('/')[2] or '32'}"


def has_own_addresses(view: View) -> bool:
    """Whether tasks and services can be reached at their addresses on networks. In the relay plane,
    nodes have loopback addresses for them. All nodes have the same plane."""
    for node in view.all(Node):
        if node.runs_tasks:
            return node.description.plane != RELAY_PLANE
    return False


def plane_of(view: View, task: Task) -> str:
    """The data plane of a task's node; "" if it has none, or that was removed."""
    node = None if task.node_id is None else view.get(Node, task.node_id)
    return "" if node is None else node.description.plane


def task_addresses(task: Task, network: Network | None, *, is_own: bool) -> list[str]:
    """The task's addresses on a network. In the relay plane (not `is_own`) it is the loopback
    address at which its node reaches it."""
    if not is_own:
        return [f"{task.address}/{_LOOPBACK_PREFIX}"] if task.address else []
    network_id = "" if network is None else network.id
    return [
        with_mask(each.address, network)
        for each in task.attachments
        if each.network_id == network_id
    ]


def _ranges(network: Network) -> list[dict[str, str]]:
    subnet = network.subnet or network.spec.subnet
    gateway = network.gateway or network.spec.gateway
    first = [{"Subnet": subnet, "Gateway": gateway}] if subnet else []
    return first + [{"Subnet": each} for each in network.more_subnets]


def _options(network: Network) -> dict[str, str]:
    found = dict(network.spec.options)
    if network.vni is not None:
        found[VNI_OPTION] = str(network.vni)
    if network.spec.is_encrypted:
        found[ENCRYPTED_OPTION] = ""
    return found


def _services(view: View, network: Network) -> dict[str, Any]:
    """The services on a network, each with its virtual address and its tasks."""
    is_own = has_own_addresses(view)
    found = {}
    for service in view.all(Service):
        vip = next((vip for vip in service.vips if vip.network_id == network.id), None)
        tasks = [
            {
                "Name": task.full_name,
                "EndpointID": "",
                "EndpointIP": addresses[0].partition("/")[0],
                "Info": {"Host IP": _host(view, task)},
            }
            for task in view.tasks_of_service(service.id)
            if _is_on(task, network) and (addresses := task_addresses(task, network, is_own=is_own))
        ]
        if vip is not None or tasks:
            address = vip.address if vip is not None and is_own else ""
            found[service.name] = {"VIP": address, "Ports": [], "LocalLBIndex": 0, "Tasks": tasks}
    return found


def _peers(view: View, network: Network) -> list[dict[str, str]]:
    """The nodes with tasks on a network."""
    nodes = {
        task.node_id: _host(view, task)
        for task in view.all(Task)
        if task.node_id is not None and _is_on(task, network)
    }
    return [{"Name": name, "IP": address} for name, address in nodes.items()]


def _is_on(task: Task, network: Network) -> bool:
    return holds_addresses(task) and any(each.network_id == network.id for each in task.attachments)


def _host(view: View, task: Task) -> str:
    node = None if task.node_id is None else view.get(Node, task.node_id)
    return "" if node is None else node.description.address
