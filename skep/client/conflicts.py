"""Detects conflicts between services over HTTP routes and volumes."""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING

from skep.client.cluster import Cluster
from skep.client.objects import Services
from skep.domain.claims import (
    find_conflicts,
    hosts_of,
    list_requests_for,
    serves_by_wildcard,
    to_claimant,
)
from skep.domain.ingress import is_router
from skep.domain.rows.objects import Service
from skep.domain.spec.routing import NO_ROUTING, routing_of
from skep.domain.spec.rules import format_requests
from skep.domain.spec.service import ServiceSpec
from skep.explain.storage import may_have_notes, placement_notes
from skep.stackfile import ParsedStack

if TYPE_CHECKING:
    from skep.explain.services import Observation


def find_shadowed_routes(services: Iterable[Service]) -> dict[str, dict[str, str]]:
    """Return each service's shadowed routes, along with the services that shadow them."""
    shadowed: dict[str, dict[str, str]] = {}
    for conflict in find_conflicts(map(to_claimant, services)):
        shadowed.setdefault(conflict.loser, {})[format_requests(conflict.requests)] = (
            conflict.winner
        )
    return shadowed


ShadowedRoutes = Mapping[str, Mapping[str, str]]


async def fetch_route_findings(
    services: Services, specs: Iterable[ServiceSpec]
) -> dict[str, list[Observation]]:
    """Fetch the unprotected and shadowed routes of these services by name, for `skep why`."""
    from skep.domain.protection import find_deployed_hazards
    from skep.explain.services import Observation

    names = {spec.name for spec in specs if routing_of(spec) != NO_ROUTING}
    if not names:
        return {}
    rows = [view.service for view in await services.list()]
    shadowed = find_shadowed_routes(rows)
    hazards = find_deployed_hazards(rows) if any(is_router(row.spec) for row in rows) else {}
    return {
        name: [
            *(
                Observation("routing", item.describe(), item.remedy)
                for item in hazards.get(name, ())
            ),
            *(
                Observation(
                    subject=requests,
                    message=f"these requests are routed to {winner}, which takes precedence",
                    advice=f"use a different hostname, or remove this hostname from {winner}",
                )
                for requests, winner in sorted(shadowed.get(name, {}).items())
            ),
        ]
        for name in names
    }


async def route_warnings(cluster: Cluster, specs: Iterable[ServiceSpec]) -> list[str]:
    """Return a warning for each request for these services' hosts that is routed elsewhere.

    The specs belong to one stack, and are either planned or were just deployed.
    """
    names = {spec.name: spec for spec in specs}
    routed = {name: spec for name, spec in names.items() if routing_of(spec).labels}
    if not routed:
        return []
    services = [view.service for view in await cluster.services.list()]
    shadowed = find_shadowed_routes(services)
    lines = [
        f"{requests} is routed to {winner}, which takes precedence over {name}; see 'skep "
        f"why service/{name}'"
        for name in sorted(routed.keys() & shadowed.keys())
        for requests, winner in sorted(shadowed[name].items())
    ]
    own = {to_claimant(service).stack for service in services if service.name in names} - {""}
    shared = [
        (other, *item)
        for other in services
        if not (other.name in names or other.is_removing or to_claimant(other).stack in own)
        for item in _find_shared_hosts(routed, other, shadowed)
    ]
    stacks = {row.id: row.name for row in await cluster.stacks.list()} if shared else {}
    for other, name, host, routes in shared:
        stack = stacks.get(other.stack_id) if other.stack_id else to_claimant(other).stack
        lines.append(
            f"skep: warning: {name} shares the host {host} with {other.name}"
            f"{f' of stack {stack}' if stack else ''}, which serves {min(routes)}"
            f"{' and more' if len(routes) > 1 else ''}; if this is not intended, remove that "
            f"route from {other.name}"
        )
    return lines


def _find_shared_hosts(
    specs: Mapping[str, ServiceSpec], other: Service, shadowed: ShadowedRoutes
) -> Iterator[tuple[str, str, set[str]]]:
    """Yield a service's name, one of its hosts, and the routes of `other` for that host.

    Routes that are in conflict are omitted, because they are reported separately.
    """
    for host, (name, spec) in itertools.product(sorted(hosts_of(other.spec)), specs.items()):
        if host in hosts_of(spec) or serves_by_wildcard(spec, host):
            routes = set(map(format_requests, list_requests_for(other.spec, host)))
            if routes := routes - {*shadowed.get(name, ()), *shadowed.get(other.name, ())}:
                yield name, host, routes


async def shared_volume_warnings(cluster: Cluster, stack: ParsedStack) -> list[str]:
    """Return a warning for each stack volume that is also used by services outside the stack."""
    locations = {name: place for (kind, name), place in stack.locations.items() if kind == "volume"}
    lines = []
    for view in await cluster.volumes.list() if locations else ():
        name = view.volume.name
        other_services = [
            service for service in view.services if not service.startswith(f"{stack.spec.name}_")
        ]
        if name in locations and other_services:
            lines.append(
                f"skep: warning: {locations[name]}: volume {name} is also used by "
                f"{', '.join(other_services)}; use a different name, or declare the volume as "
                "external"
            )
    return lines


async def storage_notes(cluster: Cluster, changed: Sequence[ServiceSpec]) -> list[str]:
    """Predict the `Service.notes` on where services with these new specs have their data."""
    if not any(map(may_have_notes, changed)):
        return []
    specs = {view.service.name: view.service.spec for view in await cluster.services.list()}
    specs |= {spec.name: spec for spec in changed}
    volumes = [view.volume for view in await cluster.volumes.list(bind_mounts=True)]
    nodes = await cluster.nodes.list()
    return placement_notes([s for s in changed if s.replicas], [*specs.values()], volumes, nodes)
