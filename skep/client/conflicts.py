"""Conflicts between services of two stacks: requests by host name, and volumes."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from skep.client.cluster import Cluster
from skep.client.objects import Services
from skep.domain.claims import claimant, conflicts
from skep.domain.rows.objects import Service
from skep.domain.spec.routing import routing_of
from skep.domain.spec.rules import shown
from skep.domain.spec.service import ServiceSpec
from skep.explain.services import Observation
from skep.stackfile import ReadStack


def lost(services: Iterable[Service]) -> dict[str, dict[str, str]]:
    """The requests that each service wants in vain, and the service that gets them."""
    found: dict[str, dict[str, str]] = {}
    for each in conflicts(map(claimant, services)):
        found.setdefault(each.loser, {})[shown(each.requests)] = each.winner
    return found


Lost = Mapping[str, Mapping[str, str]]


async def lost_by(services: Services, specs: Iterable[ServiceSpec]) -> Lost:
    """The same for existing services with these specs."""
    names = {spec.name for spec in specs if routing_of(spec).labels}
    if not names:
        return {}
    found = lost(view.service for view in await services.list())
    return {name: found[name] for name in sorted(names & found.keys())}


async def warnings(cluster: Cluster, specs: Iterable[ServiceSpec]) -> list[str]:
    """A line for all requests that services with these specs, just written, don't get."""
    return [
        f"{requests} goes to {winner}, which comes first, and not to {name}: see "
        f"'skep service why {name}'"
        for name, each in (await lost_by(cluster.services, specs)).items()
        for requests, winner in sorted(each.items())
    ]


def findings(lost: Lost, name: str) -> list[Observation]:
    """The same for `skep service why`: the requests that this service loses."""
    return [
        Observation(
            about=requests,
            what=f"these requests go to {winner}, which comes first",
            advice=f"use another host name, or remove this one from {winner}",
        )
        for requests, winner in sorted(lost.get(name, {}).items())
    ]


async def shared_volumes(cluster: Cluster, stack: ReadStack) -> list[str]:
    """A line for each volume that a stack's files define and services of others use, too."""
    places = {name: place for (kind, name), place in stack.places.items() if kind == "volume"}
    found = []
    for view in await cluster.volumes.list() if places else ():
        name = view.volume.name
        others = [each for each in view.services if not each.startswith(f"{stack.spec.name}_")]
        if name in places and others:
            found.append(
                f"skep: warning: {places[name]}: volume {name} has data of {', '.join(others)}, "
                "too; use another name, or say in the file that it is external"
            )
    return found
