"""Determines whose requests can show that an automatic release works."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import NamedTuple

from skep.domain import ingress
from skep.domain.crashes import CrashFinder
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Service
from skep.domain.rows.stacks import Stack
from skep.domain.spec.routing import routing_of
from skep.domain.spec.service import StackSpec
from skep.explain.canary import BLUE_GREEN_GAP
from skep.manager.database.store.core.tables import View


class EvidenceSource(NamedTuple):
    """What a release is judged by. If both fields are empty, it is the service's own routes."""

    dependents: tuple[Service, ...] = ()
    """For a service without routes, the services with routes that depend on it."""
    problem: str = ""
    """If set, why the release can have no evidence."""


def find_evidence_source(view: View, service: Service) -> EvidenceSource:
    """Return what an automatic release of a service is judged by."""
    if service.spec.canary.is_blue_green:
        return EvidenceSource(problem=BLUE_GREEN_GAP)
    if not service.spec.replicas and service.spec.autoscale is None:
        return EvidenceSource(problem="the service has no replicas")
    dependents: tuple[Service, ...] = ()
    if not _is_routed(service):
        dependents = tuple(filter(_is_routed, _find_dependents(view, service)))
        if not dependents:
            return EvidenceSource(
                problem="neither the service nor any service that depends on it has HTTP routes"
            )
    if not any(ingress.is_router(row.spec) for row in view.all(Service)):
        return EvidenceSource(problem="the ingress router is not enabled")
    return EvidenceSource(dependents)


def warn_of_missing_evidence(view: View, names: Iterable[str]) -> tuple[str, ...]:
    """Return a warning for each of these services that starts a release that is bound to pause."""
    services = (row for name in names if (row := view.named(Service, name)) is not None)
    return tuple(
        f"the release of {service.name} will pause until you promote it, because {problem}; to "
        "promote it on health alone, set 'on_no_evidence: promote' in x-canary"
        for service in services
        if service.canary is not None and service.canary.phase.is_undecided
        if service.spec.canary.is_automatic and not service.spec.canary.promotes_on_health
        if (problem := find_evidence_source(view, service).problem)
    )


def _is_routed(service: Service) -> bool:
    return bool(routing_of(service.spec).ports)


def _find_dependents(view: View, service: Service) -> Iterator[Service]:
    """Yield the services that depend on a service, directly or indirectly."""
    others = {row.id: row for row in view.all(Service) if row.id != service.id}
    dependencies: dict[str, set[str]] = {}
    reached = [service]
    for target in reached:
        networks = {use.network for use in target.spec.task.networks}
        for other in tuple(others.values()):
            is_related = other.stack_id is not None and other.stack_id == target.stack_id
            if not (is_related or any(use.network in networks for use in other.spec.task.networks)):
                continue
            if other.id not in dependencies:
                dependencies[other.id] = _list_dependencies(view, other)
            if target.id in dependencies[other.id]:
                reached.append(others.pop(other.id))
                yield other


def _list_dependencies(view: View, service: Service) -> set[str]:
    stack = view.get(Stack, service.stack_id or "")
    # A preview is expected to fail at times.
    if service.is_removing or (stack is not None and stack.expires_at_ns is not None):
        return set()
    finder = CrashFinder(
        stack.spec if stack else StackSpec(name=""),
        (),
        0,
        lambda name: view.named(Service, name),
        view.tasks_of_service,
        lambda node_id: view.get(Node, node_id),
    )
    return {row.id for row in finder.find_dependencies(service.spec)}
