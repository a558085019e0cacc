"""The readiness of tasks that have no check: such a task is ready when it listens on its ports.

Workers apply the rule (`skep.worker.core.listening`), and report its result like that of a check.
No other component waits for a port. The leader records the open ports of each revision, and tells
workers what to wait for (`skep.manager.orchestration.services.listening`).

In a shared network namespace, each member without a check watches the owner's ports. The server may
be another member, which starts only after the owner is healthy, so the result delays only traffic.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from skep.domain.sleep import wakes_on_connection
from skep.domain.spec.routing import routing_of
from skep.domain.spec.service import ExposedPort, Port, Protocol, ServiceSpec

# A service may publish a range of thousands of ports, and each status must stay small.
OPEN_PORTS_LIMIT = 64
_PORTS_SHOWN = 3


def find_awaited_ports(spec: ServiceSpec) -> tuple[int, ...] | None:
    """Return the TCP ports on which a task may listen, or None if the rule does not apply.

    An empty result stands for every port, because a connection to any port wakes a service. The
    image's EXPOSE does not count, because workers and web servers often share an image. A health
    check in the image also disables the rule, but only workers know about it.
    """
    if spec.mode.is_job or spec.task.run.has_startup_test:
        return None
    ports = list_declared_ports(spec)
    return ports if ports or wakes_on_connection(spec) else None


def list_declared_ports(spec: ServiceSpec) -> tuple[int, ...]:
    """Return the TCP ports that a service publishes, exposes or routes to, in ascending order."""
    declared: Iterable[Port | ExposedPort] = (*spec.ports, *spec.exposed)
    ports = {port.target for port in declared if port.protocol is Protocol.TCP}
    ports.update(routing_of(spec).ports)
    return tuple(sorted(ports))


def is_any_open(ports: Sequence[int], open_ports: Sequence[int]) -> bool:
    """Return whether one of `ports` is open. If there are none, any open port counts."""
    return not set(open_ports).isdisjoint(ports or open_ports)


def describe_ports(ports: Sequence[int], unreachable_address: str = "") -> str:
    """Return a phrase such as "port 80 or 443" for the result of `find_awaited_ports`."""
    if address := unreachable_address:
        return f"{describe_ports(ports)}, except on {address}, which clients cannot reach"
    if not ports:
        return "any TCP port"
    if len(ports) > _PORTS_SHOWN:
        return f"port {ports[0]} or any of its {len(ports) - 1} other ports"
    return "port " + " or ".join(map(str, ports))
