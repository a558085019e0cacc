"""The leader orders certificates, renews them, and says what is in the way."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

import pytest

from skep.domain import ingress
from skep.domain.address import Address
from skep.domain.base import SECOND_NS, NodeId, SecretId, ServiceId, lookup, pairs, replace
from skep.domain.messages.control import WatchAction
from skep.domain.rows.nodes import NodeDescription
from skep.domain.rows.objects import Object, Secret, Service, Task, TaskStatus
from skep.domain.rows.states import TaskState
from skep.domain.spec.container import ContainerSpec
from skep.domain.spec.service import HttpRoute, RouteTls, RunSpec, ServiceSpec, TaskSpec
from skep.domain.spec.storage import SecretSpec
from skep.errors import Retryable
from skep.manager.certificates.actor import CertificateReconciler, Challenge
from skep.manager.certificates.core import plan
from skep.manager.certificates.core.plan import Certificate, Settings
from skep.manager.endpoints.core.routers import Routers
from skep.manager.reconciler.loop import key_queue
from skep.manager.store.core.command import Change
from skep.manager.store.core.transaction import Transaction
from skep.manager.store.store import Store
from skep.runtime.env import Env
from tests.support.simulated import in_simulation
from tests.unit.manager.build import node, service, service_spec, task
from tests.unit.manager.fake_raft import FakeRaft

DAY_S = 24 * 3600
WITH_ROUTER = NodeId("n1")
SERVER = "https://ca.example.org/dir"
CHAIN = "-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n"
KEY = "-----BEGIN PRIVATE KEY-----\nsecret\n-----END PRIVATE KEY-----\n"


class FakeAuthority:
    """Issues certificates for 90 days, unless `problems` has something for the next order."""

    def __init__(self, env: Env, store: Store) -> None:
        self._env, self._store = env, store
        self.accounts = 0
        self.issued: list[str] = []
        self.problems: list[str] = []
        self.suggested_s: float | None = None
        self.hindrance = ""

    async def register(self, settings: Settings) -> bytes:
        await asyncio.sleep(0.1)
        self.accounts += 1
        return settings.server.encode()

    async def start_order(self, settings: Settings, account: bytes, host: str) -> Challenge:
        assert account == settings.server.encode()
        return Challenge(token=f"token-{host}", key_authorization="answer", key=KEY, order=host)

    async def complete_order(
        self, settings: Settings, account: bytes, order: Challenge
    ) -> Certificate:
        # The routers have the answer by now.
        answers = [row.spec.data for row in self._store.tables.all(Secret) if is_challenge(row)]
        assert b"answer" in answers
        if self.problems:
            raise Retryable(self.problems.pop(0))
        self.issued.append(order.order)
        return self._certificate(CHAIN.format(len(self.issued)), self._env.wall())

    async def check(self, settings: Settings, account: bytes, chain: str, key: str) -> Certificate:
        (row,) = (row for row in self._store.tables.all(Secret) if chain.encode() in row.spec.data)
        expires_ns = int(lookup(row.spec.labels, ingress.EXPIRES_NS) or 0)
        return self._certificate(chain, expires_ns - 90 * DAY_S * SECOND_NS)

    async def wait_until_served(
        self, routers: tuple[Address, ...], order: Challenge, timeout_s: float
    ) -> None:
        assert routers == (("127.0.0.1", 80),)

    async def diagnose_host(self, host: str, order: Challenge) -> str:
        return self.hindrance

    def _certificate(self, chain: str, begins_ns: int) -> Certificate:
        suggested = self.suggested_s
        return Certificate(
            chain=chain,
            key=KEY,
            valid_from_at_ns=begins_ns,
            expires_at_ns=begins_ns + 90 * DAY_S * SECOND_NS,
            renew_at_ns=None if suggested is None else begins_ns + int(suggested * SECOND_NS),
        )


def is_challenge(row: Secret) -> bool:
    return lookup(row.spec.labels, ingress.CHALLENGE) is not None


def router(server: str = SERVER) -> Service:
    ports = {ingress.HTTP_PORT: "80", ingress.HTTPS_PORT: "443"}
    labels = {ingress.ROUTER: "true", ingress.ACME_SERVER: server, **ports}
    run = RunSpec(command=("traefik",), container=ContainerSpec(network_mode="host"))
    spec = ServiceSpec(name="ingress", task=TaskSpec(run=run), labels=pairs(labels))
    return service("router", "ingress", spec=spec)


def of_router(*, is_running: bool) -> Task:
    row = task("r", TaskState.RUNNING if is_running else TaskState.STARTING, node_id=WITH_ROUTER)
    return replace(row, service_id=ServiceId("router"), service_name="ingress")


def shop(*hosts: str) -> Service:
    routes = tuple(HttpRoute(host=host, tls=RouteTls.AUTO) for host in hosts)
    return service(spec=service_spec(routes=routes))


class Scene:
    """The actor, with its store and an authority."""

    def __init__(self, env: Env) -> None:
        self.store = Store(env)
        FakeRaft(self.store)
        self.authority = FakeAuthority(env, self.store)
        self._env = env
        self._actor = CertificateReconciler(
            env, key_queue("certificates"), self.store, 1, self.authority
        )

    async def begin(self, *services: Service, has_router: bool = True) -> None:
        at = node("n1", description=NodeDescription(hostname="n1", address="127.0.0.1"))
        await self.create(*services, at, of_router(is_running=has_router))
        self._env.spawn("certificates", self._actor.run())
        await asyncio.sleep(10.0)

    async def create(self, *rows: Object) -> None:
        def write(tx: Transaction) -> None:
            for row in rows:
                tx.create(row)

        await self.store.update(write)

    def secret(self, host: str) -> Secret:
        (found,) = (
            row
            for row in self.store.tables.all(Secret)
            if lookup(row.spec.labels, ingress.HOST) == host
        )
        return found

    def now_ns(self) -> int:
        return self._env.wall()

    def problem(self, host: str) -> str | None:
        return lookup(self.secret(host).spec.labels, ingress.PROBLEM)


def play(body: Callable[[Scene], Coroutine[Any, Any, None]]) -> None:
    async def run(env: Env) -> None:
        await body(Scene(env))

    in_simulation(run)


def test_each_host_gets_a_certificate_by_one_account() -> None:
    async def body(scene: Scene) -> None:
        await scene.begin(router(), shop("a.org", "b.org"))
        assert sorted(scene.authority.issued) == ["a.org", "b.org"]
        assert scene.authority.accounts == 1
        assert scene.secret("a.org").spec.data.startswith(KEY.encode())
        assert not any(map(is_challenge, scene.store.tables.all(Secret)))

    play(body)


def test_many_hosts_of_one_deployer_leave_orders_for_others() -> None:
    """Authorities limit the orders of an account, which is the whole cluster's."""

    async def body(env: Env) -> None:
        scene = Scene(env)
        many = replace(shop(*(f"a{n:03}.example.org" for n in range(200))), owner="dora")
        own = replace(shop("z.example.org"), id=ServiceId("s2"), name="own")
        await scene.begin(router(), many)
        await asyncio.sleep(600.0)
        first = len(scene.authority.issued)
        assert plan.ORDER_BURST <= first <= plan.ORDER_BURST + 6
        await scene.create(own)
        await asyncio.sleep(10.0)
        assert "z.example.org" in scene.authority.issued
        await asyncio.sleep(3 * 3600.0)
        assert 140 < len(scene.authority.issued) < 160

    in_simulation(body, range(1))


