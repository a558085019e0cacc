"""Renames and moves of ports, routes and aliases lose no requests, on both data planes."""

from __future__ import annotations

import socket
import subprocess
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from skep.cli.errors import Exit
from skep.domain.base import replace
from skep.domain.spec.service import Protocol, ServiceSpec, StackSpec, UpdateOrder, UpdatePolicy
from tests.support.local_cluster import eventually
from tests.support.netcluster import CommandFailed, ingress
from tests.traffic.routed import TARGET, WAIT_S, Browser, Site, app, routed_cluster


@pytest.fixture(scope="module", params=["relay", "kernel"])
def site(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Site]:
    with routed_cluster(request.param, tmp_path_factory.mktemp("handovers")) as running:
        yield running


class Visitor:
    """Reaches a stack through an ingress port, a host-mode port, a route and an alias."""

    def __init__(self, site: Site, stack: str) -> None:
        self._site, self._stack = site, stack
        self._port, self._host_port = site.net.port(), site.net.port()
        self.fields = {
            "ports": [
                f"{self._port}:{TARGET}",
                {"target": TARGET, "published": self._host_port, "mode": "host"},
            ],
            "x-http": f"{stack}.test",
            "networks": {"default": {"aliases": ["api"]}},
            "deploy": {"mode": "global"},
        }
        self.names = ["api"]

    def start(self, **services: dict[str, Any]) -> None:
        result = self._site.deploy(self._stack, **services)
        assert result.returncode == 0, result.stderr
        self.agent = self._site.net.agent(f"{self._stack}_default")
        eventually(lambda: set(self._visit().values()) == {"old"}, WAIT_S)

    def _visit(self) -> dict[str, str]:
        results = {}
        for at in self._site.routers:
            for name, browser in (
                ("ingress", Browser("", self._port)),
                ("host mode", Browser("", self._host_port)),
                ("route", Browser(f"{self._stack}.test")),
            ):
                try:
                    response = browser.get(at)
                    results[f"{name} {at}"] = response.version or f"{name}: {response.status}"
                except OSError as error:
                    results[f"{name} {at}"] = f"{name}: {error}"
        for name in self.names:
            try:
                [body] = self.agent.do("fetch", host=name, port=TARGET)
                results[name] = body.partition(" ")[0] or f"{name}: no response"
            except CommandFailed as error:
                results[name] = f"{name}: {error}"
        return results

    def watch(
        self, change: Callable[[], subprocess.CompletedProcess[str]], last: str, code: int = 0
    ) -> set[str]:
        """Return all responses during a change, after which `last` must respond everywhere."""
        seen = Counter[str]()
        with ThreadPoolExecutor() as pool:
            changing = pool.submit(change)
            while not changing.done():
                seen.update(self._visit().values())
        assert changing.result().returncode == code, changing.result().stderr
        self._site.net.settle()
        assert set(self._visit().values()) == {last}
        return set(seen) | {last}

    def deploy(self, last: str, code: int = 0, **services: dict[str, Any]) -> set[str]:
        return self.watch(lambda: self._site.deploy(self._stack, "--prune", **services), last, code)


def test_a_rename_a_failed_rename_and_a_rollback_lose_no_request(site: Site) -> None:
    visitor = Visitor(site, "renamed")
    visitor.start(web=app("old") | visitor.fields)
    # As nginx does, this client resolves the alias only once.
    visitor.names += visitor.agent.names("api")
    typo = visitor.fields | {
        "command": ["nosuch", "{{.Task.Address}}"],
        "deploy": {"mode": "global", "update_config": {"x-healthy-deadline": "3s"}},
    }
    assert visitor.deploy("old", Exit.ROLLED_BACK, typo=typo) == {"old"}
    assert visitor.deploy("new", site=app("new", START_S="2") | visitor.fields) == {"old", "new"}
    rollback = ("rollback", "-p", "renamed")
    seen = visitor.watch(lambda: site.cluster.run(*rollback, within_s=WAIT_S), "old")
    assert seen == {"old", "new"}


def test_a_paused_rename_takes_a_fix_but_no_second_rename(site: Site) -> None:
    visitor = Visitor(site, "paused")
    visitor.start(web=app("old") | visitor.fields)
    fixed = app("new") | visitor.fields
    typo = visitor.fields | {
        "command": ["nosuch", "{{.Task.Address}}"],
        "deploy": {"mode": "global", "update_config": {"x-healthy-deadline": "3s"}},
    }
    assert "paused because" in site.deploy("paused", "--prune", "--keep", site=typo).stderr
    rejected = site.deploy("paused", "--prune", third=fixed)
    assert rejected.returncode != 0
    assert "unfinished handover of revision 2" in rejected.stderr
    assert visitor.deploy("new", site=fixed) == {"old", "new"}


