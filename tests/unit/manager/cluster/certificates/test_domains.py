"""A domain gets one certificate through DNS-01, in place of the certificates of its hosts."""

from __future__ import annotations

import asyncio
import json
from typing import Any

import pytest

from skep.client.hosts import describe_certificate, list_hosts
from skep.domain import ingress
from skep.domain.base import SECOND_NS, ClusterId, SecretId, lookup, pairs, replace
from skep.domain.messages.control import RemoveRequest
from skep.domain.messages.files import RetryCertificatesRequest
from skep.domain.rows.domains import AddDomainRequest, IngressDomain
from skep.domain.rows.objects import Cluster, Secret, Service
from skep.domain.spec.storage import SecretSpec
from skep.errors import CallError, Rejected
from skep.manager.cluster.certificates.core import domains, plan
from skep.manager.cluster.certificates.core.lego_output import describe_failure
from skep.manager.controllers.notifications.core.conditions import State
from skep.manager.controllers.notifications.core.infrastructure import observe_certificates
from skep.manager.workloads.resources.core.files import to_secret_view
from tests.unit.manager.cluster.certificates.harness import (
    DAY_S,
    DOMAIN_ORDER_S,
    Harness,
    router,
    run_scenario,
    shop,
)

TOKEN = "canary+token/1="
REQUEST = AddDomainRequest(
    request_id="r", name="a.org", provider="desec", credentials=(("DESEC_TOKEN", TOKEN),)
)
SUBJECT = ingress.domain_subject("a.org")
ORDERED_S = DOMAIN_ORDER_S + 5


async def add(harness: Harness, **changes: Any) -> None:
    request, new_id = replace(REQUEST, **changes), f"id{harness.store.version}"
    await harness.store.update(lambda tx: domains.add_domain(tx, request, lambda: new_id))


async def remove(harness: Harness) -> None:
    request = RemoveRequest(request_id="r", ref="a.org")
    await harness.store.update(lambda tx: domains.remove_domain(tx, request))


def describe_hosts(harness: Harness) -> tuple[dict[str, tuple[str, str]], list[str]]:
    view = harness.store.tables
    secrets = map(to_secret_view, view.all(Secret))
    rows, notes = list_hosts(view.all(Service), secrets, harness.now_ns() / SECOND_NS)
    return {row.host: (describe_certificate(row), row.problem) for row in rows}, list(notes)


def observe_order(harness: Harness) -> tuple[State, list[str]]:
    conditions = observe_certificates(harness.store.tables, harness.now_ns())
    (condition,) = (row for row in conditions if row.key == "certificate/order/a.org")
    return condition.state, list(condition.describe())[:1]


def test_covered_hosts_order_nothing_even_while_the_domain_is_pending() -> None:
    async def body(harness: Harness) -> None:
        await harness.start(router())
        await add(harness)
        await harness.create(shop("a.org", "pr-1.a.org", "deep.b.a.org", "nota.org"))
        await asyncio.sleep(10.0)
        assert sorted(harness.authority.issued) == ["deep.b.a.org", "nota.org"]
        hosts, notes = describe_hosts(harness)
        assert hosts["*.a.org"] == hosts["a.org"] == ("none (DNS: desec)", "")
        assert notes == [
            "deep.b.a.org needs a separate certificate, because *.a.org covers only one level; "
            "see 'skep ingress domain add b.a.org'"
        ]
        await asyncio.sleep(ORDERED_S)
        assert harness.authority.issued[2:] == ["*.a.org"]
        assert describe_hosts(harness)[0]["pr-1.a.org"][0].startswith("until ")
        assert TOKEN not in repr([(row, row.spec.data) for row in harness.store.tables.all(Secret)])

    run_scenario(body)


@pytest.mark.slow
def test_host_renews_its_certificate_while_the_domain_fails() -> None:
    async def body(harness: Harness) -> None:
        await harness.start(router(), shop("shop.a.org"))
        harness.authority.is_dns_broken = True
        await add(harness)
        await asyncio.sleep(61 * DAY_S)
        assert harness.authority.issued == ["shop.a.org"] * 2

    run_scenario(body)


