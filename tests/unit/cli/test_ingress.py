"""Tests for the ingress router's service spec and for the host listing."""

from __future__ import annotations

import asyncio
import re
import shutil

import pytest

from skep.cli.commands import ingress as commands
from skep.client import routers
from skep.client.errors import InvalidArgument
from skep.client.hosts import HostRow, list_hosts
from skep.client.router_spec import Router, is_on_one_machine, router_spec
from skep.domain import ingress
from skep.domain.base import ServiceId, pairs, replace
from skep.domain.checks.service import check_service
from skep.domain.ingress import is_router, ports_of
from skep.domain.messages.files import SecretView
from skep.domain.rows.objects import Service
from skep.domain.rows.states import TaskState
from skep.domain.spec.service import (
    DOCKER,
    PROCESS,
    HttpRoute,
    RouteTls,
    RunSpec,
    ServiceSpec,
    TaskSpec,
)
from tests.support.inprocess import Hold, Reject, Run
from tests.support.inprocess.shell import Shell, succeed
from tests.unit.manager.build import node

YEAR_2027_NS = 1_798_761_600 * 10**9


def test_the_router_listens_on_all_addresses_of_its_node() -> None:
    spec = router_spec(Router(PROCESS, "traefik"), shares_machine=False)
    check_service(spec)
    run = spec.task.run
    assert "--entryPoints.web.address=:80" in run.args
    assert "--entryPoints.ping.address=127.0.0.1:7419" in run.args
    assert "--providers.swarm.endpoint=unix:///proc/self/cwd/services.sock" in run.args
    assert ingress.has_default_user(spec)
    assert run.working_dir == "{{.Node.Router}}"
    assert is_router(spec)
    assert ports_of(spec) == (80, 443)
    assert ports_of(replace(spec, labels=((ingress.HTTP_PORT, "80"),))) == ()


def test_nodes_sharing_a_machine_listen_on_their_own_addresses() -> None:
    assert not is_on_one_machine([node()])
    spec = router_spec(Router(PROCESS, "/bin/traefik", http_port=8080), shares_machine=True)
    assert "--entryPoints.web.address={{.Node.Address}}:8080" in spec.task.run.args
    assert spec.task.run.user == ""


def test_router_container_mounts_the_router_directory() -> None:
    router = Router(DOCKER, "traefik:v3.7", settings=(("accessLog", "true"),))
    spec = router_spec(router, shares_machine=False)
    check_service(spec)
    (mount,) = spec.task.run.mounts
    assert (mount.source, mount.target) == ("{{.Node.Router}}", "/run/skep-router")
    assert "--providers.file.filename=/run/skep-router/certificates.yml" in spec.task.run.args
    assert spec.task.run.args[-1] == "--accessLog=true"
    assert spec.task.run.working_dir == "/run/skep-router"


def service(name: str, *routes: HttpRoute, **labels: str) -> Service:
    task = TaskSpec(run=RunSpec(args=("x",)))
    spec = ServiceSpec(name=name, task=task, routes=routes, labels=pairs(labels))
    return Service(id=ServiceId(name), name=name, spec=spec)


def test_hosts_are_listed_with_services_and_certificates() -> None:
    secured = HttpRoute(host="a.org", tls=RouteTls.AUTO)
    services = [
        service("web", secured, HttpRoute(host="b.org")),
        service("api", HttpRoute(host="a.org", path="/api")),
        service("old", **{"traefik.frontend.rule": "Host:c.org"}),
    ]
    labels = {ingress.HOST: "a.org", ingress.EXPIRES_NS: str(YEAR_2027_NS), ingress.NEXT_NS: "1"}
    secrets = [SecretView(id="s", name="ingress-a.org", labels=pairs(labels))]
    year_2027 = YEAR_2027_NS / 10**9
    listing = list_hosts(services, secrets, year_2027 - 1)
    assert listing.rows == [
        HostRow("a.org", ("web", "api"), True, year_2027, ""),
        HostRow("b.org", ("web",), False, None, ""),
    ]
    assert listing.notes == ["old: Traefik 1 labels are ignored; use Traefik 2 or 3 labels"]


