"""Orders and renews certificates for the ingress router. Runs on the leader.

An order takes a few seconds: the CA issues a challenge, every router starts serving the response,
and the CA fetches it from one of them. An order for a domain takes minutes, because its challenges
are DNS records. A new leader restarts unfinished orders.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable, Hashable
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Protocol

from skep.domain import ingress
from skep.domain.address import Address
from skep.domain.base import SECOND_NS, SecretId
from skep.domain.rows.authority import split_pem
from skep.domain.rows.domains import IngressDomain
from skep.domain.rows.objects import Secret, Service, Task
from skep.errors import Retryable
from skep.manager.cluster.certificates.core import plan
from skep.manager.cluster.certificates.core.plan import Certificate, Settings
from skep.manager.database.reconciler.loop import Reconciler
from skep.manager.database.store.core.command import Change
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.database.store.store import OutcomeUnknown, Store
from skep.runtime.actor import Mailbox
from skep.runtime.env import Env

log = logging.getLogger(__name__)

# Maximum concurrent orders for hosts, and separately for domains, which are slow. CAs rate-limit
# requests, and clusters rarely add many hosts at once.
ORDERS_LIMIT = 4
# Routers pick up a new challenge in about a second. A router that is unreachable from this node
# delays an order by at most this long.
PROPAGATION_TIMEOUT_S = 15.0
_KEY = "certificates"


@dataclass(frozen=True)
class Challenge:
    """A pending order and its HTTP-01 challenge."""

    token: str
    """Token that the CA requests from the host."""
    key_authorization: str = field(repr=False)
    """Response that the CA expects."""
    key: str = field(repr=False)
    """Private key of the certificate."""
    order: Any = field(default=None, repr=False)
    """The CA client's state for the order."""


class CertificateAuthority(Protocol):
    """Client for a certificate authority (CA).

    All methods raise Retryable with a user-facing message on failure.
    """

    async def register(self, settings: Settings, account: bytes | None) -> bytes:
        """Return an account that the CA accepts, for use with the other methods.

        This is `account` if the CA still accepts it, and otherwise a new account.
        """

    async def start_order(self, settings: Settings, account: bytes, host: str) -> Challenge:
        """Start a certificate order and return its challenge."""

    async def complete_order(
        self, settings: Settings, account: bytes, order: Challenge
    ) -> Certificate:
        """Request validation of the challenge and return the issued certificate."""

    async def order_domain(
        self, settings: Settings, account: bytes, domain: IngressDomain
    ) -> Certificate:
        """Obtain a certificate for a domain and its wildcard. Canceling the call ends the order."""

    async def check(self, settings: Settings, account: bytes, chain: str, key: str) -> Certificate:
        """Return an existing certificate with its validity period and suggested renewal time."""

    async def wait_until_served(
        self, routers: tuple[Address, ...], order: Challenge, timeout_s: float
    ) -> None:
        """Wait until the routers serve the challenge response, or until the timeout expires."""

    async def diagnose_host(self, host: str, order: Challenge) -> str:
        """Fetch the challenge response from the host. Return an error message, or "" on success."""


