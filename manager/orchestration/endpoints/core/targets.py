"""Hands a service's published ports and routes over to tasks that listen on another target port.

Nodes connect to all tasks of a service on the same port. While an update changes that port, the
traffic therefore goes only to the revisions that have the most serving tasks, on their port.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable
from typing import NamedTuple

from skep.domain.base import Pairs, pairs, replace
from skep.domain.exposure import address_of
from skep.domain.messages.endpoints import ServiceEndpoints
from skep.domain.rows.objects import Service, Task
from skep.domain.spec.routing import routing_of
from skep.domain.spec.service import Port, ServiceSpec
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.services.revisions import spec_of

_PORT_LABEL = re.compile(r"traefik\.http\.services\.[^.]*\.loadbalancer\.server\.port")


class _Targets(NamedTuple):
    """The targets of a revision that differ from those of the service's current spec."""

    ports: tuple[tuple[int, int], ...] = ()
    """Positions in the service's ports, each with the revision's target."""
    labels: Pairs = ()
    """The router's labels for the ports and schemes of the revision's load balancers."""


def with_served_targets(
    view: View, projected: ServiceEndpoints, service: Service, tasks: Iterable[Task]
) -> ServiceEndpoints:
    """Return a service's endpoints such that all of them listen on the ports that it leads to."""
    earlier = {task.id: task.revision for task in tasks if task.revision != service.task_revision}
    by_revision = {
        revision: _compare(spec, service.spec, projected.ports)
        for revision in set(earlier.values())
        if (spec := spec_of(view, service.id, revision)) is not None
    }
    current = _Targets()
    if not projected.endpoints or set(by_revision.values()) <= {current}:
        return projected
    by_task = {
        item.task_id: by_revision.get(earlier.get(item.task_id, -1), current)
        for item in projected.endpoints
    }
    counts = Counter(by_task.values())
    chosen = max(counts, key=lambda targets: (counts[targets], targets == current))
    ports = dict(chosen.ports)
    routed = {int(value) for label, value in chosen.labels if _PORT_LABEL.fullmatch(label)}
    # The other tasks keep their own names.
    others = (replace(e, name_rank=1) for e in projected.endpoints if by_task[e.task_id] != chosen)
    return replace(
        projected,
        ports=tuple(
            replace(port, target=ports.get(position, port.target))
            for position, port in enumerate(projected.ports)
        ),
        router_labels=pairs(dict((*projected.router_labels, *chosen.labels))),
        routed=tuple(sorted({*projected.routed, *routed})),
        endpoints=tuple(item for item in projected.endpoints if by_task[item.task_id] == chosen),
        inactive_endpoints=(*projected.inactive_endpoints, *others),
    )


def _compare(old: ServiceSpec, new: ServiceSpec, allocated: Iterable[Port]) -> _Targets:
    """Return the targets of `old` for which `new` has a port that `old` does not declare."""
    routing = routing_of(old)
    declared = {*(p.target for p in old.ports), *(p.target for p in old.exposed), *routing.ports}
    by_address = {address_of(port): port.target for port in old.ports}
    ports = tuple(
        (position, by_address[address_of(port)])
        for position, port in enumerate(allocated)
        if port.target not in declared and address_of(port) in by_address
    )
    before, after, labels = dict(routing.labels), dict(routing_of(new).labels), {}
    for label, port in after.items():
        if _PORT_LABEL.fullmatch(label) and label in before and int(port) not in declared:
            labels[label] = before[label]
            if (scheme := f"{label.removesuffix('port')}scheme") in before or scheme in after:
                labels[scheme] = before.get(scheme, "http")
    return _Targets(ports, pairs(labels))
