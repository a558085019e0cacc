"""Tests for the limits on each account's metric series in the ingress router."""

from __future__ import annotations

import json

import pytest

from skep.domain.base import ServiceId, replace
from skep.domain.messages.endpoints import ServiceEndpoints
from skep.domain.messages.history import Subject
from skep.domain.metric_accounts import name_account
from skep.netproxy.router.core import series
from skep.netproxy.router.core.requests import RequestTotals
from skep.netproxy.router.core.scrape import Scrape
from skep.netproxy.router.core.series import PREVIEW_SERIES_LIMIT, SERIES_LIMIT, SeriesLimiter
from skep.netproxy.router.core.services import LocalPorts, Target, build_listing

PREVIEWS = name_account("dora", is_preview=True)


def routed(name: str, account: str, hosts: int = 1) -> ServiceEndpoints:
    labels = [("traefik.http.services.s.loadbalancer.server.port", "80")]
    for number in range(hosts):
        router = f"traefik.http.routers.r{number}"
        labels += [(f"{router}.rule", f"Host(`{name}{number}`)"), (f"{router}.entrypoints", "web")]
    return ServiceEndpoints(
        service_id=ServiceId(name),
        name=name,
        router_labels=tuple(labels),
        routed=(80,),
        account=account,
    )


def page(counts: dict[str, int], codes: int = 1) -> Scrape:
    """Return a scrape with this many series for each name suffix."""
    keys = (
        f'code="{200 + n % codes}",method="{n}",protocol="http",router="r0-{suffix}@swarm"'
        for suffix, count in counts.items()
        for n in range(count)
    )
    return Scrape(1.0, {key: [1] * 14 + [0] * 5 for key in keys})


def list_labels(limiter: SeriesLimiter, *services: ServiceEndpoints) -> dict[str, str]:
    targets = (Target(service, ("10.0.0.1",)) for service in services)
    listing = build_listing(targets, LocalPorts(1, 2), limiter=limiter)
    entries = json.loads(listing.responses["/services"])
    return {key: value for entry in entries for key, value in entry["Spec"]["Labels"].items()}


@pytest.mark.slow
def test_series_that_accumulate_are_reset_without_losing_requests() -> None:
    limiter, totals, web = SeriesLimiter(), RequestTotals(0), routed("web", "dora")
    assert not limiter.review(page({"web": SERIES_LIMIT}), [web], 0)
    totals.add(full := page({"web": SERIES_LIMIT + 1}), [web])
    assert limiter.review(full, [web], 1)
    assert "traefik.http.routers.r0-web~1.rule" in list_labels(limiter, web)
    totals.add(full := page({"web~1": SERIES_LIMIT + 1}), [web])
    assert limiter.review(full, [web], 1 + series.REGROWTH_S)
    assert not limiter.is_suspended(web)
    assert totals.report_live([web.service_id]).services[0].requests == 2 * (SERIES_LIMIT + 1)


def test_series_that_return_suspend_only_their_account_and_only_for_a_while() -> None:
    limiter, services = SeriesLimiter(), [routed("web", "dora"), routed("pr", PREVIEWS)]
    for now, suffix in enumerate(("pr", "pr~1")):
        limiter.review(page({"web": SERIES_LIMIT, suffix: PREVIEW_SERIES_LIMIT + 1}), services, now)
    assert [limiter.is_suspended(service) for service in services] == [False, True]
    labels = list_labels(limiter, *services)
    assert labels["traefik.http.routers.r0-pr~2.observability.metrics"] == "false"
    assert "traefik.http.routers.r0-web.observability.metrics" not in labels
    assert limiter.review(page({}), services, 1 + series.SUSPENSION_S)
    assert not limiter.is_suspended(services[1])


def test_services_that_depend_on_metrics_are_suspended_last() -> None:
    limiter, services = SeriesLimiter(), [routed(name, "dora") for name in ("web", *"abcdefgh")]
    limiter.record_dependents([ServiceId("web")], 0)
    limiter.review(page({"web": 1500, **dict.fromkeys("abcdefgh", 1000)}), services, 0)
    assert [service.name for service in services if not limiter.is_suspended(service)] == ["web"]


def test_a_second_offense_also_suspends_new_services() -> None:
    limiter, services = SeriesLimiter(), [routed(name, "dora") for name in ("web", "a", "b")]
    limiter.record_dependents([ServiceId("web")], 0)
    for name in "ab":
        assert not limiter.is_suspended(routed("new", "dora"))
        limiter.review(page({name: 100}, codes=series.CODES_LIMIT + 1), services, 0)
    assert limiter.is_suspended(routed("new", "dora"))
    assert not limiter.is_suspended(services[0])
    assert not limiter.is_suspended(routed("new", "eve"))


def test_series_that_outlive_their_route_are_purged() -> None:
    limiter, leaked = SeriesLimiter(), page({"gone": series.STALE_LIMIT + 1})
    assert not limiter.review(leaked, [], 0)
    assert limiter.review(leaked, [], 1)
    assert list_labels(limiter)["traefik.http.routers.r0-gone.entrypoints"] == "ping"
    assert limiter.list_purged([routed("gone", "")]) == []
    assert limiter.review(leaked, [], 1 + series.PURGE_S)
    assert limiter.list_purged([]) == []


def test_a_reset_keeps_the_name_of_a_sticky_cookie() -> None:
    web, limiter = routed("web", "dora"), SeriesLimiter()
    sticky = ("traefik.http.services.s.loadbalancer.sticky.cookie", "true")
    web = replace(web, router_labels=(*web.router_labels, sticky))
    names = set()
    for now, suffix in ((0, "web"), (100, "web~1")):
        limiter.review(page({suffix: SERIES_LIMIT + 1}), [web], now)
        balancer = f"traefik.http.services.s-{limiter.suffix_of(web.service_id)}.loadbalancer"
        names.add(list_labels(limiter, web)[f"{balancer}.sticky.cookie.name"])
    assert len(names) == 1


def test_many_hosts_do_not_push_another_account_out_of_a_truncated_report() -> None:
    totals = RequestTotals(0)
    totals.add(page({}), [routed("pr", PREVIEWS, hosts=200), routed("web", "dora")])
    first = totals.report_history()[:2]
    assert {(count.subject, count.service) for count in first} == {
        (Subject.HOST, "pr"),
        (Subject.HOST, "web"),
    }
