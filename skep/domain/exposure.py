"""Determines which published ports, routes and aliases a service serves during a handover."""

from __future__ import annotations

from collections.abc import Iterable

from skep.domain.base import replace
from skep.domain.claims import list_requests
from skep.domain.rows.handovers import Exposure, ServiceHandover, Successor
from skep.domain.rows.objects import Service
from skep.domain.spec.routing import routing_of
from skep.domain.spec.service import Port, ServiceSpec


def get_declared(spec: ServiceSpec) -> Exposure:
    """Return what a spec declares. Dynamic ports are omitted, because no other spec names them."""
    return Exposure(
        ports=tuple(port for port in spec.ports if port.published is not None),
        requests=list_requests(routing_of(spec).labels),
        aliases=tuple((use.network, alias) for use in spec.task.networks for alias in use.aliases),
    )


def find_withheld(service: Service, predecessors: Iterable[Service]) -> Exposure:
    """Return what a service must not serve, although its spec may declare it.

    `predecessors` must include all services of its stack that have a handover.
    """
    parts = [
        successor.gains
        for old in predecessors
        if old.handover and not (old.handover.is_switched or old.is_removing)
        if old.stack_id == service.stack_id
        for successor in old.handover.successors
        if successor.name == service.name
    ]
    if (own := service.handover) is not None:
        parts += (own.withheld, _find_handed_over(own)) if own.is_switched else (own.withheld,)
    return combine(parts)


def _find_handed_over(handover: ServiceHandover) -> Exposure:
    """Return what a service stops serving at the switch, even if its spec still declares it.

    A service that remains keeps the routes that no successor gains until its next spec applies.
    They may protect a path of its broader routes.
    """
    if handover.is_pruned:
        return handover.released
    gained = {key for new in handover.successors for key in new.gains.requests}
    requests = tuple(key for key in handover.released.requests if key in gained)
    return replace(handover.released, requests=requests)


def find_served(service: Service, predecessors: Iterable[Service]) -> Exposure:
    """Return what a service serves now. For `predecessors`, see `find_withheld`."""
    own = subtract(get_declared(service.spec), find_withheld(service, predecessors))
    if service.handover is None:
        return own
    return combine((own, subtract(service.handover.retained, own)))


def list_takers(handover: ServiceHandover) -> list[Successor]:
    """Return the successors, except those that only have other routes for the same host."""
    return [
        new
        for new in handover.successors
        if new.is_heir or new.is_stop_first or subtract(new.gains, handover.released) != new.gains
    ]


def combine(parts: Iterable[Exposure]) -> Exposure:
    """Return the union of `parts`."""
    parts = tuple(parts)
    return Exposure(
        ports=tuple(dict.fromkeys(port for part in parts for port in part.ports)),
        requests=tuple(dict.fromkeys(key for part in parts for key in part.requests)),
        aliases=tuple(dict.fromkeys(alias for part in parts for alias in part.aliases)),
    )


def subtract(whole: Exposure, part: Exposure) -> Exposure:
    """Return `whole` without `part`. Ports are compared by the address that clients connect to."""
    addresses = set(map(address_of, part.ports))
    requests, aliases = set(part.requests), set(part.aliases)
    return Exposure(
        ports=tuple(port for port in whole.ports if address_of(port) not in addresses),
        requests=tuple(key for key in whole.requests if key not in requests),
        aliases=tuple(alias for alias in whole.aliases if alias not in aliases),
    )


def address_of(port: Port) -> tuple[int | None, str, str]:
    """Return a port's published number, protocol and host address."""
    return port.published, port.protocol.value, port.host_ip
