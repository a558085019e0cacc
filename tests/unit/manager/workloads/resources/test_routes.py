"""Routing is rejected if the ingress router could admit a request that its labels refuse."""

from __future__ import annotations

import pytest

from skep.domain.base import pairs, replace
from skep.domain.ingress import ROUTER
from skep.domain.messages.control import CreateServiceRequest, RemoveRequest, RollbackServiceRequest
from skep.domain.options.option import with_value
from skep.domain.protection import find_deployed_hazards
from skep.domain.rows.objects import Service
from skep.domain.spec.routing import routing_of
from skep.domain.spec.service import HttpRoute, ServiceSpec
from skep.errors import CallError, Rejected
from skep.manager.api.control.core.services import create_service, remove_service, rollback_service
from tests.unit.manager.api.control.deployers import spec
from tests.unit.manager.api.control.memorystore import MemoryStore
from tests.unit.manager.build import node

RULE = "Host(`a.org`) && PathPrefix(`/admin`)"
AUTH = "middlewares.auth.basicauth.users=a:b"
USES_AUTH = "routers.a.middlewares=auth"
SECURE = (AUTH, USES_AUTH, "routers.a.tls=true")
PLAIN = (AUTH, USES_AUTH, "routers.a.entrypoints=web")
ANY_A = "HostRegexp(`^(www[.])?a[.]org$`) && PathPrefix(`/admin`)"
BROAD = "routers.b.rule=Host(`a.org`)"
REDIRECT = (BROAD, "routers.b.middlewares=https-redirect")


def labeled(name: str, *labels: str) -> ServiceSpec:
    """Return a spec with these labels, in which "traefik.http." may be omitted."""
    full = (text if text.startswith("traefik.") else f"traefik.http.{text}" for text in labels)
    return replace(spec(name), labels=pairs(text.partition("=")[::2] for text in full))


def routed(*labels: str, name: str = "shop_web") -> ServiceSpec:
    return labeled(name, f"routers.a.rule={RULE}", *labels)


def on_host_network(service: ServiceSpec) -> ServiceSpec:
    return with_value(service, "task.run.container.network_mode", "host")


def with_test_host(service: ServiceSpec) -> ServiceSpec:
    return with_value(service, "canary.test_host", "next.a.org")


def enable_ingress(store: MemoryStore) -> None:
    store.create(replace(on_host_network(spec("ingress")), labels=((ROUTER, "1"),)))


@pytest.fixture
def store() -> MemoryStore:
    store = MemoryStore(node("n1"))
    enable_ingress(store)
    store.deploy(labeled("bank_web", "middlewares.theirs.basicauth.users=a:b"), name="bank")
    store.create(labeled("shared", "middlewares.login.forwardauth.address=http://127.0.0.1:4180"))
    return store


UNSAFE = {
    "'theirs', which is not defined.*skep service create": routed("routers.a.middlewares=theirs"),
    "'theirs', which is not defined": routed("routers.a.middlewares=login,theirs@docker"),
    "refer to it as 'login'": routed("routers.a.middlewares=login@file"),
    "'Auth', which": routed(AUTH, "routers.a.middlewares=Auth"),
    "'inner', which": routed(USES_AUTH, "middlewares.auth.Chain.Middlewares=login, inner@swarm"),
    "'balanced', which": routed("services.a.middlewares=balanced"),
    "entry point 'internal'": routed("routers.a.entryPoints=internal"),
    "entry point 'web-lan'": routed("routers.a.entrypoints=websecure,web-lan"),
    "tls.options": routed("routers.a.tls.options=mtls@file"),
    "option 'parentrefs'": routed("routers.a.parentRefs=b"),
    "option 'middleware'": routed(AUTH, "routers.a.middleware=auth"),
    "invalid priority": routed("routers.a.priority=0x10"),
    "has no rule": routed(AUTH, "routers.b.middlewares=auth"),
    "has no host": routed("routers.b.rule=Path(`/x`)", "routers.b.service=noop@internal"),
    "traefik.enable=1": routed("traefik.enable=1"),
    "Traefik 1 label.*auth": routed("traefik.frontend.auth.basic.users=a:b"),
    "Traefik 1 label.*whitelist": routed("traefik.admin.frontend.whiteList.sourceRange=10.0.0.0/8"),
    "sets network_mode": on_host_network(routed(AUTH, USES_AUTH)),
    "container label": with_value(
        routed(), "task.run.container.labels", labeled("x", USES_AUTH).labels
    ),
    "would also serve HTTPS": routed(*SECURE, *REDIRECT, "routers.b.priority=99"),
    "'b' would also serve HTTPS, without the middlewares of 'a'": routed(*PLAIN, BROAD),
    "'b' would also serve HTTPS, without": routed(*PLAIN, "routers.b.rule=PathPrefix(`/`)"),
    "without the middlewares of 'a'": labeled("shop_web", f"routers.a.rule={ANY_A}", *PLAIN, BROAD),
    "'a' does not protect the test_host": with_test_host(
        labeled("shop_web", BROAD, f"routers.a.rule={ANY_A}", AUTH, USES_AUTH)
    ),
    "is replaced": replace(
        labeled("shop_web", f"routers.shop_web-0.rule={RULE}"), routes=(HttpRoute(host="a.org"),)
    ),
}


