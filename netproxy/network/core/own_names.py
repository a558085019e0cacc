"""Resolves the names of a task's own service to the task itself, in the kernel data plane.

A virtual IP cannot be bound, and leads to other replicas. Applications that listen on their service
name, and health checks that connect to it, need the task's address. Only a replica that has peers
and no health check keeps getting the virtual IP.

Peers discover each other through the name of a dnsrr service and through aliases that other
services share. These keep their addresses, but a task with a health check comes first.

Replicas without a check may need to find each other before they listen. For them, `tasks.<service>`
and the name of a dnsrr service also list the replicas that are not listening yet.

Each task gets a private zone per network, which is searched first.
"""

from __future__ import annotations

import operator
from collections.abc import Iterable, Iterator, Mapping

from skep.domain.base import NetworkId, ServiceId, TaskId
from skep.domain.messages.attach import AttachRequest
from skep.domain.messages.endpoints import Endpoint, ServiceEndpoints
from skep.netproxy.dns.core.search import TASK_SEPARATOR
from skep.netproxy.dns.core.zones import NetworkZone, Record, key_of
from skep.netproxy.network.core.attachments import zones_of
from skep.netproxy.network.core.names import lookup

Zones = tuple[NetworkZone, ...]


class OwnZones:
    """Builds the private zones of a node's tasks, reusing them while their inputs are unchanged."""

    def __init__(self) -> None:
        self._cache: dict[TaskId, tuple[tuple[object, ...], Zones]] = {}

    def build(
        self,
        requests: Iterable[AttachRequest],
        services: Mapping[ServiceId, ServiceEndpoints],
        zones: Mapping[NetworkId, NetworkZone],
    ) -> dict[TaskId, Zones]:
        """Return the private zones of each task, given the zones of the node's networks."""
        before, self._cache = self._cache, {}
        for request in requests:
            service = services.get(request.service_id)
            if service is None:
                continue
            if not (service.vips or request.has_health_check or _list_starting(request, service)):
                continue
            inputs = (request, service, *map(zones.get, zones_of(request)))
            cached = before.get(request.task_id)
            if cached is None or not all(map(operator.is_, cached[0], inputs)):
                cached = inputs, tuple(_build_zones(request, service, zones))
            self._cache[request.task_id] = cached
        return {task_id: own for task_id, (_, own) in self._cache.items()}

    def get(self, task_id: TaskId) -> Zones:
        """Return a task's private zones, as of the last `build`."""
        return self._cache[task_id][1] if task_id in self._cache else ()


def _build_zones(
    request: AttachRequest, service: ServiceEndpoints, zones: Mapping[NetworkId, NetworkZone]
) -> Iterator[NetworkZone]:
    # The task that this one replaces has the same name, and is not a peer.
    name = request.hostname.removesuffix(f".{request.task_id}")
    starting = _list_starting(request, service)
    peers = (task for task in (*service.endpoints, *starting) if task.name != name)
    resolves_to_self = request.has_health_check or not any(peers)
    if not (resolves_to_self or starting):
        return
    addresses = {item.network_id: item.address for item in request.attachments}
    vips, order = {vip.address for vip in service.vips}, zones_of(request)
    for network in service.networks:
        if network.network_id not in addresses or network.network_id not in zones:
            continue
        keys = tuple(map(key_of, (service.name, *network.aliases)))
        own, records = (addresses[network.network_id],), {}
        for key in keys if resolves_to_self and (vips or request.has_health_check) else ():
            match = lookup(zones, order, key)
            if match is None:
                continue
            others = (address for address in match[1].addresses if address not in vips)
            ordered = tuple(dict.fromkeys((*own, *others)))
            # Only the full name of another service has a reverse record, and it takes precedence.
            if ordered == own or (request.has_health_check and not match[1].reverse):
                records[key] = Record(name=key, addresses=ordered, reverse=False, is_ordered=True)
        if starting and service.endpoints:
            listing = (*(f"tasks.{key}" for key in keys), *(() if vips else keys))
            records |= _add_tasks(zones[network.network_id], listing, starting)
        yield NetworkZone(
            network_id=f"{request.task_id}{TASK_SEPARATOR}{network.network_id}",
            name=zones[network.network_id].name,
            records=records,
        )


def _list_starting(request: AttachRequest, service: ServiceEndpoints) -> list[Endpoint]:
    """Return the replicas of a task without a check that are not listening yet."""
    tasks = () if request.has_health_check else service.inactive_endpoints
    return [task for task in tasks if task.is_starting]


def _add_tasks(
    zone: NetworkZone, keys: Iterable[str], tasks: Iterable[Endpoint]
) -> dict[str, Record]:
    """Return some of a zone's records, extended by the addresses of more tasks."""
    attachments = (item for task in tasks for item in task.attachments)
    added = [item.address for item in attachments if item.network_id == zone.network_id]
    return {
        key: Record(
            name=key, addresses=tuple(dict.fromkeys((*record.addresses, *added))), reverse=False
        )
        for key in keys
        if (record := zone.records.get(key)) is not None
    }
