"""Finds the failed data paths that affect a service."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from skep.domain.base import NetworkId
from skep.domain.rows.datapaths import PathFault, PathTransport
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Network, Service, Task
from skep.domain.spec.service import PortMode
from skep.explain.datapaths import describe_fault
from skep.explain.host_networks import has_ingress_conflict
from skep.manager.database.store.core.tables import View

# `skep node ls` lists all of them.
PROBLEMS_LIMIT = 3


def list_path_problems(view: View, service: Service, faulty: Sequence[Node]) -> tuple[str, ...]:
    """Describe the faults of the `faulty` nodes that separate a service from possible clients."""
    tasks = list(_list_live(view.tasks_of_service(service.id))) if faulty else []
    problems = []
    for node in faulty if tasks else ():
        for fault in node.current_path_faults:
            if _is_affected(view, service, tasks, node, fault):
                has_conflict = has_ingress_conflict(node)
                problems.append(describe_fault(node.name, fault, has_conflict=has_conflict))
        if len(problems) >= PROBLEMS_LIMIT:
            break
    return tuple(problems[:PROBLEMS_LIMIT])


def _is_affected(
    view: View, service: Service, tasks: Sequence[Task], node: Node, fault: PathFault
) -> bool:
    """Return whether a task is at one end of a failed path, and its network at the other."""
    is_complete = fault.peer_count <= len(fault.peers)
    peers = [peer for name in fault.peers if (peer := view.named(Node, name)) is not None]
    peer_ids = {peer.id for peer in peers}
    here = _list_networks(task for task in tasks if task.node_id == node.id)
    there = _list_networks(
        task
        for task in tasks
        if task.node_id in peer_ids or (not is_complete and task.node_id != node.id)
    )
    ports = service.spec.ports
    is_host_only = bool(ports) and all(port.mode is PortMode.HOST for port in ports)
    for network_id in here | there:
        network = view.get(Network, network_id)
        if network is None or not _is_carried(network, fault.transport):
            continue
        if network.is_ingress:
            if not is_host_only:
                return True
        elif (network_id in there and _is_attached(view, node, network_id)) or (
            network_id in here
            and (not is_complete or any(_is_attached(view, peer, network_id) for peer in peers))
        ):
            return True
    return False


def _is_carried(network: Network, transport: PathTransport) -> bool:
    is_tunnel = transport is PathTransport.WIREGUARD
    return transport is PathTransport.MESH or network.spec.is_encrypted == is_tunnel


def _is_attached(view: View, node: Node, network_id: NetworkId) -> bool:
    return network_id in _list_networks(_list_live(view.tasks_of_node(node.id)))


def _list_live(tasks: Iterable[Task]) -> Iterable[Task]:
    return (t for t in tasks if t.node_id and not t.is_terminal and t.lost_at_ns is None)


def _list_networks(tasks: Iterable[Task]) -> set[NetworkId]:
    return {attachment.network_id for task in tasks for attachment in task.attachments}
