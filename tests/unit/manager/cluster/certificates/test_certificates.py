"""The leader orders and renews certificates, and reports why an order failed."""

from __future__ import annotations

import asyncio

import pytest

from skep.domain import ingress
from skep.domain.base import SECOND_NS, NodeId, SecretId, ServiceId, lookup, pairs, replace
from skep.domain.messages.control import WatchAction
from skep.domain.messages.files import RetryCertificatesRequest
from skep.domain.rows.objects import Secret, Service, Task, TaskStatus
from skep.domain.rows.states import TaskState
from skep.domain.spec.storage import SecretSpec
from skep.manager.cluster.certificates.core import plan
from skep.manager.cluster.certificates.core.plan import Settings
from skep.manager.database.store.core.command import Change
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.endpoints.core.routers import Routers
from skep.runtime.env import Env
from tests.support.simulated import in_simulation
from tests.unit.manager.build import service, service_spec, task
from tests.unit.manager.cluster.certificates.harness import (
    CHAIN,
    DAY_S,
    KEY,
    SERVER,
    WITH_ROUTER,
    Harness,
    is_challenge,
    router,
    router_task,
    run_scenario,
    shop,
)


def test_each_host_gets_a_certificate_from_one_account() -> None:
    async def body(harness: Harness) -> None:
        await harness.start(router(), shop("a.org", "b.org"))
        assert sorted(harness.authority.issued) == ["a.org", "b.org"]
        assert harness.authority.accounts == 1
        assert harness.secret("a.org").spec.data.startswith(KEY.encode())
        assert not any(map(is_challenge, harness.store.tables.all(Secret)))

    run_scenario(body)


@pytest.mark.slow
def test_one_deployer_cannot_exhaust_the_order_rate_limit() -> None:
    """CAs limit orders per account, and the whole cluster shares one account."""

    async def body(env: Env) -> None:
        harness = Harness(env)
        many = replace(shop(*(f"a{n:03}.example.org" for n in range(200))), owner="dora")
        own = replace(shop("z.example.org"), id=ServiceId("s2"), name="own")
        await harness.start(router(), many)
        await asyncio.sleep(600.0)
        first = len(harness.authority.issued)
        assert plan.ORDER_BURST <= first <= plan.ORDER_BURST + 6
        await harness.create(own)
        await asyncio.sleep(10.0)
        assert "z.example.org" in harness.authority.issued
        await asyncio.sleep(3 * 3600.0)
        assert 140 < len(harness.authority.issued) < 160

    in_simulation(body, range(1))


def test_nothing_is_ordered_without_a_ca() -> None:
    async def body(harness: Harness) -> None:
        await harness.start(shop("a.org"))
        assert list(harness.store.tables.all(Secret)) == []

    run_scenario(body)


@pytest.mark.slow
@pytest.mark.parametrize(("suggested_days", "renewed_day"), [(None, 60), (30, 30)])
def test_a_certificate_is_renewed_in_time(suggested_days: int | None, renewed_day: int) -> None:
    async def body(harness: Harness) -> None:
        if suggested_days is not None:
            harness.authority.suggested_s = suggested_days * DAY_S
        await harness.start(router(), shop("a.org"))
        await asyncio.sleep((renewed_day - 1) * DAY_S)
        assert len(harness.authority.issued) == 1
        await asyncio.sleep(DAY_S)
        assert len(harness.authority.issued) == 2

    run_scenario(body)


def test_failed_order_is_retried_with_backoff() -> None:
    async def body(harness: Harness) -> None:
        harness.authority.problems = ["no such name"] * 3
        harness.authority.diagnosis = "no address is known"
        await harness.start(router(), shop("a.org"))
        assert harness.problem("a.org") == "no such name; no address is known"
        # Retries are delayed by 1, 5 and 10 minutes.
        await asyncio.sleep(15 * 60)
        assert harness.authority.issued == []
        await asyncio.sleep(2 * 60)
        assert harness.authority.issued == ["a.org"]
        assert harness.problem("a.org") is None

    run_scenario(body)


@pytest.mark.slow
def test_certificate_is_renewed_after_the_ca_has_lost_the_account() -> None:
    async def body(harness: Harness) -> None:
        await harness.start(router(), shop("a.org", "b.org"))
        harness.authority.known.clear()
        await asyncio.sleep(61 * DAY_S)
        assert (len(harness.authority.issued), harness.authority.accounts) == (4, 2)

    run_scenario(body)


