"""Refuses the requests for protected routes that no service serves during a release.

A service may be waiting for a dependency or a handover, or have been replaced with downtime. A
broader route of its stack would then get these requests, without the protection. A route that a
release adds for a host that was being served is not refused, because that would be downtime.
"""

from __future__ import annotations

import functools
from collections.abc import Collection, Iterator, Set

from skep.domain.base import Pairs, ServiceId
from skep.domain.claims import ALL_HOSTS, drop_requests, host_of, list_requests, read_routers
from skep.domain.exposure import find_served
from skep.domain.messages.endpoints import ServiceEndpoints
from skep.domain.protection import refuse_protected
from skep.domain.rows.objects import Service
from skep.domain.rows.releases import Release, ReleaseKind
from skep.domain.rows.stacks import Stack
from skep.domain.spec.routing import routing_of
from skep.domain.spec.rules import key_of
from skep.domain.spec.service import ServiceSpec
from skep.manager.database.store.core.tables import View

# The age of the claims. A refusal never takes requests from an equal route of another stack.
_YOUNGEST_NS = 2**63 - 1


def project_refusals(
    view: View, stack_id: str, predecessors: Collection[Service]
) -> ServiceEndpoints | None:
    """Return an entry with the stack's ID that has only refusing routers, or None if none are due.

    `predecessors` must include all services of the stack that have a handover.
    """
    stack = view.get(Stack, stack_id)
    if stack is None or not (lacking := list(_list_lacking(view, stack, predecessors))):
        return None
    rows = (row for row in view.all(Service) if row.stack_id == stack_id and not row.is_removing)
    served = {key for row in rows for key in find_served(row, predecessors).requests}
    hosts, due = set(map(host_of, served)), []
    for labels, keys in lacking:
        # Another stack may claim a host that this one does not serve.
        if refused := {key for key in keys - served if _is_among(host_of(key), hosts)}:
            due.append(drop_requests(labels, set(list_requests(labels)) - refused))
    if not (labels := refuse_protected(due)):
        return None
    return ServiceEndpoints(
        service_id=ServiceId(stack_id),
        # No service can have this name.
        name=f"{stack.name}/refusals",
        stack=stack.name,
        router_labels=labels,
        created_at_ns=_YOUNGEST_NS,
    )


def _is_among(host: str, hosts: Set[str]) -> bool:
    return host in hosts or ALL_HOSTS in hosts or (host == ALL_HOSTS and bool(hosts))


def _list_lacking(
    view: View, stack: Stack, predecessors: Collection[Service]
) -> Iterator[tuple[Pairs, set[str]]]:
    """Yield the routes that should be in effect, and that their service does not serve.

    Each item has a service's labels, and the keys of the requests.
    """
    # Every manager must list them in the same order, which determines the names of the routers.
    releases = sorted(view.releases_of(stack.id), key=lambda row: row.id)
    for release in (row for row in releases if row.is_open):
        list_hosts = functools.cache(functools.partial(_list_earlier_hosts, view, stack, release))
        for change in release.changes:
            target = _read_labels(change.after)
            is_rollback = release.kind is ReleaseKind.ROLLBACK
            committed = target if is_rollback else _read_labels(change.before)
            missing, service = _list_guarded(target), view.named(Service, change.name)
            if service is None or service.is_removing or service.stack_id != stack.id:
                if keys := _list_guarded(committed):
                    yield committed, keys
            elif missing:
                missing.difference_update(find_served(service, predecessors).requests)
            added = missing.difference(list_requests(committed)) if missing else ()
            if keys := missing - {key for key in added if _is_among(host_of(key), list_hosts())}:
                yield target, keys


def _list_guarded(labels: Pairs) -> set[str]:
    routers = (router for router in read_routers(labels) if router.is_guarded)
    return {key_of(requests) for router in routers for requests in router.requests}


def _list_earlier_hosts(view: View, stack: Stack, release: Release) -> set[str]:
    """Return the hosts that a stack served before a release."""
    left = release.settings.services if release.settings else ()
    orphans = (spec for spec in left if view.named(Service, spec.name))
    specs: dict[str, ServiceSpec | None] = {s.name: s for s in (*orphans, *stack.spec.services)}
    specs |= {change.name: change.before if change.revision else None for change in release.changes}
    return {host_of(key) for spec in specs.values() for key in list_requests(_read_labels(spec))}


def _read_labels(spec: ServiceSpec | None) -> Pairs:
    return () if spec is None else routing_of(spec).labels
