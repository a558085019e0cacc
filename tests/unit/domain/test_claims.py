"""Which service gets requests that several want, and what the router reads then."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Collection

import pytest
from hypothesis import given
from hypothesis import strategies as st

from skep.domain.base import ServiceId, pairs, replace
from skep.domain.claims import Claimant, claims_after, find_conflicts, resolve_claims, to_claimant
from skep.domain.rows.objects import Service
from skep.domain.spec.routing import routing_of
from skep.domain.spec.rules import Claim, alternatives, format_requests, key_of, rule_of
from skep.domain.spec.service import HttpRoute, RouteTls, RunSpec, ServiceSpec, TaskSpec
from skep.domain.spec.stacklabel import STACK_LABEL, labeled_stack

R, S, M = (f"traefik.http.{kind}" for kind in ("routers", "services", "middlewares"))
SHOP = HttpRoute(host="shop.org")


def spec(name: str, *routes: HttpRoute, **labels: str) -> ServiceSpec:
    """A service with routes, and with a router `web` with these fields."""
    named = {f"{R}.web.{field}": value for field, value in labels.items()}
    task = TaskSpec(run=RunSpec(args=("x",)))
    return ServiceSpec(name=name, task=task, routes=routes, labels=pairs(named))


def service(of: ServiceSpec, created_ns: int) -> Service:
    return Service(id=ServiceId(of.name), name=of.name, spec=of, created_at_ns=created_ns)


def won(*specs: ServiceSpec) -> set[tuple[str, str, str]]:
    """The conflicts of services that were created in this order: requests, winner and loser."""
    rows = [to_claimant(service(each, place)) for place, each in enumerate(specs)]
    found = find_conflicts(rows)
    assert {*found} == {*find_conflicts(rows[::-1])}, "it depends on the order"
    return {(format_requests(each.requests), each.winner, each.loser) for each in found}


@pytest.mark.parametrize(
    "second",
    [
        spec("a", SHOP),
        spec("a", HttpRoute(host="shop.org", path="/")),
        spec("a", HttpRoute(host="shop.org", tls=RouteTls.AUTO)),
        spec("a", rule="Host(`Shop.org`)"),
        spec("a", rule='HostHeader("shop.org.") && PathPrefix(`/`)', entrypoints="http"),
        spec("a", rule="Host(`shop.org`)", entrypoints="websecure", tls="true"),
        spec("a", rule="(Host(`other.org`) || Host(`shop.org`)) && PathPrefix(`/`)"),
        spec("a", rule="Host(`other.org`, `shop.org`)"),
    ],
    ids=lambda each: dict(each.labels).get(f"{R}.web.rule", "route"),
)
def test_the_first_service_keeps_a_host_however_the_second_asks_for_it(second: ServiceSpec) -> None:
    assert won(spec("z", SHOP), second) == {("shop.org", "z", "a")}


@pytest.mark.parametrize(
    "second",
    [
        spec("a", HttpRoute(host="shop.org", path="/api")),
        spec("a", HttpRoute(host="www.shop.org")),
        spec("a", rule="Host(`shop.org`) && Path(`/api`)"),
        spec("a", rule="Host(`shop.org`) && Header(`X-Beta`, `yes`)"),
        spec("a", rule="HostRegexp(`.+`)"),
        spec("a", rule="Host(`shop.org`) &&"),
        # It only redirects HTTP, and SHOP isn't there.
        spec("a", rule="Host(`mail.org`)", middlewares="to-https-redirect"),
    ],
    ids=lambda each: dict(each.labels).get(f"{R}.web.rule", each.routes and each.routes[0].host),
)
def test_other_requests_are_no_conflict(second: ServiceSpec) -> None:
    assert won(spec("z", SHOP), second) == set()


def test_one_service_may_redirect_to_another() -> None:
    redirects = spec("r", rule="Host(`shop.org`)", entrypoints="web", middlewares="https-redirect")
    secured = spec("a", rule="Host(`shop.org`)", entrypoints="websecure", tls="true")
    assert won(redirects, secured) == won(secured, redirects) == set()


def test_a_priority_decides_within_a_stack_and_not_against_others() -> None:
    fallback = spec("f", rule="Host(`shop.org`)", priority="1")
    assert won(fallback, spec("a", SHOP)) == {("shop.org", "f", "a")}
    assert won(spec("a", SHOP), spec("b", rule="Host(`shop.org`)", priority="99")) == {
        ("shop.org", "a", "b")
    }
    label = ((STACK_LABEL, "shop"),)
    one, other = (
        replace(each, labels=(*each.labels, *label)) for each in (fallback, spec("a", SHOP))
    )
    assert won(one, other) == {("shop.org", "a", "f")}


def test_a_host_is_claimed_from_when_a_service_asks_for_it() -> None:
    old, young = service(spec("old"), 1), service(spec("young", SHOP), 2)

    def changed(before: Service, of: ServiceSpec, now_ns: int) -> Service:
        return replace(before, spec=of, claims=claims_after(before, of, now_ns))

    def winner(*rows: Service) -> str:
        (found,) = find_conflicts(map(to_claimant, rows))
        return found.winner

    old = changed(old, spec("old", SHOP), 3)
    assert old.claims == (Claim(requests="Host(`shop.org`)", since_ns=3),)
    assert winner(old, young) == "young"
    # Other changes take nothing away, from either.
    old = changed(old, replace(spec("old", SHOP), replicas=2), 4)
    young = changed(young, spec("young", SHOP, HttpRoute(host="new.org")), 5)
    assert winner(old, young) == "young"
    # Whoever gives it up and takes it again is the last one.
    young = changed(changed(young, spec("young"), 6), spec("young", SHOP), 7)
    assert winner(old, young) == "old"
    assert find_conflicts([to_claimant(replace(old, is_removing=True)), to_claimant(young)]) == []


def of_traefik(*specs: ServiceSpec) -> dict[str, dict[str, str]]:
    """What the router reads of services that were created in this order."""
    rows = [
        Claimant(ServiceId(f"id{n}"), s.name, labeled_stack(s.labels), routing_of(s).labels, n)
        for n, s in enumerate(specs)
    ]
    return {name: dict(labels) for name, labels in resolve_claims(rows).items()}


def test_the_router_only_gets_what_a_service_keeps() -> None:
    both = spec("both", rule="(Host(`shop.org`) || Host(`b.org`)) && PathPrefix(`/a/`)")
    found = of_traefik(spec("z", HttpRoute(host="shop.org", path="/a")), both, spec("a", SHOP))
    assert found["both"][f"{R}.web-id1.rule"] == "Host(`b.org`) && PathPrefix(`/a/`)"
    assert found["a"][f"{R}.a-0-id2.rule"] == "Host(`shop.org`)"
    found = of_traefik(spec("z", SHOP), spec("a", SHOP))
    assert not any(label.startswith(R) for label in found["a"])


def test_things_with_one_name_in_two_services_stay_apart() -> None:
    def stack(name: str, host: str) -> ServiceSpec:
        labels = {
            f"{R}.web.rule": f"Host(`{host}`)",
            f"{R}.web.service": "web",
            f"{R}.web.middlewares": "auth@docker, login",
            f"{S}.web.loadbalancer.server.port": "80",
            f"{M}.auth.basicauth.users": name,
            "traefik.http.middlewares": "no name",
        }
        return replace(spec(name), labels=pairs(labels))

    first, second = of_traefik(stack("z", "z.org"), stack("a", "a.org")).values()
    assert first[f"{M}.auth-id0.basicauth.users"] == "z"
    assert second == {
        f"{R}.web-id1.rule": "Host(`a.org`)",
        f"{R}.web-id1.entrypoints": "web,websecure",
        f"{R}.web-id1.service": "web-id1",
        f"{R}.web-id1.middlewares": "auth-id1,login",
        f"{S}.web-id1.loadbalancer.server.port": "80",
        f"{M}.auth-id1.basicauth.users": "a",
    }


def test_others_things_are_used_only_within_a_stack_and_from_those_without_one() -> None:
    def one(name: str, stack: str, **labels: str) -> ServiceSpec:
        named = {STACK_LABEL: stack} if stack else {}
        return replace(spec(name), labels=pairs(named | labels))

    def middleware(name: str) -> dict[str, str]:
        return {f"{M}.{name}.headers.stsseconds": "1"}

    port = {f"{R}.admin.rule": "Host(`a`)", f"{S}.admin.loadbalancer.server.port": "1"}
    uses = {
        f"{R}.web.rule": "Host(`w`)",
        f"{R}.web.middlewares": "mine,theirs,common,https-redirect",
        f"{R}.web.service": "admin",
    }
    found = of_traefik(
        one("a", "bank", **middleware("mine"), **middleware("theirs")),
        one("b", "", **middleware("common"), **port),
        one("c", "shop", **middleware("mine")),
        one("d", "shop", **uses),
    )["d"]
    assert found[f"{R}.web-id3.middlewares"] == "mine-id2,theirs,common-id1,https-redirect"
    # A router of another stack may ask for a password before it leads there.
    assert found[f"{R}.web-id3.service"] == "admin"


Holds = Callable[[Collection[str]], bool]
CONDITIONS = ("Host(`a`)", "Host(`B`)", 'PathPrefix("/x")', "Method(`GET`)")


def _condition(text: str) -> tuple[str, Holds]:
    return text, lambda true: text in true


def _joined(parts: tuple[tuple[str, Holds], str, tuple[str, Holds]]) -> tuple[str, Holds]:
    (one, first), sign, (other, second) = parts
    every = all if sign == "&&" else any
    return f"({one} {sign} {other})", lambda true: every((first(true), second(true)))


def _opposite(of: tuple[str, Holds]) -> tuple[str, Holds]:
    return f"!{of[0]}", lambda true: not of[1](true)


RULES = st.recursive(
    st.sampled_from(CONDITIONS).map(_condition),
    lambda inner: st.one_of(
        st.tuples(inner, st.sampled_from(("&&", "||")), inner).map(_joined), inner.map(_opposite)
    ),
    max_leaves=6,
)


@given(RULES)
def test_a_rule_means_the_same_as_its_alternatives(made: tuple[str, Holds]) -> None:
    rule, holds = made
    found = alternatives(rule)
    for count in range(len(CONDITIONS) + 1):
        for true in itertools.combinations(CONDITIONS, count):
            known = {*true, *(f"!{each}" for each in CONDITIONS if each not in true)}
            assert any(known.issuperset(each.values()) for each in found) == holds(true)
    if found:
        assert {*map(key_of, alternatives(rule_of(found)))} == {*map(key_of, found)}


def test_a_rule_that_can_not_be_read_is_compared_as_a_whole() -> None:
    for rule in ("Host(`a`", "(" * 1000, "Host(`a`) || ", "Host(`a`) & Path(`b`)", ""):
        (whole,) = alternatives(rule)
        assert key_of(whole) == rule.strip()
    many = " && ".join("(Host(`a`) || Host(`b`) || Method(`GET`))" for _ in range(9))
    assert len(alternatives(many)) == 1
