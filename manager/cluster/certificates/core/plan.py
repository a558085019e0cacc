"""Decides which hosts need a certificate, and stores the state of each host.

All state is stored in secrets, with the labels defined in `skep.domain.ingress`. Each host has one
secret, which holds its certificate or the reason why it has none. The `NEXT_NS` label is the time
of the next check or retry. A secret without that label is a user-provided certificate and is never
modified.

An `IngressDomain` is scheduled like a host with the name `ingress.domain_subject`. The hosts that
it covers order no first certificate, and renew an existing one only until the domain has its own.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

from skep.domain import ingress
from skep.domain.address import Address
from skep.domain.base import SECOND_NS, Pairs, SecretId, lookup, pairs, replace
from skep.domain.messages.endpoints import is_serving
from skep.domain.messages.files import RetryCertificatesRequest, RetryCertificatesResponse
from skep.domain.rows.domains import IngressDomain
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Secret, Service
from skep.domain.spec.routing import routing_of
from skep.domain.spec.storage import SecretSpec
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.runtime.backoff import backoff_delay

MINUTE_NS = 60 * SECOND_NS
HOUR_NS = 60 * MINUTE_NS
# Let's Encrypt allows five failures per host per hour. The first failure may be caused by a router
# that was still starting.
FIRST_RETRY_DELAY_NS, SECOND_RETRY_DELAY_NS = MINUTE_NS, 5 * MINUTE_NS
MAX_RETRY_DELAY_NS = 12 * HOUR_NS
# How often to query the CA for an early renewal.
CHECK_INTERVAL_NS = 6 * HOUR_NS
# If the CA does not suggest a time, a certificate is renewed after this fraction of its lifetime.
RENEWAL_FRACTION = 2 / 3
PROBLEM_LIMIT = 400
# Let's Encrypt accepts 300 orders per account every three hours. Each deployer may use half of
# them: an initial burst, then one order per period.
ORDER_BURST = 50
ORDER_PERIOD_S = 108.0


class Settings(NamedTuple):
    """ACME settings of the ingress router."""

    server: str
    """URL of the ACME directory."""
    email: str = ""
    """Contact address for the account."""
    root: str = ""
    """Root certificate (PEM) of a private CA."""


class Certificate(NamedTuple):
    """A certificate chain and its private key, in PEM format.

    Times are in nanoseconds since the Unix epoch. `renew_at_ns` is the renewal time suggested by
    the CA, if any.
    """

    chain: str
    key: str
    valid_from_at_ns: int
    expires_at_ns: int
    renew_at_ns: int | None = None

    def next_check_at_ns(self, now_ns: int) -> int:
        """Return the time of the next check, or `now_ns` if the certificate is due for renewal."""
        lifetime_ns = self.expires_at_ns - self.valid_from_at_ns
        renewal_ns = self.renew_at_ns
        if renewal_ns is None:
            renewal_ns = self.valid_from_at_ns + int(lifetime_ns * RENEWAL_FRACTION)
        # Renew now if the certificate would become due before the next check.
        check_ns = min(CHECK_INTERVAL_NS, lifetime_ns // 20)
        return now_ns if renewal_ns <= now_ns + check_ns else now_ns + check_ns


class Plan(NamedTuple):
    """The certificate work that is due."""

    due: Mapping[str, Secret | None]
    """Hosts to order or check now, with their secrets, most urgent first."""
    next_at_ns: int | None
    """Time at which the next host becomes due."""
    owners: Mapping[str, str]
    """Deployer that owns each host, or "" if an administrator's service uses it."""


def settings_of(view: View) -> Settings | None:
    """Return the ingress router's ACME settings.

    Return None if ACME is disabled or no router is running to respond to challenges.
    """
    for service in view.all(Service):
        server = lookup(service.spec.labels, ingress.ACME_SERVER)
        if (
            server
            and ingress.is_router(service.spec)
            and any(map(is_serving, view.tasks_of_service(service.id)))
        ):
            email = lookup(service.spec.labels, ingress.ACME_EMAIL) or ""
            root = lookup(service.spec.labels, ingress.ACME_ROOT) or ""
            return Settings(server, email, root)
    return None


