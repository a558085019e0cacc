"""Host names with their services and certificates, for `skep ingress ls` and the web UI."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence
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
    dns_provider: str = ""
    """The DNS provider, if the host's certificate is ordered for a whole domain."""
    subject: str = ""
    """The `HOST` label of the secret that has the host's failed order, if any."""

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
    provider = f" (DNS: {row.dns_provider})" if row.dns_provider else ""
    if row.expires_s is None:
        return f"none{provider}"
    return f"until {datetime.fromtimestamp(row.expires_s, UTC):%Y-%m-%d}{provider}"


def list_hosts(services: Iterable[Service], secrets: Iterable[SecretView], now_s: float) -> Hosts:
    """Return the hosts that the router serves, and a wildcard for each domain."""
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
    domains = {
        host.partition(",")[0]
        for host, secret in certificates.items()
        if lookup(secret.labels, ingress.DNS_PROVIDER)
    }
    notes += _describe_uncovered(secured, domains)
    for domain in sorted(domains):
        users.setdefault(f"*.{domain}", [])
        secured.add(f"*.{domain}")
        own, issued = map(certificates.get, (f"*.{domain}", ingress.domain_subject(domain)))
        if own and issued and lookup(issued.labels, ingress.EXPIRES_NS):
            notes.append(
                f"*.{domain} has two certificates, and the router serves either; remove yours with "
                f"'skep secret rm {own.name}'"
            )
    rows = []
    conflicts = _route_conflicts(services)
    for name, hazards in find_deployed_hazards(services).items():
        for hazard in hazards:
            notes.append(f"{name}: {hazard.describe()}; {hazard.remedy}")
            for key in hazard.list_requests():
                state = "is refused" if hazard.is_refused else "may be unprotected"
                conflicts.setdefault(host_of(key), []).append(f"{format_requests(key)} {state}")
    for host, names in sorted(users.items()):
        subjects = ingress.list_subjects(host) if host in secured else ()
        candidates = [certificates[name] for name in subjects if name in certificates]
        # A domain's row describes its own orders. Its hosts may still have earlier certificates.
        by_domain = [row for row in candidates if lookup(row.labels, ingress.DNS_PROVIDER)]
        secret = next(iter(candidates if names else by_domain), None)
        order = dict(next(iter(by_domain or candidates)).labels) if secret else {}
        expires = lookup(secret.labels, ingress.EXPIRES_NS) if secret else None
        expires_s = to_seconds(int(expires)) if expires else None
        problem = order.get(ingress.PROBLEM)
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
                dns_provider=order.get(ingress.DNS_PROVIDER, ""),
                subject=order[ingress.HOST] if ingress.FAILURES in order else "",
            )
        )
    return Hosts(rows, notes)


def _describe_uncovered(hosts: Iterable[str], domains: Collection[str]) -> Iterator[str]:
    """Yield a note for each host that is too deep below a domain for its wildcard."""
    for host in sorted(hosts):
        parent = host.partition(".")[2]
        above = sorted(domain for domain in domains if parent.endswith(f".{domain}"))
        if above and host not in domains and parent not in domains:
            yield (
                f"{host} needs a separate certificate, because *.{above[0]} covers only one level; "
                f"see 'skep ingress domain add {parent}'"
            )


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
