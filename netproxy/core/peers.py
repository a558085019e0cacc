"""Finds a task's peers, whose connections do not delay its stop.

Peers are the other tasks of its service and of the services in its disruption budget group. Their
connections carry replication and heartbeats, and never become idle.
"""

from __future__ import annotations

from collections.abc import Container
from dataclasses import dataclass

from skep.domain.base import TaskId
from skep.domain.messages.attach import AttachRequest
from skep.domain.rows.objects import Vip
from skep.netproxy.core.snapshot import ClusterSnapshot


@dataclass(frozen=True, slots=True)
class Peers:
    """The peers of one task."""

    task_ids: frozenset[TaskId] = frozenset()
    addresses: frozenset[str] = frozenset()
    """Their addresses on the task's networks, in the kernel data plane."""
    exclusive_vips: tuple[Vip, ...] = ()
    """The virtual IPs of the task's service, if they lead to no other task."""


@dataclass(frozen=True, slots=True)
class Callers:
    """The callers of a task for which the state of a connection does not decide if it is busy."""

    peers: Peers = Peers()
    routed_ports: Container[int] = frozenset()
    """The task's ports that ingress routers connect to. A router closes its idle connections after
    a second, so any that is open may carry a request, however quiet it is.
    """
    router_addresses: frozenset[str] = frozenset()
    """The addresses that routers connect from, in the kernel data plane."""


def find_peers(task: AttachRequest, snapshot: ClusterSnapshot) -> Peers:
    """Return the peers of an attached task."""
    own = snapshot.services.get(task.service_id)
    if own is None:
        return Peers()
    services = [own]
    if own.budget_group:
        group = own.stack, own.budget_group
        services = [s for s in snapshot.services.values() if (s.stack, s.budget_group) == group]
    peers = [
        endpoint
        for service in services
        for endpoint in (*service.endpoints, *service.inactive_endpoints)
        if endpoint.task_id != task.task_id
    ]
    # Different networks may have the same subnet.
    networks = {attachment.network_id for attachment in task.attachments}
    return Peers(
        frozenset(peer.task_id for peer in peers),
        frozenset(
            a.address for peer in peers for a in peer.attachments if a.network_id in networks
        ),
        () if any(other.task_id != task.task_id for other in own.endpoints) else own.vips,
    )
