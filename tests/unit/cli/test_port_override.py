"""The override file that the error about port 80 prints, used as printed."""

from __future__ import annotations

import re
import shlex

import pytest

from skep.domain.spec.service import ServiceSpec
from skep.explain.port_override import advise_override
from skep.stackfile import ReadOptions, StackText, read
from tests.support.inprocess.shell import Shell

ENABLE = "ingress enable --detach --program traefik"
PORTS = (
    '["80:8080"]',
    '["443:443", "443:443/udp", "80:80", "2222:22", "80:80/udp", 9000]',
    '["127.0.0.1:80:80", "[::1]:81:81", {target: 53, published: 5353, mode: host, name: a$$b}]',
    "[{target: 80, published: 80, x-proxy-protocol: v2}]",
)


def project(name: str, ports: str = PORTS[0], key: str = "web", more: str = "") -> str:
    return f"name: {name}\nservices:\n  {key}: {{command: serve, ports: {ports}, {more}}}\n"


def printed_file(text: str) -> str:
    return text.partition("\n\n")[2]


def read_service(*texts: str) -> ServiceSpec:
    files = [StackText(f"{number}.yaml", text) for number, text in enumerate(texts)]
    return read(files, ReadOptions(environ={})).spec.services[0]


@pytest.mark.parametrize("key", ["web", "'1.0'", "'null'"])
@pytest.mark.parametrize("ports", PORTS)
def test_the_file_replaces_only_the_web_ports(ports: str, key: str) -> None:
    text = project("my_shop", ports, key, "expose: [80]")
    before = read_service(text)
    after = read_service(text, printed_file(advise_override(before, "my_shop")))
    web = [p for p in before.ports if (p.published, p.protocol.value) == (80, "tcp")]
    assert after.ports == tuple(p for p in before.ports if p not in web and p.published != 443)
    assert [(at.host, at.port) for at in after.routes] == [("my-shop.example.org", web[0].target)]
    assert web[0].target in [port.target for port in after.exposed]


def test_the_file_keeps_existing_routes() -> None:
    text = project("shop", more="x-http: own.example.org")
    after = read_service(text, printed_file(advise_override(read_service(text), "shop")))
    assert (after.ports, after.routes) == ((), read_service(text).routes)


def test_a_port_that_serves_only_tls_gets_no_file() -> None:
    assert not advise_override(read_service(project("shop", '["443:5601"]')), "shop")


def test_two_applications_share_port_80_by_following_the_errors(shell: Shell) -> None:
    blog = shell.file(project("blog"), "blog.yaml")
    shop = shell.file(project("shop", PORTS[1]), "shop.yaml")
    assert shell.skep(f"stack deploy -d -c {blog} blog") == 0
    assert shell.skep(f"stack deploy -d -c {shop} shop") == 5
    assert "run 'skep ingress enable'" in shell.err
    for_shop = shell.file(printed_file(shell.err), "shop.override.yaml")
    assert shell.skep(ENABLE) == 1
    for_blog = shell.file(printed_file(shell.err), "blog.override.yaml")
    assert shell.skep(f"stack deploy -d -c {blog} -c {for_blog} blog") == 0
    assert shell.skep(ENABLE) == 0
    assert shell.skep(f"stack deploy -d -c {shop} shop") == 5
    assert "skep ingress enable" not in shell.err
    assert shell.skep(f"stack deploy -d -c {shop} -c {for_shop} shop") == 0
    assert shell.skep("ingress ls") == 0
    assert {"blog.example.org", "shop.example.org"} <= set(shell.out.split())


@pytest.mark.slow
def test_conflicts_that_the_file_leaves_are_reported_with_it(shell: Shell) -> None:
    blog = shell.file(project("blog", '["80:80", "443:443", "2222:22"]'), "blog.yaml")
    shop = shell.file(project("shop", PORTS[1]), "shop.yaml")
    assert shell.skep(f"stack deploy -d -c {blog} blog") == 0
    assert shell.skep(f"stack deploy -d -c {shop} shop") == 5
    assert sorted(re.findall(r"port (\d+)/tcp is already", shell.err)) == ["2222", "80"]


KEPT = "services: {web: {environment: {KEPT: canary}}}"


@pytest.mark.slow
@pytest.mark.parametrize(
    "files",
    [
        {"compose.yaml": project("shop", more="environment: {KEPT: canary}")},
        {"docker-compose.yml": project("shop"), "docker-compose.override.yml": KEPT},
        {"a.yml": project("shop"), "b c.yml": KEPT, ".env": "COMPOSE_FILE='a.yml:b c.yml'"},
    ],
)
def test_the_error_says_where_the_file_is_read_without_replacing_another(
    shell: Shell, monkeypatch: pytest.MonkeyPatch, files: dict[str, str]
) -> None:
    assert shell.skep(ENABLE) == 0
    monkeypatch.chdir(shell.directory)
    for name, text in files.items():
        shell.file(text, name)
    assert shell.skep("up") == 5
    usage = re.search(r"save this as ([\w.]+)(?: and deploy with ([^,:]+))?", shell.err)
    assert usage is not None
    shell.file(printed_file(shell.err), usage[1])
    assert shell.skep("up", *shlex.split(usage[2] or "")) == 0, shell.err
    assert shell.skep("service inspect shop_web") == 0
    assert ("canary" in shell.out, "shop.example.org" in shell.out) == (True, True)


@pytest.mark.slow
def test_an_override_file_that_is_not_read_causes_a_warning(
    shell: Shell, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(shell.directory)
    shell.file(project("shop"), "docker-compose.yml")
    shell.file(KEPT, "docker-compose.override.yml")
    shell.skep("plan")
    assert "is ignored" not in shell.err
    shell.file("services: {}", "compose.override.yaml")
    shell.skep("plan")
    assert "warning: docker-compose.override.yml is ignored" in shell.err


@pytest.mark.slow
@pytest.mark.parametrize("has_router", [True, False])
def test_a_deployer_gets_one_error_with_the_file(shell: Shell, has_router: bool) -> None:
    assert not has_router or shell.skep(ENABLE) == 0
    options = f"--role deployer --stack shop --file {shell.directory / 'anna'}"
    assert shell.skep(f"user create anna {options}") == 0, shell.err
    shell.cluster.act_as("anna")
    text = project("shop", '["443:443", "80:80"]', more="image: web, x-engine: docker")
    up = f"up -f {shell.file(text)}"
    assert shell.skep(up) == 5
    assert shell.err.count("skep: error: ") == shell.err.count("shop.yml:3:3: ") == 1
    assert ("--ports-add" in shell.err) is not has_router
    assert shell.skep(f"{up} -f {shell.file(printed_file(shell.err), 'more.yml')}") == 0, shell.err
