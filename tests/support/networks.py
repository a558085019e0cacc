"""Network invariants that must hold in every state of the store."""

from __future__ import annotations

import functools
import ipaddress
from collections.abc import Iterator

from skep.domain.base import NetworkId
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Network, Service, Task
from skep.domain.rows.states import DesiredState, TaskState, order
from skep.domain.spec.routing import routing_of
from skep.domain.spec.service import TaskSpec
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.services.revisions import spec_of

# Cached because the same subnets appear in thousands of states.
_network = functools.lru_cache(1 << 12)(ipaddress.IPv4Network)


def violations(view: View) -> list[str]:
    """Return a description of each violated invariant."""
    return [*_check_subnets(view), *_check_addresses(view), *_check_attachments(view)]


def is_network_row(row: object) -> bool:
    """Return whether a row is relevant to `violations`."""
    if isinstance(row, Task):
        return bool(row.attachments)
    if isinstance(row, Service):
        return bool(row.vips or row.spec.task.networks)
    return isinstance(row, Network | Node)


def _check_subnets(view: View) -> Iterator[str]:
    networks = [row for row in view.all(Network) if row.vni is not None]
    vnis = [row.vni for row in networks]
    if len(set(vnis)) < len(vnis):
        yield f"duplicate VXLAN ID: {sorted(map(str, vnis))}"
    if sum(row.is_ingress for row in view.all(Network)) > 1:
        yield "more than one ingress network"
    seen: list[tuple[str, str]] = []
    for row in networks:
        if not _is_in(row.gateway, row.subnet):
            yield f"gateway {row.gateway} of {row.name} is outside {row.subnet}"
        for subnet in row.subnets:
            # An explicit subnet may overlap one that was allocated earlier.
            clashes = () if subnet == row.spec.subnet else seen
            for other_name, other_subnet in clashes:
                if _network(subnet).overlaps(_network(other_subnet)):
                    yield f"{row.name} ({subnet}) overlaps with {other_name} ({other_subnet})"
            seen.append((row.name, subnet))


def _check_addresses(view: View) -> Iterator[str]:
    nets = {row.id: (row.name, row.subnets) for row in view.all(Network) if row.vni is not None}
    renumbering = {row.id for row in view.all(Network) if row.is_renumbering}
    owners: dict[tuple[NetworkId, str], str] = {}
    for network_id, address, owner in _allocated_addresses(view):
        if network_id not in nets:
            yield f"{owner} has {address} on a network that does not exist"
            continue
        name, subnets = nets[network_id]
        is_valid = any(_is_in(address, s) and not _is_edge(address, s) for s in subnets)
        if not is_valid and network_id not in renumbering:
            yield (
                f"{owner} has {address} on {name}, which is not a host address in "
                f"{', '.join(subnets)}"
            )
        first_owner = owners.setdefault((network_id, address), owner)
        if first_owner != owner:
            yield f"{address} on {name} is allocated to both {first_owner} and {owner}"
    indexes = [vip.index for service in view.all(Service) for vip in service.vips]
    if len(set(indexes)) < len(indexes):
        yield f"duplicate virtual IP index: {sorted(indexes)}"


@functools.lru_cache(1 << 16)
def _is_in(address: str, subnet: str) -> bool:
    return ipaddress.IPv4Address(address) in _network(subnet)


@functools.lru_cache(1 << 16)
def _is_edge(address: str, subnet: str) -> bool:
    """Return whether an address is the first or last in a subnet, which hosts cannot use."""
    net = _network(subnet)
    return ipaddress.IPv4Address(address) in (net[0], net[-1])


def _allocated_addresses(view: View) -> Iterator[tuple[NetworkId, str, str]]:
    for network in view.all(Network):
        if network.vni is not None:
            yield network.id, network.gateway, f"gateway of {network.name}"
    for service in view.all(Service):
        for vip in service.vips:
            yield vip.network_id, vip.address, f"service {service.name}"
    for task in view.all(Task):
        if not task.is_terminal:
            for attachment in task.attachments:
                yield attachment.network_id, attachment.address, f"task {task.id}"
    ingress = next((row for row in view.all(Network) if row.is_ingress), None)
    for node in view.all(Node):
        if node.ingress_address:
            assert ingress is not None
            yield ingress.id, node.ingress_address, f"node {node.name}"


def _check_attachments(view: View) -> Iterator[str]:
    """Check that each schedulable task is attached to exactly the networks of its revision."""
    for task in view.all(Task):
        is_placeable = order(TaskState.PENDING) <= order(task.status.state)
        spec = spec_of(view, task.service_id, task.revision)
        # After a revert, a task that the managers did not create gets a row only to be stopped.
        is_foreign = task.desired_state is DesiredState.REMOVE and not task.address
        if not is_placeable or task.is_terminal or spec is None or is_foreign:
            continue
        names = {use.network for use in spec.task.networks}
        if spec.ports or routing_of(spec).ports:
            # Also in host mode, where it connects the node's namespace to those of its tasks.
            names.add("ingress")
        rows = (view.get(Network, attachment.network_id) for attachment in task.attachments)
        attached = {row.name if row is not None else "?" for row in rows}
        earlier = (row.spec for row in view.revisions_of(task.service_id))
        if "ingress" in attached - names and any(s.ports or routing_of(s).ports for s in earlier):
            # The task may have served a port or route until another service took it over.
            names.add("ingress")
        if attached != names:
            yield (
                f"task {task.id} is attached to {sorted(attached)}, but its spec requires "
                f"{sorted(names)}"
            )


def task_spec(view: View, task: Task) -> TaskSpec | None:
    """Return a task's spec, or None if its revision no longer exists."""
    spec = spec_of(view, task.service_id, task.revision)
    return None if spec is None else spec.task