@pytest.mark.parametrize("problem", UNSAFE)
def test_unsafe_routing_is_rejected_only_with_the_router(store: MemoryStore, problem: str) -> None:
    unsafe = UNSAFE[problem]
    with pytest.raises(Rejected, match=rf"services\[0\]\.labels: unsafe routing.*{problem}"):
        store.deploy(unsafe, name="shop")
    with pytest.raises(Rejected, match=problem):
        store.create(unsafe)
    store.create(spec(unsafe.name))
    with pytest.raises(Rejected, match=problem):
        store.update(unsafe)
    MemoryStore(node("n1")).deploy(unsafe, name="shop")


@pytest.mark.parametrize(
    "labels",
    [
        (AUTH, "routers.a.middlewares=auth@docker, login, sibling@swarm, https-redirect"),
        (USES_AUTH, "middlewares.auth.chain.middlewares=login,sibling"),
        ("routers.a.entrypoints=https-public",),
        ("routers.a.entrypoints=web,internal",),
        ("routers.a.tls.options=default", "routers.a.tls.certresolver=le"),
        ("routers.a.service=noop@internal",),
        ("routers.a.service=api@internal", "routers.a.middlewares=missing"),
        ("traefik.enable=false", "routers.a.middlewares=missing"),
        ("traefik.frontend.rule=Host:a.org", "traefik.tcp.routers.b.rule=HostSNI(`*`)"),
        (*SECURE, *REDIRECT),
        (*PLAIN, BROAD, "routers.b.entrypoints=web"),
        (*PLAIN, BROAD, "routers.b.middlewares=auth"),
        (*PLAIN, f"{BROAD} && PathPrefix(`/b`)"),
        (
            *PLAIN,
            BROAD,
            f"routers.c.rule={RULE}",
            "routers.c.tls=true",
            "routers.c.middlewares=auth",
        ),
        (*SECURE, *REDIRECT, "routers.b.priority=99", "routers.b.entrypoints=web"),
        (
            "routers.b.rule=HostRegexp(`.+`)",
            "routers.b.service=noop@internal",
            "routers.b.middlewares=up@docker",
            "middlewares.up.redirectScheme.scheme=https",
        ),
    ],
)
def test_harmless_routing_is_accepted(store: MemoryStore, labels: tuple[str, ...]) -> None:
    sibling = labeled("shop_other", "middlewares.sibling.compress=true")
    store.deploy(routed(*labels), sibling, name="shop")
    assert find_deployed_hazards(store.tables.all(Service)) == {}


def test_traefik_1_protection_is_not_needed_without_a_route(store: MemoryStore) -> None:
    store.create(labeled("old", "traefik.frontend.auth.basic.users=a:b"))


def test_protected_route_cannot_lose_to_an_unprotected_one(store: MemoryStore) -> None:
    store.deploy(routed(name="old_web"), name="old")
    with pytest.raises(Rejected, match="loses its requests to old_web"):
        store.deploy(routed(AUTH, USES_AUTH, "routers.a.priority=99"), name="shop")
    # Traefik would choose the same router, and compression protects nothing.
    store.deploy(routed(AUTH, USES_AUTH, "routers.a.priority=1"), name="shop")
    store.deploy(routed(USES_AUTH, "middlewares.auth.compress=true"), name="shop")