def test_without_an_authority_nothing_is_ordered() -> None:
    async def body(scene: Scene) -> None:
        await scene.begin(shop("a.org"))
        assert list(scene.store.tables.all(Secret)) == []

    play(body)


@pytest.mark.parametrize(("suggested_days", "renewed_day"), [(None, 60), (30, 30)])
def test_a_certificate_is_renewed_in_time(suggested_days: int | None, renewed_day: int) -> None:
    async def body(scene: Scene) -> None:
        if suggested_days is not None:
            scene.authority.suggested_s = suggested_days * DAY_S
        await scene.begin(router(), shop("a.org"))
        await asyncio.sleep((renewed_day - 1) * DAY_S)
        assert len(scene.authority.issued) == 1
        await asyncio.sleep(DAY_S)
        assert len(scene.authority.issued) == 2

    play(body)


def test_a_failed_order_is_repeated_after_growing_pauses() -> None:
    async def body(scene: Scene) -> None:
        scene.authority.problems = ["no such name"] * 3
        scene.authority.hindrance = "no address is known"
        await scene.begin(router(), shop("a.org"))
        assert scene.problem("a.org") == "no such name; no address is known"
        # After 1, 5 and 10 minutes.
        await asyncio.sleep(15 * 60)
        assert scene.authority.issued == []
        await asyncio.sleep(2 * 60)
        assert scene.authority.issued == ["a.org"]
        assert scene.problem("a.org") is None

    play(body)


