"""The settings of canary and blue-green releases, and the routes for their test host."""

from __future__ import annotations

import json

import pytest

from skep.domain.base import SECOND_NS
from skep.domain.claims import hosts_of
from skep.domain.options.docker import service_from_docker, service_to_docker
from skep.domain.spec.routing import routing_of
from skep.stackfile.preview import isolate_preview
from skep.stackfile.writer import stack_values
from tests.unit.stackfile.files import container, load, load_errors


def file(update: str, *lines: str, deploy: str = "") -> str:
    return container(
        f"deploy: {{{deploy}update_config: {{{update}}}}}", *lines, top="volumes: {d: }"
    )


def test_settings_are_read_and_interpolated() -> None:
    text = file("x-canary: {steps: [5% for 1m, '${LAST}'], latency: false}")
    policy = load(text, LAST="50% for 2s").only.canary
    assert (policy.is_judged, policy.judges_latency) == (True, False)
    assert [(s.share, s.duration_ns // SECOND_NS) for s in policy.steps] == [(5, 60), (50, 2)]


@pytest.mark.parametrize(
    "update",
    [
        "x-canary: {steps: [5% for 1m], latency: false, on_no_evidence: promote}",
        "x-canary: {share: 0%}",
        "x-strategy: rolling, x-canary: {share: 20}",
        "x-strategy: blue-green, x-canary: {test_host: b.org, keep_old: 0s}",
    ],
)
def test_settings_survive_an_export_and_a_docker_update(update: str) -> None:
    stack = load(file(update, "x-http: a.org"))
    assert load(json.dumps(stack_values(stack.spec))).only.canary == stack.only.canary
    body = service_to_docker(stack.only) | {"UpdateConfig": {"Parallelism": 3}}
    assert service_from_docker(body, stack.only).canary == stack.only.canary


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (file("x-strategy: canary", "volumes: ['d:/d']"), "single-writer storage (shop_d)"),
        (file("x-strategy: blue-green", "x-members: true"), "has 'x-members'"),
        (file("x-strategy: canary", deploy="mode: global, "), "is global"),
        (file("x-strategy: canary, order: stop-first"), "has 'order: stop-first'"),
        (file("x-strategy: canary", "network_mode: host"), "host networking"),
        (file("x-canary: {share: 12%}"), "not a multiple of 5%"),
        (file("x-canary: {share: 0.1}"), "must be a percentage"),
        (file("x-canary: {shares: 10%}"), "did you mean 'share'"),
        (file("x-canary: {share: 10%, promote: auto}"), "promoted manually"),
        (file("x-canary: {steps: [50% for 1s, 10% for 1s]}"), "larger share"),
        (file("x-canary: {steps: [10%]}"), "a share and a duration"),
        (file("x-canary: {test_host: b.org}"), "requires an HTTP route"),
        (file("x-canary: {test_host: a.org}", "x-http: a.org"), "already serves this host"),
        (file("", "x-canary: {share: 10%}"), "deploy.update_config"),
        (file("", deploy="x-strategy: canary, "), "deploy.update_config"),
    ],
    ids=lambda value: "" if "\n" in value else value,
)
def test_invalid_settings_get_one_error(text: str, message: str) -> None:
    (error,) = load_errors(text)
    assert message in error


def test_test_host_is_claimed_and_secured_like_any_host() -> None:
    stack = load(file("x-canary: {test_host: b.org}", "x-http: {host: a.org, tls: auto}"))
    assert hosts_of(stack.only) == set(routing_of(stack.only).secured) == {"a.org", "b.org"}
    (preview,) = isolate_preview(stack.spec, "pr").services
    assert hosts_of(preview) == {"pr.a.org", "pr.b.org"}
    assert not preview.canary.is_enabled


def test_test_host_keeps_the_precedence_of_a_protected_route() -> None:
    prefix = "traefik.http.routers."
    rules = {
        f"{prefix}admin.rule": "(Host(`a.org`) || Host(`www.a.org`)) && Path(`/a`)",
        f"{prefix}admin.middlewares": "auth",
        f"{prefix}open.rule": "Host(`a.org`) && Method(`GET`)",
    }
    spec = load(file("x-canary: {test_host: b.org}", deploy=f"labels: {rules}, ")).only
    labels = {key.removeprefix(prefix): value for key, value in routing_of(spec).labels}
    assert labels["admin-skep-test.rule"] == "Host(`b.org`) && Path(`/a`)"
    assert labels["admin-skep-test.middlewares"] == "auth"
    assert int(labels["admin-skep-test.priority"]) > int(labels["open-skep-test.priority"])
