"""Tests for deriving a service's ingress routing from its labels and routes."""

from __future__ import annotations

import pytest

from skep.domain.base import pairs
from skep.domain.spec.container import ContainerSpec
from skep.domain.spec.routing import NO_ROUTING, Routing, is_on_ingress, routing_of
from skep.domain.spec.service import (
    ExposedPort,
    HttpRoute,
    Port,
    RouteTls,
    RunSpec,
    ServiceSpec,
    TaskSpec,
)
from skep.stackfile import ReadOptions, StackText, decode, read
from tests.support.conformance import STACKS, requires_stacks

R, S = "traefik.http.routers", "traefik.http.services"


def service(labels: dict[str, str] | None = None, **fields: object) -> ServiceSpec:
    task = TaskSpec(run=RunSpec(args=("web",)))
    return ServiceSpec(name="shop_web", task=task, labels=pairs(labels or {}), **fields)  # type: ignore[arg-type]


def routing_for(**fields: str) -> Routing:
    """Return the routing of a service with one router, `a`, that targets port 8080."""
    labels = {f"{R}.a.{name.replace('__', '.')}": value for name, value in fields.items()}
    return routing_of(service({**labels, f"{S}.a.loadbalancer.server.port": "8080"}))


def test_service_without_labels_or_routes_has_no_routing() -> None:
    assert routing_of(service({"tier": "front"})) is NO_ROUTING
    assert not is_on_ingress(service())


def test_entry_points_and_resolvers_are_normalized() -> None:
    routing = routing_for(rule="Host(`a.org`)", entryPoints="https", tls__certResolver="le")
    assert dict(routing.labels) == {
        f"{R}.a.rule": "Host(`a.org`)",
        f"{R}.a.entrypoints": "websecure",
        f"{R}.a.tls": "true",
        f"{S}.a.loadbalancer.server.port": "8080",
    }
    assert (routing.ports, routing.hosts, routing.secured) == ((8080,), ("a.org",), ("a.org",))


@pytest.mark.parametrize(
    ("names", "tls", "expected"),
    [
        ("http", "", "web"),
        ("web, websecure", "", "web,websecure"),
        ("public", "", "web"),
        ("public", "true", "websecure"),
        ("", "true", "websecure"),
        ("", "", "web,websecure"),
    ],
)
def test_entry_points(names: str, tls: str, expected: str) -> None:
    fields = {"rule": "Host(`a.org`)", "entrypoints": names, "tls": tls}
    routing = routing_for(**{name: value for name, value in fields.items() if value})
    assert dict(routing.labels)[f"{R}.a.entrypoints"] == expected
    assert routing.secured == (("a.org",) if "websecure" in expected else ())


@pytest.mark.parametrize(
    ("rule", "hosts", "is_v2"),
    [
        ("Host(`a.org`) || Host(`B.org`)", ("a.org", "b.org"), False),
        ("Host(`a.org`, `b.org`)", ("a.org", "b.org"), True),
        ("Host(`a.org`) && PathPrefix(`/x`)", ("a.org",), False),
        ("HostRegexp(`{any:.+}.a.org`)", (), True),
        ("Host(`a.org`) && Headers(`X`, `1`)", ("a.org",), True),
        ("HostHeader(`a.org`)", ("a.org",), True),
        ("Host(`a.org`) && Query(`admin=1`)", ("a.org",), True),
        ("Host(`a.org`) && Query(`next`, `a=b`)", ("a.org",), False),
        ("HostRegexp(`^[a-z]{2,3}[.]a[.]org$`)", (), False),
    ],
)
def test_traefik_v2_rules_are_marked(rule: str, hosts: tuple[str, ...], is_v2: bool) -> None:
    routing = routing_for(rule=rule)
    assert routing.hosts == hosts
    assert dict(routing.labels).get(f"{R}.a.rulesyntax") == ("v2" if is_v2 else None)


def test_explicit_rule_syntax_takes_precedence() -> None:
    label = f"{R}.a.rulesyntax"
    assert (label, "v2") in routing_for(rule="HostRegexp(`a.org`)", ruleSyntax="v2").labels
    assert label not in dict(routing_for(rule="Path(`/{a}`)", ruleSyntax="v3").labels)


def test_tls_domains_override_rule_hosts() -> None:
    listed = {
        "tls__domains[0]__main": "a.org",
        "tls__domains[0]__sans": "www.a.org,b.org",
        "rule": "Host(`c.org`)",
    }
    assert routing_for(**listed).secured == ("a.org", "b.org", "www.a.org")


