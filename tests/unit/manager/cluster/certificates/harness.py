"""The certificate reconciler with a store and a fake CA, in simulated time."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

from skep.domain import ingress
from skep.domain.address import Address
from skep.domain.base import SECOND_NS, NodeId, ServiceId, lookup, pairs, replace
from skep.domain.rows.domains import IngressDomain
from skep.domain.rows.nodes import NodeDescription
from skep.domain.rows.objects import Object, Secret, Service, Task
from skep.domain.rows.states import TaskState
from skep.domain.spec.container import ContainerSpec
from skep.domain.spec.service import HttpRoute, RouteTls, RunSpec, ServiceSpec, TaskSpec
from skep.errors import Retryable
from skep.manager.cluster.certificates.actor import CertificateReconciler, Challenge
from skep.manager.cluster.certificates.core.plan import Certificate, Settings
from skep.manager.database.reconciler.loop import key_queue
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.database.store.store import Store
from skep.runtime.env import Env
from tests.support.simulated import in_simulation
from tests.unit.manager.build import node, service, service_spec, task
from tests.unit.manager.fake_raft import FakeRaft

DAY_S = 24 * 3600
DOMAIN_ORDER_S = 80.0
WITH_ROUTER = NodeId("n1")
SERVER = "https://ca.example.org/dir"
CHAIN = "-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n"
KEY = "-----BEGIN PRIVATE KEY-----\nsecret\n-----END PRIVATE KEY-----\n"


class FakeAuthority:
    """A CA that issues 90-day certificates, or fails an order with the next entry of `problems`."""

    def __init__(self, env: Env, store: Store) -> None:
        self._env, self._store = env, store
        self.accounts = 0
        self.known: set[bytes] = set()
        self.issued: list[str] = []
        self.problems: list[str] = []
        self.suggested_s: float | None = None
        self.diagnosis = ""
        self.running: list[IngressDomain] = []
        self.is_dns_broken = False

    async def register(self, settings: Settings, account: bytes | None) -> bytes:
        await asyncio.sleep(0.1)
        if account is None or account not in self.known:
            self.accounts += 1
            account = f"{settings.server}/{self.accounts}".encode()
            self.known.add(account)
        return account

    async def start_order(self, settings: Settings, account: bytes, host: str) -> Challenge:
        assert account.startswith(settings.server.encode())
        if account not in self.known:
            raise Retryable("no such account")
        return Challenge(token=f"token-{host}", key_authorization="answer", key=KEY, order=host)

    async def complete_order(
        self, settings: Settings, account: bytes, order: Challenge
    ) -> Certificate:
        # The challenge response must be available to the routers by now.
        responses = [row.spec.data for row in self._store.tables.all(Secret) if is_challenge(row)]
        assert b"answer" in responses
        if self.problems:
            raise Retryable(self.problems.pop(0))
        self.issued.append(order.order)
        return self._certificate(CHAIN.format(len(self.issued)), self._env.wall())

    async def order_domain(
        self, settings: Settings, account: bytes, domain: IngressDomain
    ) -> Certificate:
        assert account in self.known
        self.running.append(domain)
        try:
            await asyncio.sleep(DOMAIN_ORDER_S)
        finally:
            self.running.remove(domain)
        if self.is_dns_broken:
            raise Retryable("denied")
        if self.problems:
            raise Retryable(self.problems.pop(0))
        self.issued.append(f"*.{domain.id}")
        return self._certificate(CHAIN.format(len(self.issued)), self._env.wall())

    async def check(self, settings: Settings, account: bytes, chain: str, key: str) -> Certificate:
        (row,) = (row for row in self._store.tables.all(Secret) if chain.encode() in row.spec.data)
        expires_at_ns = int(lookup(row.spec.labels, ingress.EXPIRES_NS) or 0)
        return self._certificate(chain, expires_at_ns - 90 * DAY_S * SECOND_NS)

    async def wait_until_served(
        self, routers: tuple[Address, ...], order: Challenge, timeout_s: float
    ) -> None:
        assert routers == (("127.0.0.1", 80),)

    async def diagnose_host(self, host: str, order: Challenge) -> str:
        return self.diagnosis

    def _certificate(self, chain: str, valid_from_at_ns: int) -> Certificate:
        suggested = self.suggested_s
        return Certificate(
            chain=chain,
            key=KEY,
            valid_from_at_ns=valid_from_at_ns,
            expires_at_ns=valid_from_at_ns + 90 * DAY_S * SECOND_NS,
            renew_at_ns=None
            if suggested is None
            else valid_from_at_ns + int(suggested * SECOND_NS),
        )


def is_challenge(row: Secret) -> bool:
    return lookup(row.spec.labels, ingress.CHALLENGE) is not None


def router(server: str = SERVER) -> Service:
    ports = {ingress.HTTP_PORT: "80", ingress.HTTPS_PORT: "443"}
    labels = {ingress.ROUTER: "true", ingress.ACME_SERVER: server, **ports}
    run = RunSpec(command=("traefik",), container=ContainerSpec(network_mode="host"))
    spec = ServiceSpec(name="ingress", task=TaskSpec(run=run), labels=pairs(labels))
    return service("router", "ingress", spec=spec)


def router_task(*, is_running: bool) -> Task:
    row = task("r", TaskState.RUNNING if is_running else TaskState.STARTING, node_id=WITH_ROUTER)
    return replace(row, service_id=ServiceId("router"), service_name="ingress")


def shop(*hosts: str) -> Service:
    routes = tuple(HttpRoute(host=host, tls=RouteTls.AUTO) for host in hosts)
    return service(spec=service_spec(routes=routes))


class Harness:
    """The certificate reconciler with a store and a fake CA."""

    def __init__(self, env: Env) -> None:
        self.store = Store(env)
        FakeRaft(self.store)
        self.authority = FakeAuthority(env, self.store)
        self._env = env
        self._actor = CertificateReconciler(
            env, key_queue("certificates"), self.store, 1, self.authority
        )

    async def start(self, *services: Service, has_router: bool = True) -> None:
        router_node = node("n1", description=NodeDescription(hostname="n1", address="127.0.0.1"))
        await self.create(*services, router_node, router_task(is_running=has_router))
        self._env.spawn("certificates", self._actor.run())
        await asyncio.sleep(10.0)

    async def create(self, *rows: Object) -> None:
        def write(tx: Transaction) -> None:
            for row in rows:
                tx.create(row)

        await self.store.update(write)

    def secret(self, host: str) -> Secret:
        (secret,) = (
            row
            for row in self.store.tables.all(Secret)
            if lookup(row.spec.labels, ingress.HOST) == host
        )
        return secret

    def now_ns(self) -> int:
        return self._env.wall()

    def problem(self, host: str) -> str | None:
        return lookup(self.secret(host).spec.labels, ingress.PROBLEM)


def run_scenario(body: Callable[[Harness], Coroutine[Any, Any, None]]) -> None:
    async def run(env: Env) -> None:
        await body(Harness(env))

    in_simulation(run)
