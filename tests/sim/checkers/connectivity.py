"""Checks each machine's applied network state after faults are healed.

The expected state is computed from the store, independently of the production code.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterator, Mapping
from ipaddress import IPv4Network
from typing import TypeVar

from skep.domain.base import NetworkId, NodeId, TaskId
from skep.domain.members import find_leader
from skep.domain.messages.endpoints import is_placed, is_serving
from skep.domain.options.templates import task_hostname
from skep.domain.rows.nodes import Node, NodeState
from skep.domain.rows.objects import Network, Service, Task
from skep.domain.rows.stacks import Stack
from skep.domain.rows.states import DesiredState, TaskState
from skep.domain.sleep import wakes_on_connection
from skep.domain.spec.service import EndpointMode, PortMode
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.services.revisions import spec_of, stack_name
from skep.netproxy.core.holding import HOLDER_HOST
from skep.netproxy.dns.core.zones import NetworkChange, ZoneStore
from skep.netproxy.network.core.names import network_of
from tests.sim.cluster.plane import Kernel

K = TypeVar("K", bound=Hashable)

Records = dict[str, frozenset[str]]
"""Addresses by name."""
Backends = dict[tuple[int | str, int | str], frozenset[str]]
"""Task addresses, by (VXLAN ID, virtual IP) or by (protocol, port)."""


def _node_networks(view: View, node_id: NodeId) -> set[NetworkId]:
    """Return the networks of a node's tasks, including exited tasks that still have a row."""
    return {
        attachment.network_id
        for task in view.tasks_of_node(node_id)
        for attachment in task.attachments
    }


def expected_names(view: View, node_id: NodeId) -> dict[NetworkId, Records]:
    """Return the expected DNS records for each of a node's networks."""
    network_ids = _node_networks(view, node_id)
    return {
        network.id: _names_on(view, network)
        for network in view.all(Network)
        if network.vni is not None and not network.is_ingress and network.id in network_ids
    }


def _names_on(view: View, network: Network) -> Records:
    records: dict[str, set[str]] = {}
    aliases: dict[str, set[str]] = {}
    fallbacks: dict[str, set[str]] = {}
    hosts: dict[str, list[Task]] = {}
    for service in view.all(Service):
        uses = [use for use in service.spec.task.networks if use.network == network.name]
        if not (uses or service.is_removing):
            continue
        live = [
            task
            for task in view.tasks_of_service(service.id)
            if is_placed(task) and task.origin is None and _address(task, network.id)
        ]
        for task in live:
            for name in _own_names(view, task):
                hosts.setdefault(name.lower(), []).append(task)
        if service.is_removing:
            continue
        task_addresses = {_address(task, network.id) for task in _serving(view, service)} - {""}
        # Further virtual IPs only serve the clients that resolved them earlier.
        vips = set([vip.address for vip in service.vips if vip.network_id == network.id][:1])
        service_addresses = (
            task_addresses if service.spec.endpoint_mode is EndpointMode.DNSRR else vips
        )
        records[service.name] = service_addresses
        records[f"tasks.{service.name}"] = task_addresses
        for alias in uses[0].aliases:
            aliases.setdefault(alias, set()).update(service_addresses)
            aliases.setdefault(f"tasks.{alias}", set()).update(task_addresses)
        members = [task for task in live if _is_member(view, task)]
        leader = find_leader(task for task in live if not _is_lost(view, task))
        for name in (service.name, *uses[0].aliases):
            for prefix, tasks in (("members", members), ("leader", [leader] if leader else [])):
                addresses = (_address(task, network.id) for task in tasks)
                fallbacks.setdefault(f"{prefix}.{name}", set()).update(addresses)
    own = {
        name: {_address(task, network.id) for task in owners}
        for name, tasks in hosts.items()
        if (owners := _owners(view, tasks))
    }
    return {name: frozenset(at) for name, at in (fallbacks | own | aliases | records).items()}


def _own_names(view: View, task: Task) -> tuple[str, ...]:
    spec = spec_of(view, task.service_id, task.revision)
    service = view.get(Service, task.service_id)
    assert service is not None
    assert task.node_id is not None
    node = view.get(Node, task.node_id)
    hostname = task_hostname(spec, task, node, stack_name(view, service)) if spec else ""
    return task.name, task.full_name, hostname or task.id[:12], *_compose_names(view, task)