def test_host_certificate_is_removed_once_the_domain_has_one() -> None:
    """The router prefers a host's certificate, even if it is from a previous CA."""

    async def body(harness: Harness) -> None:
        await harness.start(router(), shop("shop.a.org"))
        for _ in range(2):
            # The second time, the domain still has a certificate, but may be unable to renew it.
            await add(harness)
            await asyncio.sleep(10.0)
            assert harness.secret("shop.a.org").spec.data
            await asyncio.sleep(ORDERED_S)
            assert plan.find_secret(harness.store.tables, "shop.a.org") is None
            await remove(harness)
            await asyncio.sleep(10.0)

    run_scenario(body)


def test_own_wildcard_certificate_next_to_a_domain_is_reported() -> None:
    async def body(harness: Harness) -> None:
        spec = SecretSpec(name="own", data=b"x", labels=((ingress.HOST, "*.a.org"),))
        await harness.create(Secret(id=SecretId("own"), name=spec.name, spec=spec))
        await harness.start(router())
        await add(harness)
        assert describe_hosts(harness)[1] == []
        await asyncio.sleep(ORDERED_S)
        assert describe_hosts(harness)[1] == [
            "*.a.org has two certificates, and the router serves either; remove yours with "
            "'skep secret rm own'"
        ]

    run_scenario(body)


def test_failed_order_is_reported_and_retried_and_keeps_the_certificate() -> None:
    async def body(harness: Harness) -> None:
        await harness.start(router())
        await add(harness)
        assert observe_order(harness) == (State.UNKNOWN, [])
        await asyncio.sleep(ORDERED_S)
        data = harness.secret(SUBJECT).spec.data
        harness.authority.problems = ["denied"]
        await add(harness, credentials=())
        await asyncio.sleep(ORDERED_S)
        assert harness.secret(SUBJECT).spec.data == data
        assert observe_order(harness) == (State.FAILING, ["denied"])
        assert describe_hosts(harness)[0]["*.a.org"][1] == "denied"
        request = RetryCertificatesRequest(request_id="r")
        response = await harness.store.update(lambda tx: plan.retry_certificates(tx, request))
        assert response.hosts == (SUBJECT,)
        await asyncio.sleep(ORDERED_S)
        assert harness.secret(SUBJECT).spec.data != data
        assert observe_order(harness) == (State.HEALTHY, [])

    run_scenario(body)


def test_changing_or_removing_a_domain_ends_its_order() -> None:
    async def body(harness: Harness) -> None:
        await harness.start(router())
        for provider in ("desec", "pdns"):
            await add(harness, provider=provider)
            await asyncio.sleep(5.0)
            assert [row.provider for row in harness.authority.running] == [provider]
        await remove(harness)
        await asyncio.sleep(5.0)
        assert not harness.authority.running
        assert [row.name for row in harness.store.tables.all(Secret)] == ["ingress-account"]

    run_scenario(body)


def test_removed_domain_keeps_its_certificate_while_hosts_order_again() -> None:
    async def body(harness: Harness) -> None:
        await harness.start(router())
        await add(harness)
        await harness.create(shop("shop.a.org"))
        await asyncio.sleep(ORDERED_S)
        await remove(harness)
        await asyncio.sleep(10.0)
        assert harness.authority.issued == ["*.a.org", "shop.a.org"]
        assert harness.secret(SUBJECT).spec.data
        assert list(describe_hosts(harness)[0]) == ["shop.a.org"]

    run_scenario(body)


def test_slow_domains_do_not_delay_hosts() -> None:
    async def body(harness: Harness) -> None:
        await harness.start(router())
        for number in range(6):
            await add(harness, name=f"a{number}.org")
        await harness.create(shop("b.org"))
        await asyncio.sleep(10.0)
        assert (harness.authority.issued, len(harness.authority.running)) == (["b.org"], 4)

    run_scenario(body)


def test_secrets_can_neither_forge_a_domain_nor_take_its_name() -> None:
    async def body(harness: Harness) -> None:
        labels = {
            ingress.HOST: ingress.domain_subject("b.org"),
            ingress.DNS_PROVIDER: "desec",
            ingress.NEXT_NS: ingress.RETRY_NOW,
            ingress.EXPIRES_NS: str(2**62),
        }
        spec = SecretSpec(name="ingress-any.a.org", data=b"x", labels=pairs(labels))
        await harness.create(Secret(id=SecretId("forged"), name=spec.name, spec=spec))
        await harness.start(router(), shop("shop.b.org"))
        await add(harness)
        await asyncio.sleep(ORDERED_S)
        assert harness.authority.issued == ["shop.b.org", "*.a.org"]
        assert lookup(harness.secret(SUBJECT).spec.labels, ingress.EXPIRES_NS)

    run_scenario(body)


