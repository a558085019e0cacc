"""The tasks attached on a node, with the details needed to configure published ports."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass

from skep.domain.address import find_subnet
from skep.domain.messages.attach import AttachRequest
from skep.netproxy.kernel.ingress.core.return_routes import IngressLink
from skep.netproxy.kernel.links.core.overlays import TaskLink
from skep.netproxy.kernel.vips.core.scopes import TaskScope


@dataclass(frozen=True, slots=True)
class AttachedTask:
    """A task that is attached to its networks."""

    request: AttachRequest
    links: tuple[TaskLink, ...]
    """The task's link to each of its networks."""
    scope: TaskScope
    """The task's network namespace."""
    ingress: TaskLink | None
    """The task's link to the ingress network, if any."""
    has_egress: bool
    """Whether the task may connect to addresses outside the cluster."""

    @property
    def is_controlled(self) -> bool:
        """Whether the task controls its namespace; see `kernel.adapters.controlled`."""
        return self.request.is_network_admin


def egress_addresses(tasks: Iterable[AttachedTask]) -> Iterator[str]:
    """Return the ingress addresses, as /32 subnets, of the tasks with external access.

    When a published UDP server sends requests from its published port, they leave through the
    ingress network. Tasks on internal networks may use that network only for replies. So may tasks
    that control their namespace, because it would lead around their routes.
    """
    return (
        f"{task.ingress.address}/32"
        for task in tasks
        if task.ingress is not None and task.has_egress and not task.is_controlled
    )


def ingress_links(
    tasks: Iterable[AttachedTask], node_address: str, subnets: Sequence[str]
) -> dict[str, IngressLink]:
    """Return the tasks' ingress links, keyed by namespace path.

    The result is empty until the node has an address in the ingress network's `subnets`. It omits
    tasks that still have an address in a former subnet.
    """
    if not (node_address and find_subnet(node_address, subnets)):
        return {}
    return {
        task.scope.path: IngressLink(
            task.ingress.interface, task.ingress.address, node_address, task.is_controlled
        )
        for task in tasks
        if task.ingress is not None and find_subnet(task.ingress.address, subnets)
    }