def _owners(view: View, tasks: list[Task]) -> list[Task]:
    """Return the tasks that a name resolves to, out of the live tasks that have it."""
    services = {task.id: view.get(Service, task.service_id) for task in tasks}
    lasting = {i for i, s in services.items() if s and not (s.is_removing or s.spec.mode.is_job)}
    tasks = [task for task in tasks if task.id in lasting] or tasks
    serving = [task for task in tasks if is_serving(task)]
    if serving or len({task.name for task in tasks}) > 1:
        return serving

    def claim(task: Task) -> tuple[object, ...]:
        is_healthy = task.status.state is TaskState.RUNNING and task.status.is_healthy
        may_run = _has_started(task) or task.desired_state is DesiredState.RUNNING
        presence = may_run, not _is_lost(view, task)
        return presence, _has_started(task), is_healthy, task.is_wanted, task.created_at_ns

    return [max(tasks, key=claim)]


def _is_member(view: View, task: Task) -> bool:
    is_started = _has_started(task) or task.desired_state is DesiredState.RUNNING
    return is_started and not _is_lost(view, task)


def _has_started(task: Task) -> bool:
    return task.status.state in (TaskState.STARTING, TaskState.RUNNING)


def _is_lost(view: View, task: Task) -> bool:
    node = view.get(Node, task.node_id) if task.node_id else None
    return task.lost_at_ns is not None or (node is not None and node.state is NodeState.DOWN)


def _compose_names(view: View, task: Task) -> tuple[str, ...]:
    """Return the names that Compose gives to the container of a stack's replica."""
    service = view.get(Service, task.service_id)
    stack = view.get(Stack, service.stack_id) if service and service.stack_id else None
    if stack is None or not task.name.endswith(f".{task.slot}"):
        return ()
    key = task.service_name.removeprefix(f"{stack.name}_")
    return f"{stack.name}-{key}-{task.slot}", f"{stack.name}_{key}_{task.slot}"


def is_held(service: Service) -> bool:
    """Return whether nodes must hold the connections to a service, until it has woken up."""
    return service.is_sleeping and wakes_on_connection(service.spec)


def expected_backends(view: View, node_id: NodeId) -> Backends:
    """Return the expected backends of each virtual IP and published port on a node."""
    backends: Backends = {}
    network_ids = _node_networks(view, node_id)
    vnis = {network.id: network.vni for network in view.all(Network) if network.id in network_ids}
    ingress = next((network.id for network in view.all(Network) if network.is_ingress), None)
    for service in view.all(Service):
        if service.is_removing:
            continue
        if is_held(service):
            # Its virtual IPs are not translated, which leads them to the holder too.
            ports = (port for port in service.ports or () if port.published is not None)
            backends |= {
                (p.protocol.value, p.published or 0): frozenset({HOLDER_HOST}) for p in ports
            }
            continue
        serving = list(_serving(view, service))
        for vip in service.vips:
            # A virtual IP has no backends until its network is ready.
            if (vni := vnis.get(vip.network_id)) is not None:
                addresses = {_address(task, vip.network_id) for task in serving}
                backends[vni, vip.address] = frozenset(addresses - {""})
        for port in service.ports or ():
            is_host = port.mode is PortMode.HOST
            tasks = [task for task in serving if not is_host or task.node_id == node_id]
            if ingress is not None and port.published is not None and (tasks or not is_host):
                addresses = {_address(task, ingress) for task in tasks}
                backends[port.protocol.value, port.published] = frozenset(addresses - {""})
    return backends


def list_connectivity_problems(
    view: View, node: Node, kernel: Kernel, running: set[TaskId]
) -> list[str]:
    """Describe what is wrong with the network state of a machine that runs these tasks."""
    alive = {task.id for task in view.all(Task) if is_placed(task) and task.node_id == node.id}
    attached = kernel.attached.keys()
    problems = [
        f"{node.name}: {what} {sorted(tasks)}"
        for what, tasks in (
            ("unexpectedly attached tasks", attached - alive),
            ("running tasks not attached", running - attached),
            ("DNS listeners without a task", kernel.listens.keys() - attached),
            ("tasks without DNS", running - kernel.listens.keys()),
        )
        if tasks
    ]
    names = {
        network_id: {n: frozenset(r.addresses) for n, r in zone.records.items()}
        for network_id, zone in kernel.zones.items()
        if not network_of(network_id)[1] and "@" not in network_id
    }
    problems += _own_zones(node, kernel)
    problems += _differences(f"{node.name}: names", names, expected_names(view, node.id))
    plan = kernel.plan
    backends: Backends = {key: frozenset(addresses) for key, addresses in plan.vips.items()}
    backends |= {(p.protocol, p.published): frozenset(p.backends) for p in plan.ports}
    problems += _differences(f"{node.name}: backends", backends, expected_backends(view, node.id))
    if not problems:
        problems += _unreachable(view, node, kernel, running)
        problems += _peers(view, node, kernel)
        problems += _networks(view, node, kernel)
        problems += _subnets(view, node, kernel)
    return problems