def test_a_proxy_takes_over_from_the_service_that_it_depends_on(site: Site) -> None:
    visitor = Visitor(site, "proxied")
    policy = {"deploy": {"mode": "global", "update_config": {"monitor": "0s"}}}
    fields = visitor.fields | policy
    visitor.start(web=app("old") | fields)
    proxy = app("new", START_S="2") | fields | {"depends_on": ["web"]}
    web = app("old") | policy | {"x-http": "other.test"}
    assert visitor.deploy("new", web=web, proxy=proxy) == {"old", "new"}
    assert Browser("other.test").get(site.routers[0]).version == "old"


def test_a_broader_route_never_gets_the_requests_of_a_protected_route(site: Site) -> None:
    def admin(path: str) -> dict[str, Any]:
        labels = {
            "traefik.enable": "true",
            "traefik.http.routers.admin.rule": f"Host(`private.test`) && PathPrefix(`{path}`)",
            "traefik.http.routers.admin.entrypoints": "web",
            "traefik.http.routers.admin.middlewares": "login",
            "traefik.http.middlewares.login.basicauth.users": "nobody:locked",
            "traefik.http.services.admin.loadbalancer.server.port": str(TARGET),
        }
        return app("admin") | {
            "deploy": {"labels": labels, "update_config": {"order": "stop-first"}}
        }

    def visit(path: str) -> set[int]:
        site.net.settle()
        return {Browser("private.test").get(at, path).status for at in site.routers}

    web = app("web") | {"x-http": "private.test"}
    assert site.deploy("private", web=web, admin=admin("/admin")).returncode == 0
    eventually(lambda: (visit("/"), visit("/admin")) == ({200}, {401}), WAIT_S)
    # The failure keeps the release open after "admin" is gone.
    failing = {"command": ["false"], "depends_on": {"back": {"condition": "service_healthy"}}}
    result = site.deploy("private", "--prune", "--keep", web=web, back=admin("/new"), job=failing)
    assert "paused because" in result.stderr
    assert [visit(path) for path in ("/", "/admin", "/new")] == [{200}, {403}, {401}]
    assert site.deploy("private", "--prune", web=web, back=admin("/new")).returncode == 0
    eventually(lambda: visit("/admin") == {200}, WAIT_S)


def test_an_update_moves_to_another_target_port(site: Site) -> None:
    port = site.net.port()
    browsers = Browser("", port), Browser("moved.test")

    def deploy(version: str, target: int) -> None:
        web = app(version, START_S="2")
        web["command"][-1], web["healthcheck"]["x-probe"]["tcp"] = str(target), target
        web |= {"expose": [target], "ports": [f"{port}:{target}"], "x-http": "moved.test"}
        web["deploy"] = {"replicas": 2, "update_config": {"monitor": "0s"}}
        result = site.deploy("moved", web=web)
        assert result.returncode == 0, result.stderr

    def visit() -> set[str]:
        return {browser.get(at).version for at in site.routers for browser in browsers}

    deploy("old", TARGET)
    site.net.settle()
    eventually(lambda: visit() == {"old"}, WAIT_S)
    seen = {"old"}
    with ThreadPoolExecutor() as pool:
        deploying = pool.submit(deploy, "new", TARGET + 1)
        while not deploying.done():
            seen |= visit()
        deploying.result()
    assert seen | visit() == {"old", "new"}


def test_a_udp_client_follows_a_rename(site: Site) -> None:
    """In the kernel data plane, the switch may drop the one exchange that is in flight."""
    port = site.net.port()
    specs = [site.net.spec(name, publish=[ingress(port, Protocol.UDP)]) for name in ("old", "new")]

    def deploy(spec: ServiceSpec) -> None:
        # The spec does not show that each process binds its own address, so they could not overlap.
        spec = replace(spec, update=UpdatePolicy(order=UpdateOrder.START_FIRST))
        site.sdk.stacks.deploy(StackSpec(name="datagrams", services=(spec,)), prune=True)
        site.sdk.stacks.wait("datagrams", timeout_s=WAIT_S)
        site.net.settle()

    def ask() -> str:
        udp.send(b"hello")
        return udp.recv(1024).split()[0].decode()

    deploy(specs[0])
    with socket.socket(type=socket.SOCK_DGRAM) as udp, ThreadPoolExecutor() as pool:
        udp.settimeout(10.0)
        udp.connect((site.routers[0], port))
        assert ask() == f"{specs[0].name}.1"
        renaming = pool.submit(deploy, specs[1])
        lost = 0
        while not renaming.done():
            try:
                ask()
            except TimeoutError:
                lost += 1
        renaming.result()
        assert lost <= (1 if site.net.is_kernel else 0)
        site.sdk.wait_removed([specs[0].name], timeout_s=WAIT_S)
        assert ask() == f"{specs[1].name}.1"