def router_addresses(view: View) -> tuple[Address, ...]:
    """Return the HTTP addresses of the running routers."""
    addresses = []
    for service in view.all(Service):
        port = lookup(service.spec.labels, ingress.HTTP_PORT)
        is_router = port and ingress.is_router(service.spec)
        for task in view.tasks_of_service(service.id, include_extra=True) if is_router else ():
            node = view.get(Node, task.node_id) if is_serving(task) and task.node_id else None
            if node is not None and node.peer_address:
                addresses.append((node.peer_address, int(port or 0)))
    return tuple(addresses)


def plan(view: View, settings: Settings, now_ns: int) -> Plan:
    """Return the hosts that are due now, and the time at which the next one is due."""
    secrets = dict(_by_host(view.all(Secret)))
    due: dict[str, Secret | None] = {}
    upcoming: list[int] = []
    owners = list_orderable(view)
    for host in owners:
        secret = secrets.get(host)
        if secret is None and f"*.{host.partition('.')[2]}" in secrets:
            continue
        next_at_ns = now_ns if secret is None else _next_ns(secret, settings, now_ns)
        if next_at_ns is None:
            continue
        if next_at_ns <= now_ns:
            due[host] = secret
        else:
            upcoming.append(next_at_ns)
    most_urgent = sorted(due, key=lambda host: (_urgency(due[host], settings, now_ns), host))
    return Plan({host: due[host] for host in most_urgent}, min(upcoming, default=None), owners)


def _urgency(secret: Secret | None, settings: Settings, now_ns: int) -> tuple[int, int]:
    """Return a sort key that puts the most urgent hosts first.

    Hosts without a valid certificate come first, ordered by fewest failures. The rest are ordered
    by remaining validity.
    """
    if secret is None:
        return 0, 0
    labels = secret.spec.labels
    expires_at_ns = _expires_at_ns(secret) if is_from_ca(secret, settings) else 0
    return max(0, expires_at_ns - now_ns), int(lookup(labels, ingress.FAILURES) or 0)


def remove_obsolete(tx: Transaction, settings: Settings, now_ns: int) -> None:
    """Remove the secrets that a domain has replaced, or that are unused and have expired.

    The router would prefer a host's certificate to the wildcard. An unused certificate is retained,
    because the service may be redeployed.
    """
    hosts, secrets = list_orderable(tx), list(_by_host(tx.all(Secret)))
    domains = domains_by_subject(tx)
    issued = {
        host
        for host, row in secrets
        if host in domains and is_current(row, settings) and _expires_at_ns(row) > now_ns
    }
    for host, row in secrets:
        if host not in domains and not is_user_provided(row):
            is_replaced = not issued.isdisjoint(ingress.list_subjects(host))
            if is_replaced or (host not in hosts and _expires_at_ns(row) <= now_ns):
                tx.remove(Secret, row.id)


def _expires_at_ns(secret: Secret) -> int:
    return int(lookup(secret.spec.labels, ingress.EXPIRES_NS) or 0)


def is_user_provided(secret: Secret) -> bool:
    """Return whether a user has provided a host's certificate."""
    return lookup(secret.spec.labels, ingress.NEXT_NS) is None


def domains_by_subject(view: View) -> dict[str, IngressDomain]:
    """Return the domains by the `HOST` label of their certificates."""
    return {ingress.domain_subject(row.id): row for row in tuple(view.all(IngressDomain))}


def list_orderable(view: View) -> dict[str, str]:
    """Return the domains and the hosts that need separate certificates, with their owners."""
    domains = dict.fromkeys(domains_by_subject(view), "")
    certified = {host for host, row in _by_host(view.all(Secret)) if row.spec.data}
    hosts = {
        host: owner
        for host, owner in host_owners(view).items()
        if host in certified or domains.keys().isdisjoint(ingress.list_subjects(host))
    }
    return hosts | domains