def _own_zones(node: Node, kernel: Kernel) -> Iterator[str]:
    """Yield a problem for each name in a task's private zones that does not lead to it first."""
    for zone_id, zone in kernel.zones.items():
        task_id, is_private, network_id = zone_id.partition("@")
        if not is_private:
            continue
        request = kernel.attached.get(TaskId(task_id))
        attachments = request.attachments if request else ()
        own = tuple(item.address for item in attachments if item.network_id == network_id)
        if not own or any(record.addresses[:1] != own for record in zone.records.values()):
            yield f"{node.name}: own names of {task_id} are {zone.records}, expected {own}"


def _unreachable(view: View, node: Node, kernel: Kernel, running: set[TaskId]) -> Iterator[str]:
    """Yield a problem for each service that a running task cannot resolve to a healthy task."""
    names = ZoneStore()
    for zone in kernel.zones.values():
        change = NetworkChange(
            network_id=zone.network_id, name=zone.name, changed=tuple(zone.records.values())
        )
        names.change_networks(1, (change,), (), is_complete=False)
    vnis = {network.id: network.vni for network in view.all(Network)}
    rows = {network.name: network.id for network in view.all(Network)}
    for task_id in sorted(running):
        scope = names.put_scope(kernel.listens[task_id].scope)
        task_networks = {
            attachment.network_id for attachment in kernel.attached[task_id].attachments
        }
        for service in view.all(Service):
            shared = task_networks & {rows.get(use.network) for use in service.spec.task.networks}
            serving = {_address(t, i) for t in _serving(view, service) for i in shared if i} - {""}
            if not serving:
                continue
            if kernel.attached[task_id].service_id == service.id:
                serving.update(item.address for item in kernel.attached[task_id].attachments)
            _, entry = names.find(scope, service.name)
            reached: set[str] = set()
            for address in entry.record.addresses if entry is not None else ():
                for vni in (vnis[network_id] for network_id in shared if network_id):
                    reached.update(kernel.plan.vips.get((vni or 0, address), (address,)))
            if reached.isdisjoint(serving):
                yield f"{node.name}: {service.name} resolves for {task_id} to {sorted(reached)}"


def _peers(view: View, node: Node, kernel: Kernel) -> Iterator[str]:
    """Yield a problem for each network with peers that differ from the tasks on other nodes."""
    for network_id, peers in kernel.plan.peers.items():
        ingress = next((row.id for row in view.all(Network) if row.is_ingress), None)
        expected = {
            _address(task, NetworkId(network_id))
            for task in view.all(Task)
            if is_placed(task) and task.node_id != node.id
        }
        if network_id == ingress:
            expected |= {row.ingress_address for row in view.all(Node) if row.id != node.id}
        actual = {peer.address for peer in peers}
        if actual != expected - {""}:
            yield (
                f"{node.name}: peers on {network_id} are {sorted(actual)}, expected "
                f"{sorted(expected)}"
            )


def _networks(view: View, node: Node, kernel: Kernel) -> Iterator[str]:
    """Yield a problem unless the node has exactly its tasks' networks, apart from ingress."""
    expected = {row.network_id for task in kernel.attached.values() for row in task.attachments}
    actual = {row.network_id for row in kernel.plan.networks}
    ingress = {row.id for row in view.all(Network) if row.is_ingress}
    if actual - ingress != expected - ingress:
        yield f"{node.name}: networks are {sorted(actual)}, expected {sorted(expected)}"


def _subnets(view: View, node: Node, kernel: Kernel) -> Iterator[str]:
    """Yield a problem for each task that is missing a route to a subnet of its networks."""
    for task_id, links in kernel.links.items():
        for link in links:
            network = view.get(Network, link.network_id)
            local_subnet = str(IPv4Network((link.address, link.prefix_length), strict=False))
            routed = {local_subnet, *link.subnets}
            if network is not None and routed != set(network.subnets):
                yield (
                    f"{node.name}: {task_id} has routes to {sorted(routed)}, expected "
                    f"{network.subnets}"
                )


def _differences(
    what: str, actual: Mapping[K, object], expected: Mapping[K, object]
) -> Iterator[str]:
    for key in sorted(actual.keys() | expected.keys(), key=str):
        if actual.get(key) != expected.get(key):
            yield f"{what} {key}: {actual.get(key)} instead of {expected.get(key)}"


def _serving(view: View, service: Service) -> Iterator[Task]:
    if not service.is_removing:
        yield from (t for t in view.all(Task) if t.service_id == service.id and is_serving(t))


def _address(task: Task, network_id: NetworkId) -> str:
    return next((e.address for e in task.attachments if e.network_id == network_id), "")
