"""Host names with their services and certificates, for `skep ingress ls` and the web UI."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from datetime import UTC, datetime
from typing import NamedTuple

from skep.client.conflicts import find_shadowed_routes
from skep.domain import ingress
from skep.domain.base import lookup
from skep.domain.claims import host_of
from skep.domain.messages.files import SecretView
from skep.domain.protection import find_deployed_hazards
from skep.domain.rows.objects import Service
from skep.domain.spec.routing import routing_of
from skep.domain.spec.rules import format_requests
from skep.explain.text import to_seconds

EXPIRED = "its certificate has expired, and browsers will reject it"


class HostRow(NamedTuple):
    """A hostname, the services that serve it, and its certificate."""

    host: str
    services: tuple[str, ...]
    is_https: bool
    expires_s: float | None
    """Expiration time of the certificate, or None if there is no certificate."""
    problem: str
    """Any certificate problem, route conflict or missing protection that affects the host."""
    is_own: bool = False
    """Whether the certificate is user-provided, in which case no details are available."""

    @property
    def needs_certificate(self) -> bool:
        """Whether the host is served over HTTPS, but has no certificate."""
        return self.is_https and not (self.expires_s or self.is_own)


class Hosts(NamedTuple):
    """The host table rows and any per-service notes."""

    rows: Sequence[HostRow]
    notes: Sequence[str]


def describe_certificate(row: HostRow) -> str:
    """Return "none", "your own", or the expiration date of a host's certificate."""
    if row.is_own:
        return "your own"
    if row.expires_s is None:
        return "none"
    return f"until {datetime.fromtimestamp(row.expires_s, UTC):%Y-%m-%d}"


def list_hosts(services: Iterable[Service], secrets: Iterable[SecretView], now_s: float) -> Hosts:
    """Return the hosts that the router serves."""
    certificates = {
        host: secret for secret in secrets if (host := lookup(secret.labels, ingress.HOST))
    }
    services = tuple(services)
    users: dict[str, list[str]] = {}
    secured: set[str] = set()
    notes = []
    for service in services:
        routing = routing_of(service.spec)
        for host in routing.hosts:
            users.setdefault(host, []).append(service.name)
        secured.update(routing.secured)
        notes += [f"{service.name}: {note}" for note in routing.notes]
    rows = []
    conflicts = _route_conflicts(services)
    for name, hazards in find_deployed_hazards(services).items():
        for hazard in hazards:
            notes.append(f"{name}: {hazard.describe()}; {hazard.remedy}")
            for key in hazard.list_requests():
                state = "is refused" if hazard.is_refused else "may be unprotected"
                conflicts.setdefault(host_of(key), []).append(f"{format_requests(key)} {state}")
    for host, names in sorted(users.items()):
        wildcard = certificates.get(f"*.{host.partition('.')[2]}")
        secret = certificates.get(host, wildcard) if host in secured else None
        expires = lookup(secret.labels, ingress.EXPIRES_NS) if secret else None
        expires_s = to_seconds(int(expires)) if expires else None
        problem = lookup(secret.labels, ingress.PROBLEM) if secret else None
        expired = EXPIRED if expires_s is not None and expires_s <= now_s else None
        rows.append(
            HostRow(
                host=host,
                services=tuple(names),
                is_https=host in secured,
                expires_s=expires_s,
                problem="; ".join(
                    filter(None, (expired, problem, *dict.fromkeys(conflicts.get(host, ()))))
                ),
                is_own=secret is not None and lookup(secret.labels, ingress.NEXT_NS) is None,
            )
        )
    return Hosts(rows, notes)


def _route_conflicts(services: Iterable[Service]) -> dict[str, list[str]]:
    """Describe the route conflicts between services, by host."""
    conflicts: dict[str, list[str]] = {}
    for name, lost_routes in sorted(find_shadowed_routes(services).items()):
        for requests, winner in sorted(lost_routes.items()):
            host = requests.partition("/")[0]
            conflicts.setdefault(host, []).append(
                f"{requests} is routed to {winner} instead of {name}"
            )
    return conflicts
