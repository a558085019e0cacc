"""Tests for `network_mode`, `pid` and `ipc` with the name of another service."""

from __future__ import annotations

import json

import pytest

from skep.domain.checks.service import check_stack
from skep.domain.groups import owners_of
from skep.domain.spec.order import Condition
from skep.domain.spec.service import StackSpec
from skep.stackfile.preview import read_preview
from skep.stackfile.stack import ReadOptions, StackText, read
from skep.stackfile.writer import stack_values
from tests.unit.stackfile.files import load_errors

OPTIONS = ReadOptions({}, name="s")
JOIN = "network_mode: 'service:vpn'"


def pair(vpn: str = "", app: str = JOIN, more: str = "") -> str:
    return f"services:\n  vpn: {{image: x, {vpn}}}\n  app: {{image: x, {app}}}\n  {more}\n"


def parse(text: str) -> StackSpec:
    spec = read([StackText("a.yml", text)], OPTIONS).spec
    check_stack(spec)
    return spec


@pytest.mark.slow
@pytest.mark.parametrize("key", ["network_mode", "pid", "ipc"])
@pytest.mark.parametrize("value", ["service:vpn", "container:gluetun"])
def test_namespace_names_its_owner_and_implies_a_dependency(key: str, value: str) -> None:
    spec = parse(pair("container_name: gluetun, ipc: shareable", f"{key}: '{value}'"))
    app = spec.services[1]
    assert getattr(app.task.run.container, key) == "service:s_vpn"
    assert bool(app.task.networks) == (key != "network_mode")
    assert [(item.service, item.on) for item in spec.dependencies] == [("s_app", "s_vpn")]
    written = stack_values(spec)
    assert written["services"]["app"][key] == "service:vpn"
    assert parse(json.dumps(written)).services[1].task.run == app.task.run


@pytest.mark.parametrize(("key", "mode"), [("ipc", "shareable"), ("pid", "")])
def test_only_the_owner_of_an_ipc_namespace_is_shareable(key: str, mode: str) -> None:
    vpn, _, db = parse(pair(app=f"{key}: 'service:vpn'", more="db: {image: x}")).services
    assert (vpn.task.run.container.ipc, db.task.run.container.ipc) == (mode, "")


def test_explicit_dependency_keeps_its_condition() -> None:
    spec = parse(pair(app=f"{JOIN}, depends_on: {{vpn: {{condition: service_healthy}}}}"))
    assert [item.condition for item in spec.dependencies] == [Condition.HEALTHY]


def test_preview_joins_its_own_owner() -> None:
    spec = read_preview([StackText("a.yml", pair())], OPTIONS, "pr").spec
    assert owners_of(spec.services[1]) == ("s-pr_vpn",)


def test_link_of_a_dependent_resolves_on_the_networks_of_its_owner() -> None:
    spec = parse(pair(app=f"{JOIN}, links: ['db:mysql']", more="db: {image: x}"))
    assert "mysql" in spec.services[2].task.networks[0].aliases


@pytest.mark.parametrize(
    ("vpn", "app", "count", "is_preserved"),
    [
        ("", "", 1, True),
        ("scale: 3", "", 3, False),
        ("", "scale: 1", 1, False),
        ("x-autoscale: {min: 2, max: 4, cpu: 50%}", "", 2, True),
        ("", "x-autoscale: {min: 2, max: 4, cpu: 50%}", 2, True),
    ],
)
def test_members_without_a_count_follow(vpn: str, app: str, count: int, is_preserved: bool) -> None:
    spec = parse(pair(vpn, f"{JOIN}, {app}"))
    assert [service.replicas for service in spec.services] == [count, count]
    assert spec.preserve_replicas == (("s_vpn", "s_app") if is_preserved else ())


AUTOSCALE = "x-autoscale: {min: 1, max: 4, cpu: 50%}"


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (pair(app="network_mode: 'service:vnp'"), "'vnp' is not defined"),
        (pair(app="pid: 'service:app'"), "cannot join its own namespace"),
        (pair(app="pid: 'container:other'"), "shared only within a stack"),
        (pair("profiles: [p]"), "service 'vpn' is disabled"),
        (pair("pid: 'service:app'"), "circular dependency"),
        (pair("depends_on: [app]"), "so 'vpn' must not depend on it"),
        (
            pair(app=f"{JOIN}, ports: ['80:80'], dns: 10.0.0.1, networks: [default], hostname: a"),
            "move 'ports', 'networks', 'hostname', 'dns' to that service",
        ),
        (pair(app=f"{JOIN}, expose: [80]"), "move 'expose' to"),
        (pair(app=f"{JOIN}, x-http: a.example.com"), "move 'x-http' to"),
        (pair(app=f"{JOIN}, labels: [traefik.enable=true]"), "move the Traefik labels to"),
        (pair(app=f"{JOIN}, extra_hosts: ['a:10.0.0.1']"), "move 'extra_hosts' to"),
        (pair(app=f"{JOIN}, sysctls: [net.ipv4.ip_forward=1]"), "move the 'net.' sysctls to"),
        (pair(app=f"{JOIN}, pre_start: [{{command: a}}]"), "set 'per_replica: true'"),
        (pair("ipc: private", "ipc: 'service:vpn'"), "set 'ipc: shareable' for 'shop_vpn'"),
        (pair("ipc: shareable", "ipc: 'service:vpn', shm_size: 1g"), "move 'shm_size' to"),
        (pair("network_mode: host"), "set 'network_mode: host' for 'shop_app' instead"),
        (pair("x-engine: process, command: a"), "'shop_vpn' is a host process"),
        (pair("scale: 2", f"{JOIN}, scale: 3"), "'shop_app' has 3 and 'shop_vpn' has 2"),
        (pair(app=f"{JOIN}, scale: 3"), "'shop_app' has 3 and 'shop_vpn' has 1"),
        (pair("deploy: {mode: global}"), "give them the same mode"),
        (pair(app=f"{JOIN}, deploy: {{mode: replicated-job}}"), "it cannot be a job"),
        (pair("deploy: {update_config: {x-strategy: canary}}"), "use the 'rolling' strategy"),
        (pair("x-autoscale: {min: 0, max: 1}"), "it cannot scale to zero"),
        (pair(app=f"{JOIN}, x-autoscale: {{min: 0, max: 1}}"), "set the minimum to 1"),
        (pair(AUTOSCALE, f"{JOIN}, {AUTOSCALE}"), "keep 'x-autoscale' for only one"),
        (
            pair(
                "deploy: {placement: {constraints: [node.hostname == a]}}",
                f"{JOIN}, deploy: {{placement: {{constraints: [node.hostname != A]}}}}",
            ),
            "no node has both",
        ),
    ],
)
def test_unusable_group_has_one_error(text: str, expected: str) -> None:
    (error,) = load_errors(text)
    assert expected in error
