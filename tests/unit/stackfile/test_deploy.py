"""How a service is brought to a new revision, and where its tasks may run."""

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
from tests.unit.stackfile.files import load, refused, service

S = 1_000_000_000
PROBED = "healthcheck: {test: probe}"


def test_an_update_config_with_every_key() -> None:
    found = load(
        service(
            PROBED,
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
    assert found.only.update == UpdatePolicy(
        parallelism=2,
        delay_ns=90 * S,
        monitor_ns=20 * S,
        failure_action=FailureAction.ROLLBACK,
        max_failure_ratio=0.25,
        order=UpdateOrder.START_FIRST,
        healthy_deadline_ns=90 * S,
    )
    assert found.only.rollback == UpdatePolicy(
        parallelism=0, failure_action=FailureAction.CONTINUE, order=UpdateOrder.STOP_FIRST
    )
    assert found.warnings == ()


def test_no_monitoring_is_not_the_default_monitoring() -> None:
    never = load(service("deploy: {update_config: {monitor: 0s}}")).only.update
    default = load(service("deploy: {update_config: {monitor: }}")).only.update
    assert (never.monitor_ns, default.monitor_ns) == (0, 5 * S)


def test_what_a_later_file_leaves_out_has_its_default_again() -> None:
    assert load(service("deploy: {update_config: {parallelism: 3}}")).only.update.parallelism == 3
    assert load(service("deploy: {update_config: {}}")).only.update == UpdatePolicy()
    assert load(service()).only.update == UpdatePolicy()


def test_placement() -> None:
    found = load(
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
    assert found.only.task.placement == Placement(
        constraints=("node.role == worker",),
        preferences=("node.labels.zone", "node.labels.rack"),
        max_replicas_per_node=2,
        platforms=(Platform(os="linux", arch="amd64"),),
    )
    assert found.warnings == ()


def test_what_a_task_does_without_a_leader() -> None:
    for lines in (
        ["x-on-disconnect: stop-after 30s"],
        ["deploy: {x-on-disconnect: stop-after 30s}"],
        ["x-on-disconnect: stop-after 30s", "deploy: {x-on-disconnect: stop-after 30s}"],
    ):
        assert load(service(*lines)).only.task.stop_after_disconnect_ns == 30 * S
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
        (
            ["x-on-disconnect: keep", "deploy: {x-on-disconnect: stop-after 30s}"],
            "conflicts with deploy.x-on-disconnect, which has a different "
            "value; remove one of them",
        ),
    ],
)
def test_what_is_refused_of_that(lines: list[str], expected: str) -> None:
    assert expected in refused(service(*lines))[0]


def test_as_in_swarm_no_more_than_0_replicas_per_node_is_no_limit() -> None:
    found = load(service("deploy: {placement: {max_replicas_per_node: 0}}")).only
    assert found.task.placement.max_replicas_per_node is None


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("linux", Platform(os="linux")),
        ("amd64", Platform(arch="amd64")),
        ("Linux/ARM64/v8", Platform(os="linux", arch="arm64")),
    ],
)
def test_platforms(text: str, expected: Platform) -> None:
    found = load(service(f"platform: {text}"))
    assert (found.only.task.placement.platforms, found.warnings) == ((expected,), ())


def test_a_variant_that_nobody_looks_at_is_told() -> None:
    found = load(service("platform: linux/arm/v7"))
    assert found.only.task.placement.platforms == (Platform(os="linux", arch="arm"),)
    assert found.warnings == (
        "a.yml:4:15: platform variant 'v7' is ignored: tasks can run on any arm node",
    )


def test_host_ports() -> None:
    found = load(service("ports: [{target: 80, published: '8080', mode: host}, {target: 81}]"))
    assert found.only.ports == (
        Port(target=80, published=8080, mode=PortMode.HOST),
        Port(target=81),
    )


def test_two_services_may_share_a_host_port_but_not_one_that_every_node_publishes() -> None:
    host = "{command: x, ports: [{target: 80, published: 80, mode: host}]}"
    every = "{command: x, ports: [80:80]}"
    assert len(load(f"services:\n  a: {host}\n  b: {host}").spec.services) == 2
    assert refused(f"services:\n  a: {host}\n  b: {every}") == [
        "a.yml:3:27: port 80 is already published at a.yml:2:27; use a different port for one of "
        "them"
    ]


def test_two_services_may_publish_one_number_on_different_addresses() -> None:
    one, two = (f"{{command: x, ports: ['127.0.0.{number}:80:80']}}" for number in (1, 2))
    assert len(load(f"services:\n  a: {one}\n  b: {two}").spec.services) == 2
    for other in (one, "{command: x, ports: ['80:80']}"):
        (error,) = refused(f"services:\n  a: {one}\n  b: {other}")
        assert "port 80 is already published at a.yml:2:27" in error


