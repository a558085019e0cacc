"""Which hosts need a certificate now, and what is stored about each.

Everything is in secrets, whose labels `skep.domain.ingress` describes. One secret has a host's
certificate, or the reason why there is none; `NEXT_NS` is when something is to be done about it. A
secret without that label is a user's own certificate, and is left alone.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

from skep.domain import ingress
from skep.domain.address import Address
from skep.domain.base import SECOND_NS, Pairs, SecretId, lookup, pairs, replace
from skep.domain.messages.endpoints import is_serving
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Secret, Service
from skep.domain.spec.routing import routing_of
from skep.domain.spec.storage import SecretSpec
from skep.manager.store.core.tables import View
from skep.manager.store.core.transaction import Transaction
from skep.runtime.backoff import backoff_delay

MINUTE_NS = 60 * SECOND_NS
HOUR_NS = 60 * MINUTE_NS
# Let's Encrypt allows five failures an hour for one host. The first one may be due to a router that
# was just starting.
FIRST_PAUSE_NS, SECOND_PAUSE_NS = MINUTE_NS, 5 * MINUTE_NS
LONGEST_PAUSE_NS = 12 * HOUR_NS
# How often authorities are asked whether a certificate is to be replaced early.
CHECK_NS = 6 * HOUR_NS
# Authorities name no time: after this share of its lifetime a certificate is replaced.
RENEWED_AFTER = 2 / 3
PROBLEM_LIMIT = 300
# Let's Encrypt takes 300 orders of an account in three hours. One deployer gets half of them: some
# at once, and then one in each period.
ORDERS_AT_ONCE = 50
ORDER_PERIOD_S = 108.0
_ACCOUNT = "ingress-account"


class Settings(NamedTuple):
    """Where certificates are ordered: the URL of an ACME directory, for whom, and the root
    certificate (PEM) of a private authority."""

    server: str
    email: str = ""
    root: str = ""


class Certificate(NamedTuple):
    """A certificate with its key (PEM). Times are in nanoseconds since 1970. `suggested_ns` is when
    the authority wants it to be replaced, if it says so."""

    chain: str
    key: str
    begins_ns: int
    expires_ns: int
    suggested_ns: int | None = None

    def next_ns(self, now_ns: int) -> int:
        """When to look at it again; `now_ns` to replace it now."""
        lifetime_ns = self.expires_ns - self.begins_ns
        renewal_ns = self.suggested_ns
        if renewal_ns is None:
            renewal_ns = self.begins_ns + int(lifetime_ns * RENEWED_AFTER)
        # One that is due before the next look is replaced already at this one.
        check_ns = min(CHECK_NS, lifetime_ns // 20)
        return now_ns if renewal_ns <= now_ns + check_ns else now_ns + check_ns


class Plan(NamedTuple):
    """The hosts that need something now, the most urgent ones first, with their secrets; and the
    time (ns) of the next. `owners` are the deployers whose services have a host; "" if an
    administrator's has it."""

    due: Mapping[str, Secret | None]
    next_ns: int | None
    owners: Mapping[str, str]


def settings_of(view: View) -> Settings | None:
    """The settings of the ingress router; None if no certificates are to be ordered, or no router
    runs that could answer an authority."""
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


def routers(view: View) -> tuple[Address, ...]:
    """Where the routers that run take requests by HTTP."""
    found = []
    for service in view.all(Service):
        port = lookup(service.spec.labels, ingress.HTTP_PORT)
        is_router = port and ingress.is_router(service.spec)
        for task in view.tasks_of_service(service.id) if is_router else ():
            node = view.get(Node, task.node_id) if is_serving(task) and task.node_id else None
            if node is not None and node.description.ip_address:
                found.append((node.description.address, int(port or 0)))
    return tuple(found)


def plan(view: View, settings: Settings, now_ns: int) -> Plan:
    """Lists the certificates to order now, and determines when the next ones are due."""
    known = dict(_by_host(view.all(Secret)))
    due: dict[str, Secret | None] = {}
    later: list[int] = []
    owners = _wanted(view)
    for host in owners:
        secret = known.get(host)
        if secret is None and f"*.{host.partition('.')[2]}" in known:
            continue
        next_ns = now_ns if secret is None else _next_ns(secret, settings, now_ns)
        if next_ns is None:
            continue
        if next_ns <= now_ns:
            due[host] = secret
        else:
            later.append(next_ns)
    most_urgent = sorted(due, key=lambda host: (_urgency(due[host], settings, now_ns), host))
    return Plan({host: due[host] for host in most_urgent}, min(later, default=None), owners)


def _urgency(secret: Secret | None, settings: Settings, now_ns: int) -> tuple[int, int]:
    """Sorts hosts without a valid certificate first, and of them those that have failed least. The
    others follow by how long theirs is valid."""
    if secret is None:
        return 0, 0
    labels = secret.spec.labels
    expires_ns = int(lookup(labels, ingress.EXPIRES_NS) or 0) if is_of(secret, settings) else 0
    return max(0, expires_ns - now_ns), int(lookup(labels, ingress.FAILURES) or 0)


def remove_obsolete(tx: Transaction, now_ns: int) -> None:
    """Remove what is stored about hosts that no service has any more, once their certificates have
    ended: a service may come back soon."""
    wanted = _wanted(tx)
    for host, row in list(_by_host(tx.all(Secret))):
        is_users = lookup(row.spec.labels, ingress.NEXT_NS) is None
        expires_ns = int(lookup(row.spec.labels, ingress.EXPIRES_NS) or 0)
        if host not in wanted and not is_users and expires_ns <= now_ns:
            tx.remove(Secret, row.id)


