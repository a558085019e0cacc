"""Rejects scaling to zero for services whose clients could not wake them."""

from __future__ import annotations

from skep.domain.sleep import wakes_on_connection
from skep.domain.spec.routing import is_on_ingress
from skep.domain.spec.service import (
    EndpointMode,
    ExposedPort,
    Port,
    PortMode,
    Protocol,
    ServiceSpec,
)
from skep.errors import invalid_field


def check_sleep(spec: ServiceSpec, field: str) -> None:
    """Raise Rejected if a service has a minimum of 0, but would not wake for all of its clients."""
    if wakes_on_connection(spec) and (problem := _find_problem(spec)):
        raise invalid_field(
            f"{field}.autoscale.min_replicas",
            f"cannot be 0, because {problem}, or set the minimum to 1",
        )


def _find_problem(spec: ServiceSpec) -> str:
    if mode := spec.task.run.container.network_mode:
        return f"connections cannot be held with network mode '{mode[:40]}'; remove the mode"
    if spec.endpoint_mode is EndpointMode.DNSRR:
        return "a service in endpoint mode 'dnsrr' has no address while it sleeps; use mode 'vip'"
    ports: tuple[Port | ExposedPort, ...] = (*spec.ports, *spec.exposed)
    for port in ports:
        if port.protocol is not Protocol.TCP:
            name = f"{port.target}/{port.protocol.value}"
            return f"only TCP connections wake a service; remove port {name}"
        if isinstance(port, Port) and port.mode is PortMode.HOST:
            return f"host-mode port {port.target} is open only while a task runs; use ingress mode"
    if not (spec.task.networks or is_on_ingress(spec)):
        return "nothing could wake the service; add a route, a published port, a network or a queue"
    return ""
