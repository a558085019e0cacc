"""Tests for `deploy:` settings: update policies and placement."""

from __future__ import annotations

import pytest

from skep.domain.spec.service import (
    FailureAction,
    Placement,
    Platform,
    Port,
    PortMode,
    ServiceMode,
    UpdateOrder,
    UpdatePolicy,
)
from skep.stackfile import stack_values
from tests.unit.stackfile.files import load, load_errors, service

S = 1_000_000_000
HEALTHCHECK = "healthcheck: {test: probe}"


def test_update_config_with_every_key() -> None:
    stack = load(
        service(
            HEALTHCHECK,
            "deploy:",
            "  endpoint_mode: vip",
            "  update_config:",
            "    parallelism: 2",
            "    delay: 1m30s",
            "    monitor: 20s",
            "    failure_action: rollback",
            "    max_failure_ratio: 0.25",
            "    order: start-first",
            "    x-healthy-deadline: 90s",
            "  rollback_config: {parallelism: 0, failure_action: continue, order: stop-first}",
        )
    )
    assert stack.only.update == UpdatePolicy(
        parallelism=2,
        delay_ns=90 * S,
        monitor_ns=20 * S,
        failure_action=FailureAction.ROLLBACK,
        max_failure_ratio=0.25,
        order=UpdateOrder.START_FIRST,
        healthy_deadline_ns=90 * S,
    )
    assert stack.only.rollback == UpdatePolicy(
        parallelism=0, failure_action=FailureAction.CONTINUE, order=UpdateOrder.STOP_FIRST
    )
    assert stack.warnings == ()


def test_zero_monitor_differs_from_default() -> None:
    never = load(service("deploy: {update_config: {monitor: 0s}}")).only.update
    default = load(service("deploy: {update_config: {monitor: }}")).only.update
    assert (never.monitor_ns, default.monitor_ns) == (0, 5 * S)


def test_omitted_update_config_keys_use_defaults() -> None:
    assert load(service("deploy: {update_config: {parallelism: 3}}")).only.update.parallelism == 3
    assert load(service("deploy: {update_config: {}}")).only.update == UpdatePolicy()
    assert load(service()).only.update == UpdatePolicy()


def test_placement() -> None:
    stack = load(
        service(
            "platform: linux/amd64",
            "deploy:",
            "  placement:",
            "    constraints: [node.role == worker]",
            "    preferences:",
            "      - spread: node.labels.zone",
            "      - {spread: node.labels.rack}",
            '    max_replicas_per_node: "2"',
        )
    )
    assert stack.only.task.placement == Placement(
        constraints=("node.role == worker",),
        preferences=("node.labels.zone", "node.labels.rack"),
        max_replicas_per_node=2,
        platforms=(Platform(os="linux", arch="amd64"),),
    )
    assert stack.warnings == ()


def test_on_disconnect() -> None:
    spec = load(service("x-on-disconnect: stop-after 30s")).only
    assert spec.task.stop_after_disconnect_ns == 30 * S
    assert load(service("x-on-disconnect: keep")).only.task.stop_after_disconnect_ns is None


@pytest.mark.parametrize(
    ("lines", "expected"),
    [
        (
            ["x-on-disconnect: stop"],
            "invalid value 'stop': must be 'keep' or 'stop-after DURATION', such as 'stop-after "
            "30s'",
        ),
        (["x-on-disconnect: stop-after 3s"], "must be at least 5s"),
        (["x-on-disconect: keep"], "did you mean 'x-on-disconnect'?"),
    ],
)
def test_invalid_on_disconnect_is_rejected(lines: list[str], expected: str) -> None:
    assert expected in load_errors(service(*lines))[0]


def test_zero_max_replicas_per_node_means_unlimited() -> None:
    spec = load(service("deploy: {placement: {max_replicas_per_node: 0}}")).only
    assert spec.task.placement.max_replicas_per_node is None


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("linux", Platform(os="linux")),
        ("amd64", Platform(arch="amd64")),
        ("Linux/ARM64/v8", Platform(os="linux", arch="arm64")),
    ],
)
def test_platforms(text: str, expected: Platform) -> None:
    stack = load(service(f"platform: {text}"))
    assert (stack.only.task.placement.platforms, stack.warnings) == ((expected,), ())


