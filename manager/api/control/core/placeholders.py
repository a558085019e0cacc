"""Keeps a client that writes back a redacted object from replacing its values with placeholders."""

from __future__ import annotations

from typing import Any, TypeVar

from skep.domain.base import Struct, replace
from skep.domain.confidential import PLACEHOLDER_PROBLEM, REDACTED, find_placeholder, restore
from skep.domain.identity import Caller
from skep.domain.messages.control import DeployStackRequest, UpdateServiceRequest
from skep.domain.messages.planning import PlanStackRequest
from skep.domain.rows.objects import Service
from skep.domain.rows.stacks import Stack
from skep.domain.spec.service import ServiceSpec
from skep.errors import invalid_field
from skep.manager.database.store.core.tables import View
from skep.manager.workloads.authorization.core.ownership import Owners
from skep.manager.workloads.authorization.core.targets import check_targets
from skep.manager.workloads.resources.core.find import find

S = TypeVar("S", bound=Struct)


def resolve_placeholders(view: View, caller: Caller | None, method: str, request: S) -> S:
    """Return a request in which placeholders have the stored values that they stand for.

    A value comes only from the same place in the service that the request changes, so it cannot be
    copied to another service. A request without placeholders is returned as it is.

    Raises:
        CallError: The caller may not make the request.
        Rejected: A placeholder does not stand for exactly one stored value.
    """
    if not find_placeholder(request):
        return request
    check_targets(view, caller, method, request)
    restored: S = _restore_request(view, request)
    if field := find_placeholder(restored):
        raise invalid_field(field.removeprefix("deploy."), PLACEHOLDER_PROBLEM)
    return restored


def _restore_request(view: View, request: Any) -> Any:
    match request:
        case UpdateServiceRequest():
            service = find(view, Service, request.ref)
            return replace(request, spec=restore(request.spec, service.spec))
        case DeployStackRequest():
            stack = view.named(Stack, request.spec.name)
            stored = {spec.name: spec for spec in stack.spec.services} if stack else {}
            services = tuple(
                _restore_service(view, request.spec.name, spec, stored.get(spec.name))
                for spec in request.spec.services
            )
            return replace(request, spec=replace(request.spec, services=services))
        case PlanStackRequest():
            return replace(request, deploy=_restore_request(view, request.deploy))
    return request


def _restore_service(
    view: View, stack: str, sent: ServiceSpec, deployed: ServiceSpec | None
) -> ServiceSpec:
    """Restore a service of a stack. The client may have read either the stack or the service."""
    service = view.named(Service, sent.name)
    current = service.spec if service and Owners(view).stack_of(service) == stack else None
    results = {restore(sent, stored) for stored in (current, deployed) if stored is not None}
    complete = [spec for spec in results if not find_placeholder(spec)]
    if len(complete) > 1:
        raise invalid_field(
            "spec.services",
            f"{REDACTED} is ambiguous in service {sent.name!r}, because its hidden values have "
            "changed since the stack was deployed; specify the values",
        )
    return complete[0] if complete else restore(sent, current or deployed or sent)
