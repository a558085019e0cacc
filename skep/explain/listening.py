"""Describes tasks without a check that do not listen on their service's ports."""

from __future__ import annotations

from skep.domain.listening import describe_ports, list_declared_ports
from skep.domain.messages.control import ServiceView
from skep.domain.sleep import wakes_on_connection
from skep.domain.spec.routing import routing_of

ADVICE = (
    "make the application listen on that port on all addresses; if it is not meant to, remove the "
    "port or its route, or add a health check"
)


def describe_unused_ports(view: ServiceView) -> str:
    """Describe the tasks that count as running although they do not listen, or return ""."""
    routed = routing_of(view.service.spec).ports
    if not view.not_listening or (routed and not view.is_converged):
        return ""  # A route without a listener is among the service's problems.
    ports = routed or list_declared_ports(view.service.spec)
    if not (ports or wakes_on_connection(view.service.spec)):
        return ""
    is_all = view.not_listening >= view.running
    subject = "" if is_all else f"{view.not_listening} of {view.running} tasks "
    return f"{subject}not listening on {describe_ports(ports)}"