class CertificateReconciler(Reconciler):
    """Reconciler that orders and renews certificates. A single key covers all hosts."""

    kinds = frozenset((Service, Secret, Task, IngressDomain))

    def __init__(
        self,
        env: Env,
        mailbox: Mailbox[Hashable],
        store: Store,
        term: int,
        authority: CertificateAuthority,
    ) -> None:
        super().__init__(env, mailbox, store, term)
        self._authority = authority
        self._orders: dict[str, asyncio.Task[None]] = {}
        # The settings with which the orders for domains were started.
        self._domains: dict[str, IngressDomain] = {}
        self._rate_limiter = plan.OrderRateLimiter()
        self._account_lock = asyncio.Lock()

    def keys_for(self, change: Change) -> tuple[Hashable, ...]:
        """Return the key if a service, a domain, a secret or a router task has changed.

        Services define the hosts, secrets have their schedules, and orders need a running router.
        """
        row = change.row
        return (_KEY,) if type(row) is not Task or row.service_name == ingress.SERVICE_NAME else ()

    def all_keys(self) -> tuple[Hashable, ...]:
        """Return the reconciler's only key."""
        return (_KEY,)

    async def started(self) -> None:
        """Remove the challenges left by a previous leader."""
        await self.update_if_due(plan.remove_challenges)
        await super().started()

    async def stopped(self) -> None:
        """Cancel all orders in progress."""
        await super().stopped()
        for order in self._orders.values():
            order.cancel()

    async def reconcile(self, key: Hashable) -> None:
        """Start the orders and renewal checks that are due."""
        tables, now_ns = self.store.tables, self.env.wall()
        for host, domain in self._domains.items():
            if tables.get(IngressDomain, domain.id) != domain:
                self._orders[host].cancel()
        settings = plan.settings_of(tables)
        if settings is None:
            return
        await self.update_if_due(partial(plan.remove_obsolete, settings=settings, now_ns=now_ns))
        current_plan, domains = plan.plan(tables, settings, now_ns), plan.domains_by_subject(tables)
        if current_plan.next_at_ns is not None:
            self.requeue_after(key, (current_plan.next_at_ns - now_ns) / SECOND_NS)
        for host, secret in current_plan.due.items():
            similar = sum((other in domains) == (host in domains) for other in self._orders)
            if host in self._orders or similar >= ORDERS_LIMIT:
                continue
            owner, now = current_plan.owners[host], self.env.now()
            if owner and plan.is_first_order(secret):
                # CA rate limits apply to the whole cluster, so limit each deployer's share.
                owner_orders = sum(
                    current_plan.owners.get(pending_host) == owner for pending_host in self._orders
                )
                if (wait_s := self._rate_limiter.wait_s(owner, now)) > 0:
                    self.requeue_after(key, wait_s)
                if wait_s > 0 or owner_orders >= ORDERS_LIMIT // 2:
                    continue
                self._rate_limiter.record_order(owner, now)
            if host in domains:
                self._domains[host] = domains[host]
            order = self._ensure_certificate(host, secret, settings)
            self._orders[host] = self.env.spawn(f"certificates/{host}", order)
            # A task that is canceled before it starts runs none of its code.
            self._orders[host].add_done_callback(partial(self._forget_order, host))

    def _forget_order(self, host: str, _: object) -> None:
        del self._orders[host]
        self._domains.pop(host, None)
        self.mailbox.send(_KEY)

    async def _ensure_certificate(
        self, host: str, secret: Secret | None, settings: Settings
    ) -> None:
        """Order a certificate or check the current one, and store the result."""
        try:
            try:
                certificate = await self._check_current(secret, settings)
                if certificate is None:
                    certificate = await self._order_certificate(host, settings)
                    log.info("host=%s certificate=issued", host)
                data = (certificate.key + certificate.chain).encode()
                labels = plan.issued_labels(certificate, settings, self.env.wall())
            except Retryable as error:
                log.warning("host=%s certificate=none why=%r", host, str(error))
                data, labels = (
                    None,
                    plan.failure_labels(secret, settings, str(error), self.env.wall()),
                )
            new_id, domain = SecretId(self.env.ids.new_id()), self._domains.get(host)

            def store(tx: Transaction) -> None:
                # The result says nothing about credentials that were set in the meantime.
                if domain is None or tx.get(IngressDomain, domain.id) == domain:
                    plan.store_host(tx, new_id, host, data, labels)

            await self._write(store)
        except (Retryable, OutcomeUnknown) as error:
            log.info("host=%s certificate=unsaved why=%s", host, error)

    async def _check_current(self, secret: Secret | None, settings: Settings) -> Certificate | None:
        """Return the current certificate, or None if it is missing or due for renewal."""
        account = plan.find_account(self.store.tables, settings)
        if secret is None or account is None or not plan.is_current(secret, settings):
            return None
        chain, key = split_pem(secret.spec.data)
        if not (chain and key):
            return None
        certificate = await self._authority.check(settings, account, chain, key)
        now_ns = self.env.wall()
        return certificate if certificate.next_check_at_ns(now_ns) > now_ns else None

    async def _order_certificate(self, host: str, settings: Settings) -> Certificate:
        if domain := self._domains.get(host):
            account = await self._ensure_account(settings)
            return await self._authority.order_domain(settings, account, domain)
        if host.startswith("*."):
            raise Retryable(
                "wildcard domains cannot be validated over HTTP; see 'skep ingress domain add'"
            )
        account = await self._ensure_account(settings)
        order = await self._authority.start_order(settings, account, host)
        new_id = SecretId(self.env.ids.new_id())
        await self._write(
            partial(
                plan.store_challenge,
                secret_id=new_id,
                token=order.token,
                key_authorization=order.key_authorization,
            )
        )
        try:
            await self._authority.wait_until_served(
                plan.router_addresses(self.store.tables), order, PROPAGATION_TIMEOUT_S
            )
            try:
                return await self._authority.complete_order(settings, account, order)
            except Retryable as error:
                # The name may resolve differently on this node, so the CA's error comes first.
                diagnosis = await self._authority.diagnose_host(host, order)
                raise Retryable(f"{error}; {diagnosis}" if diagnosis else str(error)) from None
        finally:
            # If this fails, the next leader removes the challenge.
            with contextlib.suppress(Retryable, OutcomeUnknown):
                await self._write(partial(plan.remove_challenges, tokens=(order.token,)))

    async def _ensure_account(self, settings: Settings) -> bytes:
        """Return the account. The CA may have deleted or deactivated it since the last order."""
        async with self._account_lock:
            stored = plan.find_account(self.store.tables, settings)
            account = await self._authority.register(settings, stored)
            if account != stored:
                log.info("ca=%s account=registered", settings.server)
                new_id = SecretId(self.env.ids.new_id())
                await self._write(
                    partial(plan.store_account, secret_id=new_id, settings=settings, data=account)
                )
            return account

    async def _write(self, write: Callable[[Transaction], object]) -> None:
        await self.store.update(write, term=self.term)