def host_owners(view: View) -> dict[str, str]:
    """Return the hosts that need a certificate, mapped to their owners."""
    owners: dict[str, str] = {}
    # Copy the rows, because metrics are collected in another thread.
    for service in tuple(view.all(Service)):
        for host in () if service.is_removing else routing_of(service.spec).secured:
            owners[host] = service.owner if owners.get(host, service.owner) == service.owner else ""
    return owners


def is_first_order(secret: Secret | None) -> bool:
    """Return whether a host has never had a certificate."""
    return secret is None or lookup(secret.spec.labels, ingress.EXPIRES_NS) is None


class OrderRateLimiter:
    """Per-deployer rate limiter for certificate orders for new hosts."""

    def __init__(self) -> None:
        # Earliest time at which each deployer may start another order.
        self._next_allowed: dict[str, float] = {}

    def wait_s(self, owner: str, now: float) -> float:
        """Return how many seconds a deployer must wait before the next order."""
        return max(self._next_allowed.get(owner, 0.0) - now, 0.0)

    def record_order(self, owner: str, now: float) -> None:
        """Count an order against a deployer's limit."""
        earliest = now - (ORDER_BURST - 1) * ORDER_PERIOD_S
        self._next_allowed[owner] = (
            max(self._next_allowed.get(owner, 0.0), earliest) + ORDER_PERIOD_S
        )


def _by_host(secrets: Iterable[Secret]) -> Iterator[tuple[str, Secret]]:
    return (
        (host, secret) for secret in secrets if (host := lookup(secret.spec.labels, ingress.HOST))
    )


def find_secret(view: View, host: str) -> Secret | None:
    """Return the secret with exactly this `HOST` label."""
    return next((row for name, row in _by_host(view.all(Secret)) if name == host), None)


def _next_ns(secret: Secret, settings: Settings, now_ns: int) -> int | None:
    text = lookup(secret.spec.labels, ingress.NEXT_NS)
    if text is None:
        return None
    # A certificate from a different CA, such as a staging CA, is replaced immediately.
    return int(text) if is_from_ca(secret, settings) else now_ns


def is_from_ca(secret: Secret, settings: Settings) -> bool:
    """Return whether a host's secret is for the configured CA."""
    return lookup(secret.spec.labels, ingress.ACME_SERVER) == settings.server


def is_current(secret: Secret, settings: Settings) -> bool:
    """Return whether a host's last order succeeded at the configured CA, and none is requested.

    After a failed order, the secret has the new CA's label, but still the previous certificate.
    """
    labels = dict(secret.spec.labels)
    is_requested = labels.get(ingress.NEXT_NS) == ingress.RETRY_NOW
    return is_from_ca(secret, settings) and ingress.FAILURES not in labels and not is_requested


# ------------------------------------------------------------------------------- stored state


def check_can_order(view: View) -> None:
    """Raise CallError unless a CA is configured and a router is running."""
    if settings_of(view) is None:
        raise failed_precondition(
            "cannot order certificates: the ingress router is not running, or was enabled without "
            "--certificates; see 'skep ingress ls'"
        )


def retry_certificates(
    tx: Transaction, request: RetryCertificatesRequest
) -> RetryCertificatesResponse:
    """End the backoff of all failed orders. Existing certificates stay in use.

    Raises:
        CallError: No CA is configured, or no router is running.
    """
    check_can_order(tx)
    owners, hosts = list_orderable(tx), []
    for host, row in list(_by_host(tx.all(Secret))):
        labels = dict(row.spec.labels)
        if host in owners and ingress.FAILURES in labels:
            labels[ingress.NEXT_NS] = ingress.RETRY_NOW
            tx.update(replace(row, spec=replace(row.spec, labels=pairs(labels))))
            hosts.append(host)
    return RetryCertificatesResponse(hosts=tuple(sorted(hosts)))


