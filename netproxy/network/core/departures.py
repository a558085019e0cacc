"""Finds the addresses of tasks that are gone, and decides what happens to their connections.

A task is in the endpoint stream until it has terminated, even while it is unready, draining or on a
lost node. Its slot's next task inherits its addresses, and may already have connections when this
node learns of the change. A connection is therefore reset only if nothing responds at the address.
Otherwise, it is *verified*: its local end sends an ACK, which the successor's kernel answers with a
reset unless the connection is its own.
"""

from __future__ import annotations

import enum
from collections.abc import Iterable, Iterator, Mapping

from skep.domain.base import ServiceId
from skep.domain.messages.endpoints import Endpoint, ServiceEndpoints
from skep.domain.rows.objects import Attachment
from skep.netproxy.core import deltamap

Services = Mapping[ServiceId, ServiceEndpoints]


class Action(enum.Enum):
    """What to do with the connections to an address that a task has left."""

    VERIFY = "verify"
    RESET = "reset"
    RETRY = "retry"


def find_departed(before: Services, after: Services) -> Iterator[Attachment]:
    """Yield the addresses of the tasks that are in `before`, but not in `after`."""
    for service_id in deltamap.changed(before, after):
        old, new = _list_tasks(before.get(service_id)), _list_tasks(after.get(service_id))
        remaining = {(task.task_id, address) for task in new for address in task.attachments}
        active = {address for task in old if not task.is_dormant for address in task.attachments}
        for task in old:
            for address in task.attachments:
                # A successor that is canceled before it starts has never used its slot's address.
                was_waiting = task.is_dormant and address in active
                if (task.task_id, address) not in remaining and not was_waiting:
                    yield address


def find_successors(
    services: Services, addresses: Iterable[Attachment]
) -> dict[Attachment, Endpoint]:
    """Return the tasks that have these addresses now, and are allowed to run."""
    wanted = set(addresses)
    return {
        address: task
        for service in services.values()
        for task in _list_tasks(service)
        for address in task.attachments
        if address in wanted and not task.is_dormant
    }


def decide(successor: Endpoint | None, *, is_answering: bool, is_node_answering: bool) -> Action:
    """Decide about the connections that existed before an address was probed.

    `is_node_answering` is the result of probing the successor's node at the same time.
    """
    if is_answering:
        return Action.VERIFY
    # Silence proves nothing if the successor is known to serve, or if the path to it has failed.
    if successor is not None and not (successor.name_rank and is_node_answering):
        return Action.RETRY
    return Action.RESET


def _list_tasks(service: ServiceEndpoints | None) -> tuple[Endpoint, ...]:
    return () if service is None else (*service.endpoints, *service.inactive_endpoints)