@pytest.mark.slow
def test_retry_orders_immediately_and_keeps_the_certificate() -> None:
    async def body(harness: Harness) -> None:
        async def retry() -> tuple[str, ...]:
            request = RetryCertificatesRequest(request_id="r")
            response = await harness.store.update(lambda tx: plan.retry_certificates(tx, request))
            await asyncio.sleep(10.0)
            return response.hosts

        await harness.start(router(), shop("a.org"))
        first = harness.secret("a.org").spec.data
        assert await retry() == ()
        harness.authority.problems = ["unavailable"] * 100
        await asyncio.sleep(63 * DAY_S)
        harness.authority.problems = ["still unavailable"]
        assert await retry() == ("a.org",)
        assert harness.problem("a.org") == "still unavailable"
        assert harness.secret("a.org").spec.data == first
        assert await retry() == ("a.org",)
        assert harness.problem("a.org") is None
        assert harness.secret("a.org").spec.data != first

    run_scenario(body)


def test_certificate_of_previous_ca_is_replaced_after_a_failed_order() -> None:
    async def body(harness: Harness) -> None:
        def change_ca(tx: Transaction) -> None:
            row = tx.get(Service, ServiceId("router"))
            assert row is not None
            tx.update(replace(row, spec=router("https://other.example.org/dir").spec))

        await harness.start(router(), shop("a.org"))
        harness.authority.problems = ["unavailable"]
        await harness.store.update(change_ca)
        await asyncio.sleep(120.0)
        assert harness.authority.issued == ["a.org", "a.org"]

    run_scenario(body)