def _wanted(view: View) -> dict[str, str]:
    """The hosts that need a certificate, with their owners."""
    found: dict[str, str] = {}
    for service in view.all(Service):
        for host in () if service.is_removing else routing_of(service.spec).secured:
            found[host] = service.owner if found.get(host, service.owner) == service.owner else ""
    return found


def is_first(secret: Secret | None) -> bool:
    """Whether a host has never had a certificate."""
    return secret is None or lookup(secret.spec.labels, ingress.EXPIRES_NS) is None


class Turns:
    """When deployers may order certificates for new hosts."""

    def __init__(self) -> None:
        # The time at which each will have had enough.
        self._until: dict[str, float] = {}

    def wait_s(self, owner: str, now: float) -> float:
        """How long a deployer's next order has to wait."""
        return max(self._until.get(owner, 0.0) - now, 0.0)

    def began(self, owner: str, now: float) -> None:
        """Count an order."""
        earliest = now - (ORDERS_AT_ONCE - 1) * ORDER_PERIOD_S
        self._until[owner] = max(self._until.get(owner, 0.0), earliest) + ORDER_PERIOD_S


def _by_host(secrets: Iterable[Secret]) -> Iterator[tuple[str, Secret]]:
    return ((host, each) for each in secrets if (host := lookup(each.spec.labels, ingress.HOST)))


def _next_ns(secret: Secret, settings: Settings, now_ns: int) -> int | None:
    text = lookup(secret.spec.labels, ingress.NEXT_NS)
    if text is None:
        return None
    # One of another authority, such as one for tests, is replaced at once.
    return int(text) if is_of(secret, settings) else now_ns


def is_of(secret: Secret, settings: Settings) -> bool:
    """Whether a host's secret is from this authority."""
    return lookup(secret.spec.labels, ingress.ACME_SERVER) == settings.server


# ------------------------------------------------------------------------------- what is stored


def store(tx: Transaction, secret_id: SecretId, host: str, data: bytes | None, own: Pairs) -> None:
    """Write what is known of a host. `data` None keeps an earlier certificate."""
    before = next((row for name, row in _by_host(tx.all(Secret)) if name == host), None)
    if before is not None and lookup(before.spec.labels, ingress.NEXT_NS) is None:
        return  # A user has stored another one meanwhile.
    labels = dict(own)
    if before is None:
        spec = SecretSpec(name=f"ingress-{host.replace('*', 'any')}", data=data or b"")
        labels[ingress.HOST] = host
        tx.create(Secret(id=secret_id, name=spec.name, spec=replace(spec, labels=pairs(labels))))
        return
    kept = {ingress.HOST: host}
    expires = lookup(before.spec.labels, ingress.EXPIRES_NS)
    if data is None and expires is not None:
        kept[ingress.EXPIRES_NS] = expires
    spec = replace(before.spec, labels=pairs({**kept, **labels}))
    tx.update(replace(before, spec=spec if data is None else replace(spec, data=data)))


def issued(certificate: Certificate, settings: Settings, now_ns: int) -> Pairs:
    """The labels of a new or checked certificate."""
    return pairs(
        {
            ingress.EXPIRES_NS: str(certificate.expires_ns),
            ingress.NEXT_NS: str(certificate.next_ns(now_ns)),
            ingress.ACME_SERVER: settings.server,
        }
    )


def failed(secret: Secret | None, settings: Settings, why: str, now_ns: int) -> Pairs:
    """The labels of a host whose order has failed. Pauses double with each failure."""
    before = lookup(secret.spec.labels, ingress.FAILURES) if secret is not None else None
    failures = int(before or 0) + 1
    pause_ns = FIRST_PAUSE_NS
    if failures > 1:
        pause_ns = int(backoff_delay(failures - 2, SECOND_PAUSE_NS, LONGEST_PAUSE_NS))
    shown = "".join(char if char.isprintable() else " " for char in why)[:PROBLEM_LIMIT]
    return pairs(
        {
            ingress.FAILURES: str(failures),
            ingress.PROBLEM: shown,
            ingress.NEXT_NS: str(now_ns + pause_ns),
            ingress.ACME_SERVER: settings.server,
        }
    )


def account(view: View, settings: Settings) -> bytes | None:
    """The account at this authority, if there is one."""
    row = view.named(Secret, _ACCOUNT)
    if row is None or lookup(row.spec.labels, ingress.ACME_SERVER) != settings.server:
        return None
    return row.spec.data


def store_account(tx: Transaction, secret_id: SecretId, settings: Settings, data: bytes) -> None:
    """Store the account at this authority, instead of any other."""
    before = tx.named(Secret, _ACCOUNT)
    if before is not None:
        tx.remove(Secret, before.id)
    labels = pairs({ingress.ACME_SERVER: settings.server})
    spec = SecretSpec(name=_ACCOUNT, data=data, labels=labels)
    tx.create(Secret(id=secret_id, name=spec.name, spec=spec))


def store_challenge(tx: Transaction, secret_id: SecretId, token: str, answer: str) -> None:
    """Store the answer that routers give to an authority."""
    labels = pairs({ingress.CHALLENGE: token})
    spec = SecretSpec(name=f"ingress-challenge-{token}", data=answer.encode(), labels=labels)
    tx.create(Secret(id=secret_id, name=spec.name, spec=spec))


def remove_challenges(tx: Transaction, tokens: Iterable[str] | None = None) -> None:
    """Remove the answers for these tokens, or (None) all."""
    for row in list(tx.all(Secret)):
        token = ingress.challenge_of(row)
        if token is not None and (tokens is None or token in tokens):
            tx.remove(Secret, row.id)