def test_hosts_without_a_valid_certificate_come_first() -> None:
    """Only a few orders run at a time, and those that come last may have to wait for long."""

    async def body(scene: Scene) -> None:
        now_ns = scene.now_ns()
        known = {"a": DAY_S, "b": 2 * DAY_S, "c": -DAY_S, "d": DAY_S // 2, "e": None}
        for name, left_s in known.items():
            labels = {
                **{ingress.HOST: name, ingress.ACME_SERVER: SERVER, ingress.NEXT_NS: "1"},
                ingress.EXPIRES_NS: "0" if left_s is None else str(now_ns + left_s * SECOND_NS),
                ingress.FAILURES: "3" if left_s is None else "0",
            }
            spec = SecretSpec(name=f"ingress-{name}", labels=pairs(labels))
            await scene.create(Secret(id=SecretId(name), name=spec.name, spec=spec))
        await scene.create(shop(*known, "new", "newer"))
        due = plan.plan(scene.store.tables, Settings(SERVER), now_ns).due
        assert list(due) == ["c", "new", "newer", "e", "d", "a", "b"]

    play(body)


def test_nothing_is_ordered_before_a_router_runs() -> None:
    async def body(scene: Scene) -> None:
        await scene.begin(router(), shop("a.org"), has_router=False)
        await asyncio.sleep(DAY_S)
        assert scene.authority.issued == []
        starting = scene.store.tables.get(Task, "r")
        assert starting is not None
        running = replace(starting, status=TaskStatus(state=TaskState.RUNNING))
        await scene.store.update(lambda tx: tx.update(running))
        await asyncio.sleep(10.0)
        assert scene.authority.issued == ["a.org"]

    play(body)


def test_what_no_service_needs_is_removed_after_its_end() -> None:
    async def body(scene: Scene) -> None:
        await scene.begin(router(), shop("a.org"))
        present = scene.store.tables.get(Service, "s1")
        assert present is not None
        await scene.store.update(lambda tx: tx.update(replace(present, spec=service_spec())))
        await asyncio.sleep(80 * DAY_S)
        assert scene.secret("a.org")
        await asyncio.sleep(11 * DAY_S)
        await scene.create(service("other", "other"))
        await asyncio.sleep(1.0)
        names = [row.name for row in scene.store.tables.all(Secret)]
        assert names == ["ingress-account"]

    play(body)


def test_a_removed_secret_is_ordered_again_at_once() -> None:
    async def body(scene: Scene) -> None:
        scene.authority.problems = ["no such name"]
        await scene.begin(router(), shop("a.org"))
        await scene.store.update(lambda tx: tx.remove(Secret, scene.secret("a.org").id))
        await asyncio.sleep(10.0)
        assert scene.authority.issued == ["a.org"]

    play(body)


def test_a_failed_renewal_keeps_the_certificate() -> None:
    async def body(scene: Scene) -> None:
        await scene.begin(router(), shop("a.org"))
        before = scene.secret("a.org")
        scene.authority.problems = ["too many requests"] * 100
        await asyncio.sleep(60 * DAY_S)
        after = scene.secret("a.org")
        assert scene.problem("a.org") == "too many requests"
        assert after.spec.data == before.spec.data
        expires = lookup(before.spec.labels, ingress.EXPIRES_NS)
        assert lookup(after.spec.labels, ingress.EXPIRES_NS) == expires
        scene.authority.problems.clear()
        await asyncio.sleep(DAY_S)
        assert scene.authority.issued == ["a.org", "a.org"]

    play(body)


def test_another_authority_replaces_all_certificates() -> None:
    async def body(scene: Scene) -> None:
        await scene.begin(router("https://staging.example.org/dir"), shop("a.org"))
        present = scene.store.tables.get(Service, "router")
        assert present is not None
        await scene.store.update(lambda tx: tx.update(replace(present, spec=router().spec)))
        await asyncio.sleep(10.0)
        assert scene.authority.issued == ["a.org", "a.org"]
        assert scene.authority.accounts == 2

    play(body)


def test_a_users_own_certificate_is_left_alone() -> None:
    async def body(scene: Scene) -> None:
        labels = pairs({ingress.HOST: "*.a.org"})
        spec = SecretSpec(name="own", data=(KEY + CHAIN).encode(), labels=labels)
        await scene.create(Secret(id=SecretId("own"), name="own", spec=spec))
        await scene.begin(router(), shop("www.a.org"))
        await asyncio.sleep(100 * DAY_S)
        assert scene.authority.issued == []

    play(body)


def test_a_wildcard_name_needs_a_users_own_certificate() -> None:
    async def body(scene: Scene) -> None:
        labels = {
            "traefik.http.routers.a.rule": "HostRegexp(`.+`)",
            "traefik.http.routers.a.tls.domains[0].main": "*.a.org",
        }
        await scene.begin(router(), service(spec=service_spec(labels=pairs(labels))))
        assert "wildcard" in (scene.problem("*.a.org") or "")

    play(body)


def test_labels_alone_make_no_router() -> None:
    """All who may deploy a stack can write them."""

    async def body(scene: Scene) -> None:
        real = router()
        labels = pairs({**dict(real.spec.labels), ingress.ACME_SERVER: "https://evil.example.org"})
        other = replace(real, id=ServiceId("a"), name="a", spec=service_spec("a", labels=labels))
        await scene.create(other, real, replace(of_router(is_running=True), service_id=other.id))
        tables = scene.store.tables
        assert plan.settings_of(tables) is None
        assert plan.router_addresses(tables) == ()
        routers = Routers()
        routers.reset(tables)
        assert routers.files_for(WITH_ROUTER) is None

    play(body)


def test_a_service_that_is_no_router_any_more_gets_no_keys() -> None:
    async def body(scene: Scene) -> None:
        await scene.begin(router())
        tables, routers = scene.store.tables, Routers()
        routers.reset(tables)
        now = replace(router(), spec=service_spec("ingress"))
        change = Change(version=1, action=WatchAction.UPDATE, row=now, old=router())
        assert routers.apply(tables, [change])
        assert routers.files_for(WITH_ROUTER) is None

    play(body)


def test_only_managers_answer_challenges() -> None:
    labels = pairs({ingress.CHALLENGE: "token"})
    answer = Secret(id=SecretId("s"), name="s", spec=SecretSpec(name="s", labels=labels))
    assert ingress.challenge_of(answer) == "token"
    assert ingress.challenge_of(replace(answer, stack="shop")) is None


def test_certificates_go_only_to_nodes_with_a_router() -> None:
    async def body(scene: Scene) -> None:
        routers = Routers()
        await scene.begin(router(), shop("a.org"))
        without = NodeId("n2")
        await scene.create(task(node_id=without))
        routers.reset(scene.store.tables)
        files = routers.files_for(WITH_ROUTER)
        assert files is not None
        assert [each.key for each in files.certificates] == [KEY]
        assert files.ports == (80, 443)
        assert "secret" not in repr(files)
        assert routers.files_for(without) is None

    play(body)
