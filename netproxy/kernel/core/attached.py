"""The tasks that are attached on a node, and what published ports need to know of them."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass

from skep.domain.messages.attach import AttachRequest
from skep.netproxy.kernel.ingress.core.return_routes import IngressLink
from skep.netproxy.kernel.links.core.overlays import TaskLink
from skep.netproxy.kernel.vips.core.scopes import TaskScope


@dataclass(frozen=True, slots=True)
class AttachedTask:
    """An attached task: its request, its links, its namespace, its end of the ingress network, and
    whether it may reach what is outside of the cluster."""

    request: AttachRequest
    links: tuple[TaskLink, ...]
    scope: TaskScope
    ingress: TaskLink | None
    has_egress: bool


def egress_addresses(tasks: Iterable[AttachedTask]) -> Iterator[str]:
    """The addresses on the ingress network, as subnets, of those that may reach what is outside.

    A published UDP server that asks others from its own port goes out by the ingress network, by
    which those on internal networks may answer and nothing else.
    """
    return (
        f"{task.ingress.address}/32"
        for task in tasks
        if task.ingress is not None and task.has_egress
    )


def ingress_links(tasks: Iterable[AttachedTask], node_address: str) -> dict[str, IngressLink]:
    """Their ends of the ingress network, by namespace; none while the node has no address there."""
    return {
        task.scope.path: IngressLink(task.ingress.interface, task.ingress.address, node_address)
        for task in tasks
        if task.ingress is not None and node_address
    }
