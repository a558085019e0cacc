"""Decides which services are woken by connections."""

from __future__ import annotations

from skep.domain.spec.routing import is_on_ingress
from skep.domain.spec.service import ServiceSpec


def wakes_on_connection(spec: ServiceSpec) -> bool:
    """Return whether a service scales to zero, and nodes hold its connections while it sleeps.

    A queue consumer that declares no port has no clients, so only its queue matters.
    """
    if spec.autoscale is None or not spec.can_sleep:
        return False
    return spec.autoscale.queue is None or bool(spec.exposed) or is_on_ingress(spec)
