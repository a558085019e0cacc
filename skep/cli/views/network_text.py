"""Text for `network inspect --pretty`, and for the addresses of services."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from skep.domain.address import RELAY_VIPS, relay_vip
from skep.domain.base import NodeId, Pairs, ServiceId
from skep.domain.messages.control import NetworkView, ServiceView
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Task, Vip
from skep.domain.spec.service import EndpointMode
from skep.listing.services import ports_text

Line = tuple[int, str, str | None]
"""A line's indentation, name and value. The value is "" for a heading, or None to omit the line."""

KERNEL = "kernel"
RELAY = "relay"
# Maximum number of per-node virtual IPs to list.
NODES_SHOWN = 3
NUMBER_LIMIT = 31


@dataclass(frozen=True)
class ClusterObjects:
    """The cluster objects needed for formatting. `block` is the cluster's loopback address
    block.
    """

    nodes: Sequence[Node] = ()
    services: Sequence[ServiceView] = ()
    tasks: Sequence[Task] = ()
    networks: Sequence[NetworkView] = ()
    block: int = 0

    def network_name(self, network_id: str) -> str:
        """Return a network's name, or its ID if the network is unknown."""
        names = {view.network.id: view.network.name for view in self.networks}
        return names.get(network_id, network_id)  # type: ignore[call-overload, no-any-return]

    def tasks_of(self, service_id: ServiceId) -> list[Task]:
        """Return the tasks of a service."""
        return [task for task in self.tasks if task.service_id == service_id]

    def node(self, node_id: NodeId | None) -> Node | None:
        """Return the node with the given ID, if any."""
        return next((node for node in self.nodes if node.id == node_id), None)


def label_lines(name: str, pairs: Pairs) -> Iterator[Line]:
    """Yield key-value pairs under a heading, or nothing if there are none."""
    if pairs:
        yield 0, name, ""
        yield from ((1, key, value or '""') for key, value in pairs)


def vip_text(vip: Vip, objects: ClusterObjects) -> str:
    """Format a virtual IP as tasks see it. In the relay data plane, each node has its own."""
    workers = [node for node in objects.nodes if node.runs_tasks]
    forms = []
    if not workers or any(node.description.plane == KERNEL for node in workers):
        forms.append(vip.address)
    if 0 < vip.index < RELAY_VIPS:
        numbers = {
            node.name: number
            for node in workers
            if node.description.plane == RELAY and (number := _number(node, objects.block))
        }
        forms += [
            f"{relay_vip(objects.block, number, vip.index)} on {name}"
            for name, number in list(numbers.items())[:NODES_SHOWN]
        ]
        if len(numbers) > NODES_SHOWN:
            forms.append(f"and {len(numbers) - NODES_SHOWN} more")
    return ", ".join(forms) or vip.address


def _number(node: Node, block: int) -> int:
    """Return a node's number in the loopback address block, or 0 if it is outside the block."""
    prefix, _, last = node.description.address.rpartition(".")
    number = int(last) if prefix == f"127.{block}.0" and last.isdigit() else 0
    return number if number <= NUMBER_LIMIT else 0


def service_lines(view: ServiceView, objects: ClusterObjects) -> Iterator[Line]:
    """Yield a service's networks, with its aliases and virtual IPs on each."""
    service = view.service
    yield 0, "Endpoint Mode", service.spec.endpoint_mode.value
    if not service.spec.task.networks:
        return
    yield 0, "Networks", ""
    vips = {objects.network_name(vip.network_id): vip for vip in service.vips}
    for use in service.spec.task.networks:
        vip = vips.get(use.network)
        addresses = [vip_text(vip, objects)] if vip else []
        names = [f"as {', '.join(use.aliases)}"] if use.aliases else []
        yield 1, use.network, "; ".join((*addresses, *names)) or "no address yet"


def network_lines(view: NetworkView, objects: ClusterObjects) -> Iterator[Line]:
    """Yield the lines that describe a network, its services and its tasks."""
    network = view.network
    spec = network.spec
    yield 0, "ID", network.id
    yield 0, "Name", network.name
    yield 0, "Driver", spec.driver
    yield 0, "Subnet", ", ".join(network.subnets) or "none yet"
    yield 0, "Gateway", network.gateway or None
    yield 0, "VXLAN ID", None if network.vni is None else str(network.vni)
    yield 0, "Message", network.message or None
    marks = {
        "for published ports": network.is_ingress,
        "internal": spec.is_internal,
        "attachable": spec.is_attachable,
        "encrypted": spec.is_encrypted,
        "being removed": network.is_removing,
    }
    yield 0, "Is", ", ".join(mark for mark, is_so in marks.items() if is_so) or None
    yield from label_lines("Labels", spec.labels)
    yield from label_lines("Options", spec.options)
    yield from _users(view, objects)


def _users(view: NetworkView, objects: ClusterObjects) -> Iterator[Line]:
    network_id = view.network.id
    services = [entry.service for entry in objects.services if entry.service.name in view.services]
    yield 0, "Services", "" if services else "none"
    for service in services:
        vips = [vip_text(vip, objects) for vip in service.vips if vip.network_id == network_id]
        if view.network.is_ingress:
            vips = [ports_text(service.effective_ports)]
        elif service.spec.endpoint_mode is EndpointMode.DNSRR:
            vips = ["task addresses (dnsrr)"]
        uses = [use for use in service.spec.task.networks if use.network == view.network.name]
        names = [f"as {', '.join(use.aliases)}" for use in uses if use.aliases]
        yield 1, service.name, "; ".join((*vips, *names)) or "no address yet"
    held = [
        (task, at.address)
        for task in objects.tasks
        if not task.is_terminal
        for at in task.attachments
        if at.network_id == network_id
    ]
    yield 0, "Tasks", "" if held else "none"
    for task, address in held:
        node = objects.node(task.node_id)
        where = f" on {node.name}" if node else ""
        if node and node.description.plane == RELAY and task.address:
            # In the relay data plane, names resolve to the task's own address.
            address = task.address
        yield 1, task.name, f"{address}{where}"