def test_docker_provider_references_become_swarm_references() -> None:
    routing = routing_for(rule="Host(`a.org`)", middlewares="auth@docker,to@file")
    assert dict(routing.labels)[f"{R}.a.middlewares"] == "auth@swarm,to@file"


def test_disabled_service_has_no_routing() -> None:
    labels = {"traefik.enable": "false", f"{R}.a.rule": "Host(`a.org`)"}
    assert routing_of(service(labels)) == NO_ROUTING


def test_traefik_health_check_labels_are_dropped() -> None:
    sticky = f"{S}.a.loadbalancer.sticky.cookie"
    labels = {
        f"{R}.a.rule": "Host(`a.org`)",
        sticky: "true",
        f"{S}.a.loadbalancer.healthcheck.path": "/up",
    }
    routing = routing_of(service(labels, exposed=(ExposedPort(target=8080),)))
    assert routing.ports == (8080,)
    assert f"{S}.a.loadbalancer.server.port" in dict(routing.labels)
    assert not any("health" in key for key, _ in routing.labels)
    assert dict(routing.labels)[sticky] == "true"


def test_traefik_dashboard_router_is_dropped_but_middlewares_are_kept() -> None:
    redirect = "traefik.http.middlewares.to-https.redirectscheme.scheme"
    labels = {f"{R}.a.service": "api@internal", f"{R}.a.rule": "Host(`a.org`)", redirect: "https"}
    routing = routing_of(service(labels))
    assert routing.labels == ((redirect, "https"),)
    assert (routing.ports, routing.hosts) == ((), ())


def test_tls_route_redirects_to_https() -> None:
    route = HttpRoute(host="a.org", path="/api", tls=RouteTls.AUTO)
    spec = service(routes=(route,), ports=(Port(target=3000),))
    rule = "Host(`a.org`) && PathPrefix(`/api`)"
    assert routing_of(spec) == Routing(
        labels=pairs(
            {
                f"{R}.shop_web-0.rule": rule,
                f"{R}.shop_web-0.entrypoints": "web",
                f"{R}.shop_web-0.middlewares": "skep-to-https",
                f"{R}.shop_web-0.service": "shop_web-0",
                f"{R}.shop_web-0-tls.rule": rule,
                f"{R}.shop_web-0-tls.entrypoints": "websecure",
                f"{R}.shop_web-0-tls.tls": "true",
                f"{R}.shop_web-0-tls.service": "shop_web-0",
                f"{S}.shop_web-0.loadbalancer.server.port": "3000",
            }
        ),
        ports=(3000,),
        hosts=("a.org",),
        secured=("a.org",),
        entries=(("a.org", "/api", True),),
    )


def test_routes_attach_service_to_ingress_network() -> None:
    assert is_on_ingress(service(routes=(HttpRoute(host="a.org"),)))


def test_host_network_service_has_no_routing() -> None:
    spec = service({f"{R}.a.rule": "Host(`a.org`)"})
    run = RunSpec(args=("web",), container=ContainerSpec(network_mode="host"))
    assert routing_of(ServiceSpec(name="a", task=TaskSpec(run=run), labels=spec.labels)) == (
        NO_ROUTING
    )


# Real-world stack files, with the ports and hosts that their labels route to.
REAL = {
    "swarm/dockerswarm.rocks__docs__portainer.yml": {"portainer": ((9000,), ("x.org",))},
    "swarm/dogvscat__stack-menu.yml": {"menu": ((80,), ("dogvs.cat", "www.dogvs.cat"))},
    "swarm/dockerswarm.rocks__docs__swarmprom.yml": {
        "grafana": ((3000,), ("grafana.x.org",)),
        "alertmanager": ((9093,), ("alertmanager.x.org",)),
        "unsee": ((8080,), ("unsee.x.org",)),
        "prometheus": ((9090,), ("prometheus.x.org",)),
    },
}


@requires_stacks("swarm")
@pytest.mark.parametrize("name", REAL)
def test_labels_of_real_stack_files(name: str) -> None:
    names = ("DOMAIN", "USERNAME", "EMAIL", "ADMIN_USER", "ADMIN_PASSWORD", "HASHED_PASSWORD")
    options = ReadOptions(
        dict.fromkeys(names, "x.org"),
        name="s",
        directory="/srv",
        open=lambda path: b"A=1\n",
        default_engine="docker",
        for_deploy=False,
    )
    text = decode((STACKS / name).read_bytes(), file=name)
    routings = {
        spec.name.removeprefix("s_"): routing_of(spec)
        for spec in read([StackText(name, text)], options).spec.services
    }
    routed = {
        service: (routing.ports, routing.secured)
        for service, routing in routings.items()
        if routing.ports
    }
    assert routed == REAL[name]
