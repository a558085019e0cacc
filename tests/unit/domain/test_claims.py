"""Tests for route conflicts between services, and for the labels that the router receives."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Collection

import pytest
from hypothesis import given
from hypothesis import strategies as st

from skep.domain.base import ServiceId, pairs, replace
from skep.domain.claims import Claimant, claims_after, find_conflicts, resolve_claims, to_claimant
from skep.domain.rows.objects import Service
from skep.domain.spec.routing import REFUSE, routing_of
from skep.domain.spec.rules import Claim, alternatives, format_requests, key_of, rule_of
from skep.domain.spec.service import HttpRoute, RouteTls, RunSpec, ServiceSpec, TaskSpec
from skep.domain.spec.stacklabel import STACK_LABEL, labeled_stack

R, S, M = (f"traefik.http.{kind}" for kind in ("routers", "services", "middlewares"))
SHOP = HttpRoute(host="shop.org")


def spec(name: str, *routes: HttpRoute, **labels: str) -> ServiceSpec:
    """Return a service spec with routes, and with a router named `web` that has these fields."""
    router_labels = {f"{R}.web.{field}": value for field, value in labels.items()}
    task = TaskSpec(run=RunSpec(args=("x",)))
    return ServiceSpec(name=name, task=task, routes=routes, labels=pairs(router_labels))


def service(service_spec: ServiceSpec, created_at_ns: int) -> Service:
    return Service(
        id=ServiceId(service_spec.name),
        name=service_spec.name,
        spec=service_spec,
        created_at_ns=created_at_ns,
    )


def conflicts_of(*specs: ServiceSpec) -> set[tuple[str, str, str]]:
    """Return (requests, winner, loser) for each conflict among services created in this order."""
    claimants = [to_claimant(service(item, index)) for index, item in enumerate(specs)]
    conflicts = find_conflicts(claimants)
    assert {*map(repr, conflicts)} == {*map(repr, find_conflicts(claimants[::-1]))}, (
        "the result depends on the input order"
    )
    return {(format_requests(item.requests), item.winner, item.loser) for item in conflicts}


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
    ids=lambda case: dict(case.labels).get(f"{R}.web.rule", "route"),
)
def test_first_service_keeps_host_regardless_of_rule_syntax(second: ServiceSpec) -> None:
    assert conflicts_of(spec("z", SHOP), second) == {("shop.org", "z", "a")}


@pytest.mark.parametrize(
    "second",
    [
        spec("a", HttpRoute(host="shop.org", path="/api")),
        spec("a", HttpRoute(host="www.shop.org")),
        spec("a", rule="Host(`shop.org`) && Path(`/api`)"),
        spec("a", rule="Host(`shop.org`) && Header(`X-Beta`, `yes`)"),
        spec("a", rule="HostRegexp(`.+`)"),
        spec("a", rule="Host(`shop.org`) &&"),
        # Only redirects HTTP, and for a different host than SHOP.
        spec("a", rule="Host(`mail.org`)", middlewares="to-https-redirect"),
    ],
    ids=lambda case: dict(case.labels).get(f"{R}.web.rule", case.routes and case.routes[0].host),
)
def test_different_requests_do_not_conflict(second: ServiceSpec) -> None:
    assert conflicts_of(spec("z", SHOP), second) == set()


def test_redirect_router_does_not_conflict_with_https_router() -> None:
    redirects = spec("r", rule="Host(`shop.org`)", entrypoints="web", middlewares="https-redirect")
    secured = spec("a", rule="Host(`shop.org`)", entrypoints="websecure", tls="true")
    assert conflicts_of(redirects, secured) == conflicts_of(secured, redirects) == set()


def test_priority_applies_only_within_a_stack() -> None:
    fallback = spec("f", rule="Host(`shop.org`)", priority="1")
    assert conflicts_of(fallback, spec("a", SHOP)) == {("shop.org", "f", "a")}
    assert conflicts_of(spec("a", SHOP), spec("b", rule="Host(`shop.org`)", priority="99")) == {
        ("shop.org", "a", "b")
    }
    label = ((STACK_LABEL, "shop"),)
    first, second = (
        replace(service_spec, labels=(*service_spec.labels, *label))
        for service_spec in (fallback, spec("a", SHOP))
    )
    assert conflicts_of(first, second) == {("shop.org", "a", "f")}


def test_claim_dates_from_when_service_first_requests_host() -> None:
    old, new = service(spec("old"), 1), service(spec("young", SHOP), 2)

    def update(before: Service, of: ServiceSpec, now_ns: int) -> Service:
        return replace(before, spec=of, claims=claims_after(before, of, now_ns))

    def winner(*rows: Service) -> str:
        (conflict,) = find_conflicts(map(to_claimant, rows))
        return conflict.winner

    old = update(old, spec("old", SHOP), 3)
    assert old.claims == (Claim(requests="Host(`shop.org`)", since_ns=3),)
    assert winner(old, new) == "young"
    # Unrelated changes do not affect either service's claim.
    old = update(old, replace(spec("old", SHOP), replicas=2), 4)
    new = update(new, spec("young", SHOP, HttpRoute(host="new.org")), 5)
    assert winner(old, new) == "young"
    # A service that releases a host and claims it again loses its precedence.
    new = update(update(new, spec("young"), 6), spec("young", SHOP), 7)
    assert winner(old, new) == "old"
    assert find_conflicts([to_claimant(replace(old, is_removing=True)), to_claimant(new)]) == []


def router_labels_of(*specs: ServiceSpec) -> dict[str, dict[str, str]]:
    """Return the labels that the router receives for services created in this order."""
    claimants = [
        Claimant(ServiceId(f"id{n}"), s.name, labeled_stack(s.labels), routing_of(s).labels, n)
        for n, s in enumerate(specs)
    ]
    return {name: dict(labels) for name, labels in resolve_claims(claimants).items()}


def test_router_receives_only_rules_that_won() -> None:
    both = spec("both", rule="(Host(`shop.org`) || Host(`b.org`)) && PathPrefix(`/a/`)")
    labels = router_labels_of(
        spec("z", HttpRoute(host="shop.org", path="/a")), both, spec("a", SHOP)
    )
    assert labels["both"][f"{R}.web-id1.rule"] == "Host(`b.org`) && PathPrefix(`/a/`)"
    # It keeps the priority of its whole rule, so that a broader router cannot overtake it.
    assert labels["both"][f"{R}.web-id1.priority"] == str(len(both.labels[0][1]))
    assert labels["a"][f"{R}.a-0-id2.rule"] == "Host(`shop.org`)"
    labels = router_labels_of(spec("z", SHOP), spec("a", SHOP))
    assert not any(label.startswith(R) for label in labels["a"])


def test_router_object_names_are_scoped_per_service() -> None:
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

    first, second = router_labels_of(stack("z", "z.org"), stack("a", "a.org")).values()
    assert first[f"{M}.auth-id0.basicauth.users"] == "z"
    assert second == {
        f"{R}.web-id1.rule": "Host(`a.org`)",
        f"{R}.web-id1.entrypoints": "web,websecure",
        f"{R}.web-id1.service": "web-id1",
        f"{R}.web-id1.middlewares": "auth-id1,login",
        f"{S}.web-id1.loadbalancer.server.port": "80",
        f"{M}.auth-id1.basicauth.users": "a",
    }


def test_references_resolve_only_to_same_stack_or_stackless_services() -> None:
    def stack_service(name: str, stack: str, **labels: str) -> ServiceSpec:
        stack_label = {STACK_LABEL: stack} if stack else {}
        return replace(spec(name), labels=pairs(stack_label | labels))

    def middleware(name: str) -> dict[str, str]:
        return {f"{M}.{name}.headers.stsseconds": "1"}

    port = {f"{R}.admin.rule": "Host(`a`)", f"{S}.admin.loadbalancer.server.port": "1"}
    uses = {
        f"{R}.web.rule": "Host(`w`)",
        f"{R}.web.middlewares": "mine,theirs,common,https-redirect",
        f"{R}.web.service": "admin",
    }
    resolved = router_labels_of(
        stack_service("a", "bank", **middleware("mine"), **middleware("theirs")),
        stack_service("b", "", **middleware("common"), **port),
        stack_service("c", "shop", **middleware("mine")),
        stack_service("d", "shop", **uses),
    )["d"]
    assert resolved[f"{R}.web-id3.middlewares"] == "mine-id2,theirs,common-id1,https-redirect"
    # Another stack's service is not resolved, because its router may require a password.
    assert resolved[f"{R}.web-id3.service"] == "admin-id3"


Predicate = Callable[[Collection[str]], bool]
CONDITIONS = ("Host(`a`)", "Host(`B`)", 'PathPrefix("/x")', "Method(`GET`)")


def _condition(text: str) -> tuple[str, Predicate]:
    return text, lambda true: text in true


def _combine(
    parts: tuple[tuple[str, Predicate], str, tuple[str, Predicate]],
) -> tuple[str, Predicate]:
    (left, first), operator, (right, second) = parts
    combine = all if operator == "&&" else any
    return f"({left} {operator} {right})", lambda true: combine((first(true), second(true)))


def _negate(rule: tuple[str, Predicate]) -> tuple[str, Predicate]:
    return f"!{rule[0]}", lambda true: not rule[1](true)


RULES = st.recursive(
    st.sampled_from(CONDITIONS).map(_condition),
    lambda inner: st.one_of(
        st.tuples(inner, st.sampled_from(("&&", "||")), inner).map(_combine), inner.map(_negate)
    ),
    max_leaves=6,
)


@given(RULES)
def test_rule_is_equivalent_to_its_alternatives(made: tuple[str, Predicate]) -> None:
    rule, holds = made
    expanded = alternatives(rule)
    for count in range(len(CONDITIONS) + 1):
        for true in itertools.combinations(CONDITIONS, count):
            satisfied = {*true, *(f"!{item}" for item in CONDITIONS if item not in true)}
            assert any(satisfied.issuperset(item.values()) for item in expanded) == holds(true)
    if expanded:
        assert {*map(key_of, alternatives(rule_of(expanded)))} == {*map(key_of, expanded)}


def test_unparsable_rule_is_compared_verbatim() -> None:
    for rule in ("Host(`a`", "(" * 1000, "Host(`a`) || ", "Host(`a`) & Path(`b`)", ""):
        (alternative,) = alternatives(rule)
        assert key_of(alternative) == rule.strip()
    many = " && ".join("(Host(`a`) || Host(`b`) || Method(`GET`))" for _ in range(9))
    assert len(alternatives(many)) == 1


def test_a_qualified_name_does_not_reach_another_stack() -> None:
    resolved = router_labels_of(spec("a", SHOP), spec("b", rule="Host(`b`)", service="a-0-id0"))
    assert f"{S}.a-0-id0.loadbalancer.server.port" in resolved["a"]
    assert resolved["b"][f"{R}.web-id1.service"] == "a-0-id0-id1"


def test_long_and_unusual_names_are_abbreviated_and_stay_distinct() -> None:
    names = ("a" + "x" * 200, "b" + "x" * 200, "a~1", "a@1")
    labels = {f"{R}.{name}.rule": f"Host(`{number}`)" for number, name in enumerate(names)}
    resolved = router_labels_of(replace(spec("a"), labels=pairs(labels)))["a"]
    routers = {label.split(".")[3] for label in resolved if label.startswith(R)}
    assert len(routers) == len(names)
    assert all(len(name) <= 84 and not {*name} & {*"~@"} for name in routers)


@pytest.mark.parametrize("fields", [{}, {"rule": ""}])
def test_router_without_a_rule_does_not_reach_traefik(fields: dict[str, str]) -> None:
    routing = routing_of(spec("wiki", SHOP, priority="9", **fields))
    assert routing.labels == routing_of(spec("wiki", SHOP)).labels
    assert routing.notes == ("router 'web' is ignored because it has no rule",)


@pytest.mark.parametrize(
    ("options", "is_served"), [("default", True), ("default@file", True), ("mtls@file", False)]
)
def test_labels_with_custom_tls_options_are_not_served(options: str, is_served: bool) -> None:
    labels = {
        f"{R}.web.rule": "Host(`a.org`)",
        f"{R}.admin.rule": "Host(`a.org`) && PathPrefix(`/admin`)",
        f"{R}.admin.TLS.options": options,
    }
    routing = routing_of(replace(spec("a"), labels=pairs(labels)))
    assert (bool(routing.ports), bool(routing.hazards)) == (is_served, not is_served)
    assert dict(routing.labels).get(f"{R}.admin.middlewares") == (None if is_served else REFUSE)


def test_router_keeps_labels_that_spell_its_name_differently() -> None:
    labels = ((f"{R}.Web.middlewares", "auth"), (f"{R}.web.rule", "Host(`a.org`)"))
    routed = dict(routing_of(replace(spec("a"), labels=labels)).labels)
    assert (routed[f"{R}.Web.middlewares"], routed[f"{R}.Web.rule"]) == ("auth", "Host(`a.org`)")