def store_host(
    tx: Transaction, secret_id: SecretId, host: str, data: bytes | None, host_labels: Pairs
) -> None:
    """Store a host's certificate and labels. If `data` is None, keep the existing certificate."""
    existing = find_secret(tx, host)
    if existing is not None and is_user_provided(existing):
        return  # A user has since provided a certificate.
    labels = dict(host_labels)
    if domain := domains_by_subject(tx).get(host):
        labels[ingress.DNS_PROVIDER] = domain.provider
    if existing is None:
        name = f"ingress-{host.rpartition(',')[2].replace('*', 'any')}"
        # Any deployer can take the name.
        name = f"{name}-{secret_id}" if tx.named(Secret, name) else name
        spec = SecretSpec(name=name, data=data or b"")
        labels[ingress.HOST] = host
        tx.create(Secret(id=secret_id, name=spec.name, spec=replace(spec, labels=pairs(labels))))
        return
    retained = {ingress.HOST: host}
    expires = lookup(existing.spec.labels, ingress.EXPIRES_NS)
    if data is None and expires is not None:
        retained[ingress.EXPIRES_NS] = expires
    spec = replace(existing.spec, labels=pairs({**retained, **labels}))
    tx.update(replace(existing, spec=spec if data is None else replace(spec, data=data)))


def issued_labels(certificate: Certificate, settings: Settings, now_ns: int) -> Pairs:
    """Return the labels for a newly issued or checked certificate."""
    return pairs(
        {
            ingress.EXPIRES_NS: str(certificate.expires_at_ns),
            ingress.NEXT_NS: str(certificate.next_check_at_ns(now_ns)),
            ingress.ACME_SERVER: settings.server,
        }
    )


def failure_labels(secret: Secret | None, settings: Settings, reason: str, now_ns: int) -> Pairs:
    """Return the labels for a host after a failed order, with exponential backoff."""
    previous = lookup(secret.spec.labels, ingress.FAILURES) if secret is not None else None
    failures = int(previous or 0) + 1
    delay_ns = FIRST_RETRY_DELAY_NS
    if failures > 1:
        delay_ns = int(backoff_delay(failures - 2, SECOND_RETRY_DELAY_NS, MAX_RETRY_DELAY_NS))
    message = "".join(char if char.isprintable() else " " for char in reason)[:PROBLEM_LIMIT]
    return pairs(
        {
            ingress.FAILURES: str(failures),
            ingress.PROBLEM: message,
            ingress.NEXT_NS: str(now_ns + delay_ns),
            ingress.ACME_SERVER: settings.server,
        }
    )


def find_account(view: View, settings: Settings) -> bytes | None:
    """Return the stored account for the configured CA, or None if there is none."""
    row = view.named(Secret, ingress.ACCOUNT_SECRET)
    if row is None or lookup(row.spec.labels, ingress.ACME_SERVER) != settings.server:
        return None
    return row.spec.data


def store_account(tx: Transaction, secret_id: SecretId, settings: Settings, data: bytes) -> None:
    """Store the account for the configured CA, replacing any existing account."""
    existing = tx.named(Secret, ingress.ACCOUNT_SECRET)
    if existing is not None:
        tx.remove(Secret, existing.id)
    labels = pairs({ingress.ACME_SERVER: settings.server})
    spec = SecretSpec(name=ingress.ACCOUNT_SECRET, data=data, labels=labels)
    tx.create(Secret(id=secret_id, name=spec.name, spec=spec))


def store_challenge(
    tx: Transaction, secret_id: SecretId, token: str, key_authorization: str
) -> None:
    """Store the challenge response for the routers to serve."""
    labels = pairs({ingress.CHALLENGE: token})
    spec = SecretSpec(
        name=f"ingress-challenge-{token}", data=key_authorization.encode(), labels=labels
    )
    tx.create(Secret(id=secret_id, name=spec.name, spec=spec))


def remove_challenges(tx: Transaction, tokens: Iterable[str] | None = None) -> None:
    """Remove the challenge responses for `tokens`, or all of them if `tokens` is None."""
    for row in list(tx.all(Secret)):
        token = ingress.challenge_of(row)
        if token is not None and (tokens is None or token in tokens):
            tx.remove(Secret, row.id)
