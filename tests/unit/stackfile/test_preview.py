"""Tests for previews: which parts of a stack are renamed or isolated."""

from __future__ import annotations

import pytest

from skep.build.local_images import local_name
from skep.domain.base import replace
from skep.domain.spec.service import HttpRoute
from skep.domain.spec.storage import MountKind
from skep.stackfile import ReadOptions, StackFileError, StackText, read, read_preview, stack_values
from skep.stackfile.preview import isolate_preview, name_problem

FILE = """\
name: shop
services:
  web:
    image: web
    ports: ["8080:80", "53:53/udp", "9000"]
    x-http: [{host: shop.example.org, tls: auto}, shop.example.org/api]
    environment:
      URL: "https://${SKEP_PREVIEW:+$SKEP_PREVIEW.}shop.example.org"
      OF: $COMPOSE_PROJECT_NAME
    networks: [default, front, proxy]
    configs: [rules, {source: page, target: /index.html}]
    depends_on: [db]
  db:
    image: db
    volumes: [data:/data, media:/media, archive:/archive, /srv/host:/host]
    secrets: [password]
networks:
  front: {name: front-net, ipam: {config: [{subnet: 10.5.0.0/24}]}}
  proxy: {external: true}
volumes:
  data:
  media: {name: shop-media}
  archive: {external: true}
configs:
  rules: {content: a}
  page: {content: b, name: page-v2}
secrets:
  password: {external: true}
"""
READ_OPTIONS = ReadOptions(environ={}, default_engine="docker")
PROXIED = """\
name: shop
services:
  web:
    image: web
    deploy:
      labels:
        - traefik.http.routers.web.rule=Host(`a.org`, `www.a.org`) && PathPrefix(`/a`)
        - traefik.http.routers.web.tls.domains[0].main=*.example.org
        - traefik.http.routers.re.rule=HostRegexp(`^(a|b)\\.org$$`) || HostRegexp("{x:.+}.b.org")
        - traefik.http.services.web.loadbalancer.server.port=80
        - team=shop
"""


def test_preview_shares_only_external_resources() -> None:
    stack = read_preview([StackText("a.yml", FILE)], READ_OPTIONS, "pr-1")
    web, db = stack.spec.services
    assert stack.spec.name == "shop-pr-1"
    assert (web.name, db.name) == ("shop-pr-1_web", "shop-pr-1_db")
    assert [port.published for port in web.ports] == [None, None, None]
    assert [(item.host, item.path) for item in web.routes] == [
        ("pr-1.shop.example.org", ""),
        ("pr-1.shop.example.org", "/api"),
    ]
    assert dict(web.task.run.env) == {
        "URL": "https://pr-1.shop.example.org",
        "OF": "shop-pr-1",
    }
    assert {use.network for use in web.task.networks} == {
        "shop-pr-1_default", "shop-pr-1_front-net", "proxy",
    }  # fmt: skip
    assert {network.name: network.subnet for network in stack.spec.networks} == {
        "shop-pr-1_default": "",
        "shop-pr-1_front-net": "",
    }
    assert [mount.source for mount in db.task.run.mounts] == [
        "shop-pr-1_data", "shop-pr-1_shop-media", "archive", "/srv/host",
    ]  # fmt: skip
    assert db.task.run.mounts[3].kind is MountKind.BIND
    assert [use.name for use in db.task.run.secrets] == ["password"]
    assert {use.name for use in web.task.run.configs} == {item.name for item in stack.configs}
    assert [(use.name, use.target) for use in web.task.run.configs][1] == (
        "shop-pr-1_page-v2",
        "/index.html",
    )
    assert stack.locations["volume", "shop-pr-1_shop-media"].startswith("a.yml:22:")


def test_preview_of_simple_stack_differs_only_by_name() -> None:
    plain = "name: shop\nservices: {web: {image: web, deploy: {replicas: 3}}}\n"
    files = [StackText("a.yml", plain)]
    expected = read(files, replace(READ_OPTIONS, name="shop-x")).spec
    assert read_preview(files, READ_OPTIONS, "x").spec == expected
    assert isolate_preview(expected, "x") == expected


def test_traefik_label_hosts_are_prefixed_with_preview_name() -> None:
    stack = read_preview([StackText("a.yml", PROXIED)], READ_OPTIONS, "x")
    assert dict(stack.spec.services[0].labels) == {
        # The lengths of the original rules and of one prefix, which keeps the routers in order.
        "traefik.http.routers.web.priority": "48",
        "traefik.http.routers.re.priority": "58",
        "traefik.http.routers.web.rule": "Host(`x.a.org`, `x.www.a.org`) && PathPrefix(`/a`)",
        "traefik.http.routers.web.tls": "true",
        "traefik.http.routers.re.rule": (
            'HostRegexp(`^x[.](a|b)\\.org$`) || HostRegexp("x.{x:.+}.b.org")'
        ),
        "traefik.http.services.web.loadbalancer.server.port": "80",
        "team": "shop",
    }


def test_preview_drops_image_tags_and_certificate_labels() -> None:
    text = """\
services:
  web:
    image: shop/web:latest
    build: {context: ., tags: [shop/web:stable], cache_to: [shop/web:cache]}
    secrets: [tls]
secrets: {tls: {content: x, labels: {skep.ingress.host: shop.org, team: a}}}
"""
    options = replace(READ_OPTIONS, name="shop", directory="/src", can_build=True)
    stack = read_preview([StackText("a.yml", text)], options, "x")
    (build,) = stack.builds
    assert (build.repository, local_name(build, "shop-x")) == ("shop-x/web", "shop-x-web")
    assert list(build.options) == ["context"]
    assert stack.secrets[0].labels == (("team", "a"),)


def test_preview_allowances_are_parsed_validated_and_rendered() -> None:
    text = "name: shop\nservices: {web: {image: web}}\nx-previews: {allow: ['network:proxy']}"
    spec = read([StackText("a.yml", text)], READ_OPTIONS).spec
    assert spec.preview_allow == ("network:proxy",)
    assert stack_values(spec)["x-previews"] == {"allow": ["network:proxy"]}
    with pytest.raises(StackFileError, match=r"a\.yml:3:.*invalid allowance 'proxy'"):
        read([StackText("a.yml", text.replace("network:", ""))], READ_OPTIONS)


def test_unnamed_stack_uses_fallback_name() -> None:
    files = [StackText("a.yml", "services: {web: {image: web, x-http: a.org}}")]
    options = replace(READ_OPTIONS, fallback_name="blog")
    spec = read_preview(files, options, "x").spec
    assert spec.name == "blog-x"
    assert spec.services[0].routes == (HttpRoute(host="x.a.org"),)


@pytest.mark.parametrize(
    ("name", "suggestion"),
    [("Feature/Login_2", "'feature-login-2'"), ("-a", "'a'"), ("é", ""), ("a" * 40, "a" * 32)],
)
def test_preview_name_must_be_a_valid_dns_label(name: str, suggestion: str) -> None:
    problem = name_problem(name)
    assert "invalid preview name" in problem
    assert suggestion in problem
    assert (", such as" in problem) == bool(suggestion)
    assert name_problem("pr-12") == name_problem("7") == ""
