"""Tests for HTTP routes in stack files and on the command line."""

from __future__ import annotations

import pytest

from skep.domain.options.routes import format_route
from skep.domain.spec.service import HttpRoute, RouteTls
from tests.unit.stackfile.files import load, load_errors

PREFIX = "services:\n  a:\n    command: x\n    x-http: "


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("shop.example.org", (HttpRoute(host="shop.example.org"),)),
        ("Shop.Example.org/api", (HttpRoute(host="shop.example.org", path="/api"),)),
        (
            "{host: a.org, port: 8080, tls: auto}",
            (HttpRoute(host="a.org", port=8080, tls=RouteTls.AUTO),),
        ),
        (
            "[a.org, {host: b.org, path: /x}]",
            (HttpRoute(host="a.org"), HttpRoute(host="b.org", path="/x")),
        ),
        ("[]", ()),
    ],
)
def test_routes(text: str, expected: tuple[HttpRoute, ...]) -> None:
    assert load(PREFIX + text).spec.services[0].routes == expected


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("{port: 80}", "'host' is required"),
        ("a_b.org", "'a_b.org' is not a valid host name, such as shop.example.org"),
        ("{host: a.org, path: 'x'}", "'x' is not a valid path, such as /api"),
        ("{host: a.org, path: '/`)'}", "'/`)' is not a valid path, such as /api"),
        ("{host: a.org, tls: yes}", "tls must be 'none' or 'auto', got 'yes'"),
        ("{host: a.org, name: b}", "unknown key 'name' in x-http"),
    ],
)
def test_invalid_routes(text: str, problem: str) -> None:
    (line,) = load_errors(PREFIX + text)
    assert line.startswith("a.yml:4:")
    assert problem in line


@pytest.mark.parametrize(
    ("route", "text"),
    [
        (HttpRoute(host="a.org", path="/x"), "a.org/x"),
        (HttpRoute(host="a.org", port=80, tls=RouteTls.AUTO), "host=a.org,port=80,tls=auto"),
    ],
)
def test_format_route(route: HttpRoute, text: str) -> None:
    assert format_route(route) == text


RULE = "traefik.http.routers.a.rule"


@pytest.mark.parametrize(
    ("lines", "labels"),
    [
        (f"labels: {{{RULE}: x, b: c}}", {RULE: "x"}),
        (f"labels: ['{RULE}=x']\n    deploy: {{labels: {{d: e}}}}", {RULE: "x", "d": "e"}),
        (f"labels: {{{RULE}: x}}\n    deploy: {{labels: {{{RULE}: y}}}}", {RULE: "y"}),
    ],
)
@pytest.mark.parametrize("workload", ["image: i", "command: x"])
def test_traefik_container_labels_become_service_labels(
    workload: str, lines: str, labels: dict[str, str]
) -> None:
    assert dict(load(f"services:\n  a:\n    {workload}\n    {lines}").only.labels) == labels