def test_ignored_platform_variant_produces_note() -> None:
    stack = load(service("platform: linux/arm/v7"))
    assert stack.only.task.placement.platforms == (Platform(os="linux", arch="arm"),)
    assert stack.notes == (
        "a.yml:4:15: platform variant 'v7' is ignored: tasks can run on any arm node",
    )


def test_host_ports() -> None:
    stack = load(service("ports: [{target: 80, published: '8080', mode: host}, {target: 81}]"))
    assert stack.only.ports == (
        Port(target=80, published=8080, mode=PortMode.HOST),
        Port(target=81),
    )


def test_services_can_share_host_port_but_not_ingress_port() -> None:
    host = "{command: x, ports: [{target: 80, published: 80, mode: host}]}"
    ingress = "{command: x, ports: [80:80]}"
    assert len(load(f"services:\n  a: {host}\n  b: {host}").spec.services) == 2
    assert load_errors(f"services:\n  a: {host}\n  b: {ingress}") == [
        "a.yml:3:27: port 80 is already published at a.yml:2:27; use a different port for one of "
        "them"
    ]


def test_services_can_publish_same_port_on_different_addresses() -> None:
    first, second = (f"{{command: x, ports: ['127.0.0.{number}:80:80']}}" for number in (1, 2))
    assert len(load(f"services:\n  a: {first}\n  b: {second}").spec.services) == 2
    for conflicting in (first, "{command: x, ports: ['80:80']}"):
        (error,) = load_errors(f"services:\n  a: {first}\n  b: {conflicting}")
        assert "port 80 is already published at a.yml:2:27" in error


def test_service_cannot_publish_host_port_twice() -> None:
    twice = (
        "ports: [{target: 80, published: 80, mode: host}, {target: 81, published: 80, mode: host}]"
    )
    assert load_errors(service(twice)) == [
        "a.yml:4:54: port 80 is already published at a.yml:4:13; use a different port for one of "
        "them"
    ]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("deploy", "expected"),
    [
        ("{update_config: {parallelism: -1}}", "a.yml:4:43: parallelism: -1 is out of range"),
        ("{update_config: {parallelism: two}}", "4:43: parallelism: 'two' is not an integer"),
        ("{update_config: {parallelism: [1]}}", "parallelism must be a string, got a list"),
        ("{update_config: {parallelism: yes}}", "parallelism: 'yes' is not an integer"),
        ("{update_config: {parallelism: 1.5}}", "'1.5' is not an integer"),
        ("{update_config: {parallelism: 010}}", "'010' has a leading zero"),
        ("{update_config: {delay: 90}}", "delay: missing unit in duration '90'; use '90s'"),
        ("{update_config: {delay: 1:30}}", "delay: invalid duration '1:30'"),
        ("{update_config: {delay: -1s}}", "delay: invalid duration '-1s'"),
        ("{update_config: {monitor: 99999h}}", "monitor must not be longer than ten years"),
        ("{update_config: {failure_action: stop}}", "'pause' or 'continue' or 'rollback', got"),
        ("{update_config: {max_failure_ratio: 1.5}}", "invalid ratio '1.5'"),
        ("{update_config: {max_failure_ratio: nan}}", "invalid ratio 'nan'"),
        ("{update_config: {max_failure_ratio: -0.1}}", "invalid ratio '-0.1'"),
        ("{update_config: {max_failure_ratio: 10%}}", "'10%' is a percentage; use 0.25 for"),
        ("{update_config: {order: start_first}}", "'stop-first' or 'start-first', got"),
        ("{update_config: {x-healthy-deadline: 0s}}", "x-healthy-deadline must be at least 1ms"),
        ("{update_config: {x-healthy-dedline: 1s}}", "did you mean 'x-healthy-deadline'?"),
        ("{update_config: {paralelism: 1}}", "'paralelism' in update_config; did you mean"),
        ("{update_config: [a]}", "a.yml:4:29: update_config must be a map, got a list"),
        ("{rollback_config: {delai: 1s}}", "unknown key 'delai' in rollback_config"),
        ("{rollback_config: {failure_action: no}}", "'pause' or 'continue' or 'rollback', got"),
        ("{placement: {preferences: node.labels.a}}", "preferences must be a list, got"),
        (
            "{placement: {preferences: [{}]}}",
            "a.yml:4:40: a placement preference requires 'spread'",
        ),
        ("{placement: {preferences: [{spred: a}]}}", "unknown key 'spred' in a preference; did"),
        ("{placement: {max_replicas_per_node: no}}", "'no' is not an integer"),
        ("{endpoint_mode: vpi}", "4:29: endpoint_mode must be 'vip' or 'dnsrr', got 'vpi'"),
    ],
)
def test_invalid_deploy_setting_is_rejected(deploy: str, expected: str) -> None:
    assert expected in load_errors(service(f"deploy: {deploy}"))[0]