def test_hosts_without_a_valid_certificate_come_first() -> None:
    """Only a few orders run concurrently, so the last hosts may have a long wait."""

    async def body(harness: Harness) -> None:
        now_ns = harness.now_ns()
        remaining_s_by_host = {"a": DAY_S, "b": 2 * DAY_S, "c": -DAY_S, "d": DAY_S // 2, "e": None}
        for name, left_s in remaining_s_by_host.items():
            labels = {
                **{ingress.HOST: name, ingress.ACME_SERVER: SERVER, ingress.NEXT_NS: "1"},
                ingress.EXPIRES_NS: "0" if left_s is None else str(now_ns + left_s * SECOND_NS),
                ingress.FAILURES: "3" if left_s is None else "0",
            }
            spec = SecretSpec(name=f"ingress-{name}", labels=pairs(labels))
            await harness.create(Secret(id=SecretId(name), name=spec.name, spec=spec))
        await harness.create(shop(*remaining_s_by_host, "new", "newer"))
        due = plan.plan(harness.store.tables, Settings(SERVER), now_ns).due
        assert list(due) == ["c", "new", "newer", "e", "d", "a", "b"]

    run_scenario(body)


def test_nothing_is_ordered_before_a_router_runs() -> None:
    async def body(harness: Harness) -> None:
        await harness.start(router(), shop("a.org"), has_router=False)
        await asyncio.sleep(DAY_S)
        assert harness.authority.issued == []
        starting = harness.store.tables.get(Task, "r")
        assert starting is not None
        running = replace(starting, status=TaskStatus(state=TaskState.RUNNING))
        await harness.store.update(lambda tx: tx.update(running))
        await asyncio.sleep(10.0)
        assert harness.authority.issued == ["a.org"]

    run_scenario(body)


def test_unused_certificate_is_removed_after_expiry() -> None:
    async def body(harness: Harness) -> None:
        await harness.start(router(), shop("a.org"))
        current = harness.store.tables.get(Service, "s1")
        assert current is not None
        await harness.store.update(lambda tx: tx.update(replace(current, spec=service_spec())))
        await asyncio.sleep(80 * DAY_S)
        assert harness.secret("a.org")
        await asyncio.sleep(11 * DAY_S)
        await harness.create(service("other", "other"))
        await asyncio.sleep(1.0)
        names = [row.name for row in harness.store.tables.all(Secret)]
        assert names == ["ingress-account"]

    run_scenario(body)


def test_removed_certificate_is_reordered_immediately() -> None:
    async def body(harness: Harness) -> None:
        harness.authority.problems = ["no such name"]
        await harness.start(router(), shop("a.org"))
        await harness.store.update(lambda tx: tx.remove(Secret, harness.secret("a.org").id))
        await asyncio.sleep(10.0)
        assert harness.authority.issued == ["a.org"]

    run_scenario(body)


@pytest.mark.slow
def test_a_failed_renewal_keeps_the_certificate() -> None:
    async def body(harness: Harness) -> None:
        await harness.start(router(), shop("a.org"))
        before = harness.secret("a.org")
        harness.authority.problems = ["too many requests"] * 100
        await asyncio.sleep(60 * DAY_S)
        after = harness.secret("a.org")
        assert harness.problem("a.org") == "too many requests"
        assert after.spec.data == before.spec.data
        expires = lookup(before.spec.labels, ingress.EXPIRES_NS)
        assert lookup(after.spec.labels, ingress.EXPIRES_NS) == expires
        harness.authority.problems.clear()
        await asyncio.sleep(DAY_S)
        assert harness.authority.issued == ["a.org", "a.org"]

    run_scenario(body)


def test_changing_ca_replaces_all_certificates() -> None:
    async def body(harness: Harness) -> None:
        await harness.start(router("https://staging.example.org/dir"), shop("a.org"))
        current = harness.store.tables.get(Service, "router")
        assert current is not None
        await harness.store.update(lambda tx: tx.update(replace(current, spec=router().spec)))
        await asyncio.sleep(10.0)
        assert harness.authority.issued == ["a.org", "a.org"]
        assert harness.authority.accounts == 2

    run_scenario(body)


def test_user_provided_certificate_is_not_replaced() -> None:
    async def body(harness: Harness) -> None:
        labels = pairs({ingress.HOST: "*.a.org"})
        spec = SecretSpec(name="own", data=(KEY + CHAIN).encode(), labels=labels)
        await harness.create(Secret(id=SecretId("own"), name="own", spec=spec))
        await harness.start(router(), shop("www.a.org"))
        await asyncio.sleep(100 * DAY_S)
        assert harness.authority.issued == []

    run_scenario(body)


def test_wildcard_domain_requires_user_provided_certificate() -> None:
    async def body(harness: Harness) -> None:
        labels = {
            "traefik.http.routers.a.rule": "HostRegexp(`.+`)",
            "traefik.http.routers.a.tls.domains[0].main": "*.a.org",
        }
        await harness.start(router(), service(spec=service_spec(labels=pairs(labels))))
        assert "wildcard" in (harness.problem("*.a.org") or "")

    run_scenario(body)


def test_labels_are_not_enough_to_make_a_service_a_router() -> None:
    """Anyone who can deploy a stack can set labels."""

    async def body(harness: Harness) -> None:
        real = router()
        labels = pairs({**dict(real.spec.labels), ingress.ACME_SERVER: "https://evil.example.org"})
        impostor = replace(real, id=ServiceId("a"), name="a", spec=service_spec("a", labels=labels))
        await harness.create(
            impostor, real, replace(router_task(is_running=True), service_id=impostor.id)
        )
        tables = harness.store.tables
        assert plan.settings_of(tables) is None
        assert plan.router_addresses(tables) == ()
        routers = Routers()
        routers.reset(tables)
        assert routers.files_for(WITH_ROUTER) is None

    run_scenario(body)


def test_former_router_gets_no_keys() -> None:
    async def body(harness: Harness) -> None:
        await harness.start(router())
        tables, routers = harness.store.tables, Routers()
        routers.reset(tables)
        updated = replace(router(), spec=service_spec("ingress"))
        change = Change(version=1, action=WatchAction.UPDATE, row=updated, old=router())
        assert routers.apply(tables, [change])
        assert routers.files_for(WITH_ROUTER) is None

    run_scenario(body)


def test_challenge_secret_owned_by_a_stack_is_ignored() -> None:
    labels = pairs({ingress.CHALLENGE: "token"})
    secret = Secret(id=SecretId("s"), name="s", spec=SecretSpec(name="s", labels=labels))
    assert ingress.challenge_of(secret) == "token"
    assert ingress.challenge_of(replace(secret, stack="shop")) is None


def test_certificates_go_only_to_nodes_with_a_router() -> None:
    async def body(harness: Harness) -> None:
        routers = Routers()
        await harness.start(router(), shop("a.org"))
        without_router = NodeId("n2")
        await harness.create(task(node_id=without_router))
        routers.reset(harness.store.tables)
        files = routers.files_for(WITH_ROUTER)
        assert files is not None
        assert [certificate.key for certificate in files.certificates] == [KEY]
        assert files.ports == (80, 443)
        assert "secret" not in repr(files)
        assert routers.files_for(without_router) is None

    run_scenario(body)