def test_expired_certificate_is_reported() -> None:
    services = [service("web", HttpRoute(host="a.org", tls=RouteTls.AUTO))]
    labels = {
        **{ingress.HOST: "a.org", ingress.EXPIRES_NS: str(YEAR_2027_NS), ingress.NEXT_NS: "1"},
        ingress.PROBLEM: "too many requests",
    }
    secrets = [SecretView(id="s", name="ingress-a.org", labels=pairs(labels))]
    (row,) = list_hosts(services, secrets, YEAR_2027_NS / 10**9).rows
    assert row.problem == (
        "its certificate has expired, and browsers will reject it; too many requests"
    )


def test_user_provided_wildcard_certificate_covers_subdomains() -> None:
    services = [service("web", HttpRoute(host="www.a.org", tls=RouteTls.AUTO))]
    wildcard = SecretView(id="s", name="own", labels=((ingress.HOST, "*.a.org"),))
    assert list_hosts(services, [wildcard], 0.0).rows == [
        HostRow("www.a.org", ("web",), True, None, "", True)
    ]


@pytest.mark.slow
def test_host_conflict_is_reported_by_every_command(shell: Shell) -> None:
    """The services are created in alphabetical order, so age and name agree on precedence."""
    assert shell.skep("service create --name a --http shop.org -- serve") == 0
    assert "shop.org" not in shell.err
    assert shell.skep("service create --name b --http Shop.org -- serve") == 0
    warning = "shop.org is routed to a, which takes precedence over b; see 'skep why service/b'"
    assert warning in shell.err
    stack = shell.file("services: {web: {command: serve, x-http: shop.org}}")
    assert shell.skep(f"stack deploy -d -c {stack} c") == 0
    assert "shop.org is routed to a, which takes precedence over c_web" in shell.err
    shell.skep("why service/b")
    assert "shop.org  these requests are routed to a, which takes precedence" in shell.out
    shell.skep("ingress ls")
    assert (
        "shop.org is routed to a instead of b; shop.org is routed to a instead of c_web"
        in shell.out
    )
    shell.skep("service update a --http-rm shop.org")
    shell.skep("why service/b")
    assert "takes precedence" not in shell.out


def test_router_cannot_use_reserved_ports(shell: Shell) -> None:
    assert shell.skep("ingress enable --program /opt/traefik --http-port 7410") == 2
    assert (
        "cannot use port 7410: ports 7410 to 7419 are reserved for Skep on all nodes" in shell.err
    )


def test_containerized_router_does_not_need_a_local_traefik(
    shell: Shell, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        commands, "_find_traefik", lambda: pytest.fail("unexpected lookup of the traefik binary")
    )
    shell.skep("ingress enable --engine docker -d")
    assert shell.out == "ingress\n"


def test_router_defaults_to_a_container_and_keeps_its_engine(
    shell: Shell, monkeypatch: pytest.MonkeyPatch
) -> None:
    def enable(flags: str = "") -> str:
        assert shell.skep(f"ingress enable -d {flags}") == 0, shell.err
        assert shell.skep("service inspect ingress") == 0
        return DOCKER if routers.IMAGE in shell.out else PROCESS

    monkeypatch.setattr(commands, "_find_traefik", lambda: "/opt/traefik")
    monkeypatch.setattr(shutil, "which", lambda *_, **__: None)
    assert enable() == DOCKER
    assert enable("--program /opt/traefik") == PROCESS
    assert enable("--certificates letsencrypt") == PROCESS


def test_enable_names_the_options_that_it_resets(shell: Shell) -> None:
    options = "--certificates letsencrypt --constraint node.role==worker --set accessLog=true"
    for _ in range(2):
        assert (shell.skep(f"ingress enable -d {options}"), shell.err) == (0, "")
    assert shell.skep("ingress enable -d --trusted-proxy 127.0.0.1/32") == 0
    assert f"to keep them, run the command again with: {options}\n" in shell.err