def test_test_host_needs_the_protection_of_other_services(store: MemoryStore) -> None:
    def deploy(rule: str, protected: str, *labels: str) -> None:
        web = with_test_host(labeled("shop_web", f"routers.b.rule={rule}", *labels))
        other = labeled("shop_other", f"routers.a.rule={protected}", AUTH, USES_AUTH)
        store.deploy(web, other, name="shop")

    with pytest.raises(Rejected, match="'a' does not protect the test_host 'next"):
        deploy("Host(`a.org`)", RULE)
    deploy("Host(`a.org`)", "(Host(`a.org`) || Host(`next.a.org`)) && PathPrefix(`/admin`)")
    deploy("Host(`a.org`)", "PathPrefix(`/admin`)")
    deploy("Host(`a.org`) && PathPrefix(`/b`)", RULE)
    deploy(RULE, "Host(`a.org`)")
    deploy("Host(`a.org`)", RULE, "routers.b.middlewares=auth")
    deploy("Host(`a.org`)", RULE, f"routers.c.rule={RULE}", "routers.c.middlewares=auth")
    assert find_deployed_hazards(store.tables.all(Service)) == {}


def test_advice_for_a_test_host_works_for_the_same_service(store: MemoryStore) -> None:
    def deploy(hosts: str) -> None:
        rule = f"routers.a.rule=({hosts}) && PathPrefix(`/admin`)"
        store.deploy(with_test_host(labeled("shop_web", BROAD, rule, AUTH, USES_AUTH)), name="shop")

    with pytest.raises(Rejected, match=r"add Host\(`a.org`\) to its rule"):
        deploy("HostRegexp(`^a[.]org$`)")
    deploy("HostRegexp(`^a[.]org$`) || Host(`a.org`)")


def test_deploy_cannot_prune_a_middleware_that_is_in_use(store: MemoryStore) -> None:
    store.deploy(routed(USES_AUTH), labeled("shop_auth", AUTH), name="shop")
    with pytest.raises(Rejected, match="'auth', which is not defined"):
        store.deploy(routed(USES_AUTH), name="shop", prune=True)


def test_lost_protection_causes_warnings_but_blocks_no_update(store: MemoryStore) -> None:
    web, warning = routed("routers.a.middlewares=login"), "requests for a.org/admin are refused"
    store.deploy(web, name="shop")
    request = RemoveRequest(request_id="r", ref="shared")
    response = store.transact(lambda tx: remove_service(tx, request, store.new_id))
    assert f"warning: shop_web: {warning}" in response.notes[0]
    assert warning in store.deploy(replace(web, replicas=2), name="shop").spec_notes[0]
    with pytest.raises(Rejected, match="'login'"):
        store.update(labeled(web.name, "routers.a.rule=Host(`b`)", "routers.a.middlewares=login"))
    store.update(routed())
    rollback = RollbackServiceRequest(request_id="r", ref=web.name)
    assert warning in store.transact(lambda tx: rollback_service(tx, rollback)).notes[0]


def test_upgraded_service_keeps_its_routes_but_cannot_add_unsafe_ones(store: MemoryStore) -> None:
    old = routed("routers.a.entrypoints=internal", "traefik.frontend.auth.basic.users=a:b")
    store.create(spec(old.name))
    store.transact(lambda tx: tx.update(replace(store.service(old.name), spec=old)))
    assert routing_of(old).ports
    assert "may be unprotected" in store.update(replace(old, replicas=2)).notes[0]
    with pytest.raises(Rejected, match="Traefik 1"):
        store.update(replace(old, routes=(HttpRoute(host="b.org"),)))


def test_docker_stack_deploy_may_define_a_middleware_later(store: MemoryStore) -> None:
    def create(service: ServiceSpec) -> Service:
        request = CreateServiceRequest(request_id="r", spec=service, stack="shop")
        return store.transact(lambda tx: create_service(tx, request, store.new_id))

    with pytest.raises(Rejected, match="auth@file"):
        create(routed("routers.a.middlewares=auth@file"))
    assert "are refused" in create(routed(USES_AUTH)).notes[0]
    create(labeled("shop_auth", AUTH))
    assert find_deployed_hazards(store.tables.all(Service)) == {}


def test_router_cannot_be_enabled_while_it_would_publish_a_private_route() -> None:
    store = MemoryStore(node("n1"))
    store.create(routed("routers.a.entrypoints=internal"))
    with pytest.raises(CallError, match="cannot enable ingress with the routing of shop_web"):
        enable_ingress(store)
    store.update(routed(USES_AUTH))
    enable_ingress(store)
