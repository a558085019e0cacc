"""Follows the ingress network to a new subnet, so that running tasks need not restart.

A worker attaches a task once, and may know its new address earlier or later than netproxy does. The
endpoint stream carries the subnet and the addresses together, so it decides.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from skep.domain.address import find_subnet
from skep.domain.base import replace
from skep.domain.messages.attach import AttachRequest
from skep.domain.messages.endpoints import NetworkEntry
from skep.domain.rows.objects import Attachment
from skep.netproxy.core.snapshot import ClusterSnapshot
from skep.netproxy.network.core.attachments import Attached


def iter_renumbered(
    tasks: Iterable[Attached], snapshot: ClusterSnapshot
) -> Iterator[AttachRequest]:
    """Yield a new request for each task that was attached before its network moved."""
    for task in tasks:
        for recorded in task.networks:
            network = snapshot.networks.get(recorded.network_id, recorded)
            # Comparing subnets would miss a network that has moved away and back.
            if network.vni != recorded.vni and (new := _look_up(task.request, network, snapshot)):
                yield _with_attachment(task.request, new)


def with_current_address(
    request: AttachRequest, previous: Attached | None, snapshot: ClusterSnapshot
) -> AttachRequest:
    """Return a worker's request with an ingress address in the subnet that this node knows."""
    for item in request.attachments:
        network = snapshot.networks.get(item.network_id)
        if network and network.is_ingress and not find_subnet(item.address, network.subnets):
            attached = () if previous is None else previous.request.attachments
            fallback = next((old for old in attached if old.network_id == item.network_id), item)
            return _with_attachment(request, _look_up(request, network, snapshot) or fallback)
    return request


def _look_up(
    request: AttachRequest, network: NetworkEntry, snapshot: ClusterSnapshot
) -> Attachment | None:
    """Return a task's address on a network, unless it has not been moved or has terminated."""
    service = snapshot.services.get(request.service_id)
    for task in () if service is None else (*service.endpoints, *service.inactive_endpoints):
        for item in task.attachments if task.task_id == request.task_id else ():
            if item.network_id == network.network_id and find_subnet(item.address, network.subnets):
                return item
    return None


def _with_attachment(request: AttachRequest, new: Attachment) -> AttachRequest:
    attachments = (new if old.network_id == new.network_id else old for old in request.attachments)
    return replace(request, attachments=tuple(attachments))