@pytest.mark.parametrize(
    ("platform", "expected"),
    [
        ("a/b/c/d", "a.yml:4:15: platform: invalid platform 'a/b/c/d'"),
        ("linux/", "invalid platform 'linux/'"),
        ("[linux]", "platform must be a string, got a list"),
    ],
)
def test_invalid_platform_is_rejected(platform: str, expected: str) -> None:
    assert expected in load_errors(service(f"platform: {platform}"))[0]


# ------------------------------------------------------------------------------- warnings

START_FIRST = "deploy: {update_config: {order: start-first}}"


def test_start_first_without_healthcheck_warns() -> None:
    (line,) = load(service(START_FIRST)).warnings
    assert line.startswith(
        "a.yml:4:37: start-first without a healthcheck: a new task is considered"
    )
    assert line.endswith("; add 'healthcheck'")
    assert load(service(START_FIRST, "healthcheck: {disable: true}")).warnings == (line,)
    assert load(service(START_FIRST, HEALTHCHECK)).warnings == ()


def test_monitor_without_healthcheck_warns() -> None:
    (line,) = load(service("deploy: {rollback_config: {monitor: 5s}}")).warnings
    assert line.startswith("a.yml:4:41: monitor without a healthcheck only detects tasks that exit")
    assert load(service("deploy: {update_config: {monitor: 0s}}")).warnings == ()


def test_start_first_with_host_port_warns() -> None:
    port = "ports: [{target: 80, published: 80, mode: host}]"
    assert load(service(HEALTHCHECK, START_FIRST, port)).warnings == (
        "a.yml:6:13: start-first is not possible with a host-mode port: the old task holds the "
        "port, so it is stopped first",
    )
    assert load(service(HEALTHCHECK, START_FIRST, "ports: [{target: 80, mode: host}]")).warnings
    assert load(service(HEALTHCHECK, START_FIRST, "ports: ['80:80']")).warnings == ()


def test_start_interval_without_start_period_produces_note() -> None:
    settings = "test: probe, start_interval: 200ms"
    (line,) = load(service(f"healthcheck: {{{settings}}}")).notes
    assert line.startswith("a.yml:4:48: start_interval has no effect without start_period")
    assert load(service(f"healthcheck: {{{settings}, start_period: 1s}}")).notes == ()


def test_image_with_command_does_not_warn() -> None:
    assert load(service("image: shop/web:1.2")).warnings == ()


def test_container_labels_on_process_warn() -> None:
    stack = load(service("labels: [a=b]"))
    assert stack.only.labels == ()
    assert stack.warnings == (
        "a.yml:4:13: 'labels' applies to containers, and this service runs as a process; use "
        "deploy.labels to label the service",
    )
    assert "labels must be a map, got a single value" in load_errors(service("labels: x"))[0]


def test_global_mode() -> None:
    stack = load(service("deploy: {mode: global}"))
    assert (stack.only.mode, stack.only.replicas) == (ServiceMode.GLOBAL, 1)
    assert stack.spec.preserve_replicas == ()
    assert stack_values(stack.spec)["services"]["a"]["deploy"] == {"mode": "global"}


@pytest.mark.parametrize("line", ["deploy: {mode: global, replicas: 1}", "scale: 2"])
def test_global_mode_rejects_replicas(line: str) -> None:
    (problem,) = load_errors(
        service(line, *([] if "global" in line else ["deploy: {mode: global}"]))
    )
    assert problem.endswith(
        "not supported in a global mode, which runs one task on each eligible node; remove it"
    )