def test_one_service_publishes_a_host_port_once() -> None:
    twice = (
        "ports: [{target: 80, published: 80, mode: host}, {target: 81, published: 80, mode: host}]"
    )
    assert refused(service(twice)) == [
        "a.yml:4:54: port 80 is already published at a.yml:4:13; use a different port for one of "
        "them"
    ]


@pytest.mark.parametrize(
    ("deploy", "expected"),
    [
        ("{update_config: {parallelism: -1}}", "a.yml:4:43: parallelism: -1 is out of range"),
        ("{update_config: {parallelism: two}}", "4:43: parallelism: 'two' is not an integer"),
        ("{update_config: {parallelism: [1]}}", "parallelism must be a string, got a list"),
        ("{update_config: {parallelism: yes}}", "parallelism: 'yes' is not an integer"),
        ("{update_config: {parallelism: 0o17}}", "'0o17' is not an integer"),
        ("{update_config: {parallelism: 1_0}}", "'1_0' is not an integer"),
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
def test_what_is_refused_under_deploy(deploy: str, expected: str) -> None:
    assert expected in refused(service(f"deploy: {deploy}"))[0]


@pytest.mark.parametrize(
    ("platform", "expected"),
    [
        ("a/b/c/d", "a.yml:4:15: platform: invalid platform 'a/b/c/d'"),
        ("linux/", "invalid platform 'linux/'"),
        ("[linux]", "platform must be a string, got a list"),
    ],
)
def test_platforms_that_are_refused(platform: str, expected: str) -> None:
    assert expected in refused(service(f"platform: {platform}"))[0]


# ------------------------------------------------------------------------------- warnings

START_FIRST = "deploy: {update_config: {order: start-first}}"


def test_start_first_without_a_healthcheck_is_told() -> None:
    (line,) = load(service(START_FIRST)).warnings
    assert line.startswith(
        "a.yml:4:37: start-first without a healthcheck: a new task is considered"
    )
    assert line.endswith("; add 'healthcheck'")
    assert load(service(START_FIRST, "healthcheck: {disable: true}")).warnings == (line,)
    assert load(service(START_FIRST, PROBED)).warnings == ()


def test_monitoring_without_a_healthcheck_is_told() -> None:
    (line,) = load(service("deploy: {rollback_config: {monitor: 5s}}")).warnings
    assert line.startswith("a.yml:4:41: monitor without a healthcheck only detects tasks that exit")
    assert load(service("deploy: {update_config: {monitor: 0s}}")).warnings == ()


def test_start_first_with_a_port_that_the_old_task_holds_is_told() -> None:
    port = "ports: [{target: 80, published: 80, mode: host}]"
    assert load(service(PROBED, START_FIRST, port)).warnings == (
        "a.yml:6:13: start-first is not possible with a host-mode port: the old task holds the "
        "port, so it is stopped first",
    )
    assert load(service(PROBED, START_FIRST, "ports: [{target: 80, mode: host}]")).warnings
    assert load(service(PROBED, START_FIRST, "ports: ['80:80']")).warnings == ()


def test_a_pace_of_the_start_period_without_one_is_told() -> None:
    pace = "test: probe, start_interval: 200ms"
    (line,) = load(service(f"healthcheck: {{{pace}}}")).warnings
    assert line.startswith("a.yml:4:48: start_interval has no effect without start_period")
    assert load(service(f"healthcheck: {{{pace}, start_period: 1s}}")).warnings == ()


def test_an_image_beside_a_command_is_the_release_s_name_and_nothing_to_be_told() -> None:
    assert load(service("image: shop/web:1.2")).warnings == ()


def test_labels_of_a_container_are_told_to_go_nowhere() -> None:
    found = load(service("labels: [a=b]"))
    assert found.only.labels == ()
    assert found.warnings == (
        "a.yml:4:13: 'labels' applies to containers, and this service runs as a process; use "
        "deploy.labels to label the service",
    )
    assert "labels must be a map, got 'x'" in refused(service("labels: x"))[0]


def test_a_service_on_every_node() -> None:
    found = load(service("deploy: {mode: global}"))
    assert (found.only.mode, found.only.replicas) == (ServiceMode.GLOBAL, 1)
    assert found.spec.replicas_kept == ()
    assert stack_values(found.spec)["services"]["a"]["deploy"] == {"mode": "global"}


@pytest.mark.parametrize("line", ["deploy: {mode: global, replicas: 1}", "scale: 2"])
def test_a_service_on_every_node_has_no_number_of_replicas(line: str) -> None:
    (problem,) = refused(service(line, *([] if "global" in line else ["deploy: {mode: global}"])))
    assert problem.endswith(
        "not supported in a global mode, which runs one task on each eligible node; remove it"
    )