def test_enable_names_each_omitted_value_of_a_repeatable_option(shell: Shell) -> None:
    acme = "--certificates letsencrypt"
    omitted = "--constraint node.labels.edge==true --trusted-proxy 10.0.0.0/8 --set accessLog=true"
    succeed(shell, f"ingress enable -d --email a@a.org {acme} {omitted} --set log.level=DEBUG")
    others = "--constraint node.role==worker --trusted-proxy 127.0.0.1/32 --set log.level=INFO"
    succeed(shell, f"ingress enable -d --email b@a.org {acme} {others}")
    assert f"to keep them, run the command again with: {omitted}\n" in shell.err


@pytest.mark.slow
def test_enable_waits_for_a_slow_pull(shell: Shell) -> None:
    cluster = shell.cluster
    cluster.agents.script("ingress", Hold(TaskState.PREPARING))

    async def finish_pull() -> None:
        await asyncio.sleep(90)
        cluster.agents.script("ingress", Run())

    cluster.start()
    cluster.spawn(finish_pull())
    assert shell.skep("ingress enable --engine docker") == 0, shell.err


@pytest.mark.slow
@pytest.mark.parametrize(
    "error",
    [
        'executable "traefik" not found on this node',
        'image "traefik:v3.7": registry docker.io has no such image',
    ],
)
def test_enable_fails_early_if_the_router_is_missing(shell: Shell, error: str) -> None:
    shell.cluster.agents.script("ingress", Reject(error))
    assert shell.skep("ingress enable --program traefik") == 3
    assert re.search(r"not converged after 6\d s", shell.err), shell.err


def test_plan_and_deploy_name_the_stack_that_serves_part_of_a_host(shell: Shell) -> None:
    early = shell.file("services: {web: {command: serve, x-http: hr.org/login}}")
    assert shell.skep(f"stack deploy -d -c {early} early") == 0
    stack = shell.file(
        "services: {web: {command: serve, x-http: hr.org}, api: {command: a, x-http: hr.org/api}}"
    )
    for command in ("plan -p hr", "stack deploy -d hr"):
        shell.skep(f"{command} -c {stack}")
        assert (
            "web shares the host hr.org with early_web of stack early, which serves "
            "hr.org/login; if this is not intended, remove that route from early_web"
        ) in shell.err
        assert "with api" not in shell.err
        assert "with hr_" not in shell.err


def test_missing_protection_is_reported_by_every_command(shell: Shell) -> None:
    stack = shell.file(
        "services:\n  web:\n    command: serve\n    labels:\n"
        "      traefik.http.routers.a.rule: Host(`a.org`)\n"
        "      traefik.http.routers.a.middlewares: login\n"
    )
    assert shell.skep("ingress enable --program /opt/traefik --detach") == 0
    for command in ("plan", "deploy"):
        assert shell.skep(f"{command} -c {stack} -p shop") == 2
        assert "shop.yml:" in shell.err
        assert "uses the middleware 'login', which is not defined" in shell.err
    remedy = shell.err.partition("any stack: skep ")[2].splitlines()[0]
    assert shell.skep(remedy.replace("OPTION=VALUE", "basicauth.users=a:b")) == 0, shell.err
    assert shell.skep(f"stack deploy -d -c {stack} shop") == 0
    refused = "requests for a.org are refused"
    assert shell.skep("service rm middlewares") == 0
    assert refused in shell.err
    for target in ("service/shop_web", "-p shop"):
        shell.skep(f"why {target}")
        assert refused in shell.out
    shell.skep("ingress ls")
    assert "a.org is refused" in shell.out
    assert refused in shell.err
    shell.skep("cluster status --format json")
    assert "routes of shop_web are missing protection" in shell.out


def test_trusted_proxies_are_validated_and_merged() -> None:
    texts = ("10.0.0.0/8, 10.1.2.3", "::1")
    assert routers.parse_trusted_proxies(texts) == ("10.0.0.0/8", "::1/128")
    for text in (
        "proxy.example.org",
        "10.0.0.1/8",
        "fe80::1%eth0",
        "::/0",
        "0.0.0.0/1,128.0.0.0/1",
    ):
        with pytest.raises(InvalidArgument, match="invalid trusted proxy"):
            routers.parse_trusted_proxies([text])