def test_domain_requires_a_ca_and_upgraded_managers() -> None:
    async def body(harness: Harness) -> None:
        await harness.start()
        with pytest.raises(CallError, match="enabled without --certificates"):
            await add(harness)
        await harness.create(router(), Cluster(id=ClusterId("c"), block=64, feature_level=1))
        with pytest.raises(CallError, match="all managers to be upgraded"):
            await add(harness)
        assert not harness.store.tables.count(IngressDomain)

    run_scenario(body)


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"name": "*.a.org"}, "omit '\\*.'"),
        ({"name": "org"}, "is not a domain"),
        ({"name": "192.0.2.1"}, "is not a domain"),
        ({"name": "../a.org"}, "is not a domain"),
        ({"provider": "exec"}, "runs a command"),
        ({"provider": "EXEC"}, "must be one of the codes"),
        ({"provider": "manual"}, "waits for a user"),
        ({"credentials": (("DESEC_TOKEN_FILE", TOKEN),)}, "cannot read the manager's files"),
        ({"credentials": (("OCI_PRIVATE_KEY_PATH", TOKEN),)}, "cannot read the manager's files"),
        ({"credentials": ((TOKEN, ""),)}, "as NAME=VALUE"),
        ({"credentials": (("DESEC_TOKEN", f"{TOKEN}\0"),)}, "as NAME=VALUE"),
        ({"credentials": (("DESEC_TOKEN", TOKEN * 4000),)}, "must not exceed"),
        ({"resolvers": ("--other",)}, "resolvers: "),
        ({"resolvers": ("9.9.9.9:0",)}, "resolvers: "),
    ],
)
def test_invalid_requests_are_rejected(changes: dict[str, Any], message: str) -> None:
    domains.check_request(replace(REQUEST, resolvers=("9.9.9.9", "[2001:db8::1]:53")))
    with pytest.raises(Rejected, match=message) as rejection:
        domains.check_request(request := replace(REQUEST, **changes))
    assert "canary" not in f"{rejection.value} {request!r}"


@pytest.mark.parametrize(
    ("detail", "expected"),
    [
        (f"invalid token {TOKEN}", "invalid token $DESEC_TOKEN"),
        ("GET /canary%2Btoken%2F1%3D/zones", "GET /$DESEC_TOKEN/zones"),
        ('Get "https://u:canary@dns.test/v1?sig=canary": EOF', 'Get "https://dns.test/v1": EOF'),
        ("pin 401 for a.org: 4012, canary-part", "pin $PIN for a.org: 4012, $TOKENS"),
    ],
)
def test_failure_has_its_cause_but_no_credentials(detail: str, expected: str) -> None:
    credentials = (*REQUEST.credentials, ("PIN", "401"), ("TOKENS", "a.org:canary-part"))
    output = (
        f"2027/01/04 10:00:00 [INFO] using {TOKEN}\n"
        "2027/01/04 10:00:01 Could not obtain certificates:\n"
        "\terror: one or more domains had a problem:\n"
        f"[*.a.org] [*.a.org] acme: error presenting token: {detail}\n"
    )
    domain = IngressDomain(id="a.org", provider="desec", credentials=credentials)
    assert describe_failure(output, domain) == (
        f"desec did not create the DNS record; check the credentials: {expected}"
    )


@pytest.mark.parametrize(
    ("detail", "cause"),
    [
        (f"invalid token {TOKEN}", "desec did not create the DNS record; check the credentials"),
        (
            "unexpected response for 'b.net.' [code=REFUSED]",
            "cannot find the domain's DNS zone; check the domain, its CNAME records and --resolver",
        ),
    ],
)
def test_failure_of_lego_5_has_its_cause_once(detail: str, cause: str) -> None:
    problems = (
        f"[{host}: dns01: error presenting token ({host}): {detail}]"
        for host in ("*.a.org", "a.org")
    )
    error = f"obtain certificate: resolver: one or more domains had a problem: {' '.join(problems)}"
    records = ({"level": "INFO", "msg": TOKEN}, {"level": "ERROR", "msg": "Error", "error": error})
    output = "".join(f"{json.dumps(record)}\n" for record in records)
    domain = IngressDomain(id="a.org", provider="desec", credentials=REQUEST.credentials)
    assert describe_failure(output, domain) == f"{cause}: {detail.replace(TOKEN, '$DESEC_TOKEN')}"
