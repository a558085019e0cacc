"""Tests that every key rejects values of the wrong type, and reports the value's exact location."""

from __future__ import annotations

import pytest

from skep.domain.options.ports import PORTS
from skep.stackfile import keys
from tests.unit.stackfile.files import container, load, load_errors

pytestmark = pytest.mark.slow


# A valid value for each key. Dots separate the levels of nesting.
SCALARS = {
    "image": "x",
    "working_dir": "/",
    "user": "me",
    "platform": "linux",
    "stop_signal": "TERM",
    "stop_grace_period": "1s",
    "x-drain-timeout": "0s",
    "x-engine": "process",
    "cpus": "1",
    "mem_limit": "1g",
    "mem_reservation": "1g",
    "pids_limit": "1",
    "scale": "1",
    "restart": "always",
    "healthcheck.interval": "1s",
    "healthcheck.timeout": "1s",
    "healthcheck.retries": "1",
    "healthcheck.start_period": "1s",
    "healthcheck.start_interval": "1s",
    "healthcheck.disable": "false",
    "logging.driver": "local",
    "logging.options.max-size": "1m",
    "logging.options.max-file": "1",
    "x-on-disconnect": "keep",
    "x-scratch-volumes": "true",
    "x-may-complete": "true",
    "x-template": "true",
    "deploy.mode": "replicated",
    "deploy.replicas": "1",
    "deploy.endpoint_mode": "vip",
    "deploy.update_config.x-strategy": "canary",
    "deploy.update_config.x-canary.promote": "auto",
    "deploy.update_config.x-canary.share": "10%",
    "deploy.update_config.x-canary.warmup": "1s",
    "deploy.update_config.x-canary.min_requests": "1",
    "deploy.update_config.x-canary.timeout": "10m",
    "deploy.update_config.x-canary.on_no_evidence": "promote",
    "deploy.resources.limits.cpus": "1",
    "deploy.resources.limits.memory": "1g",
    "deploy.resources.limits.pids": "1",
    "deploy.resources.reservations.cpus": "1",
    "deploy.resources.reservations.memory": "1g",
    "deploy.restart_policy.condition": "any",
    "deploy.restart_policy.delay": "1s",
    "deploy.restart_policy.max_attempts": "1",
    "deploy.restart_policy.window": "1s",
    "deploy.placement.max_replicas_per_node": "1",
    **{
        f"deploy.{policy}.{key}": value
        for policy in ("update_config", "rollback_config")
        for key, value in {
            "parallelism": "1",
            "delay": "1s",
            "monitor": "1s",
            "failure_action": "pause",
            "max_failure_ratio": "0.5",
            "order": "stop-first",
            "x-healthy-deadline": "1s",
        }.items()
    },
}
LISTS = (
    "ports",
    "expose",
    "profiles",
    "deploy.placement.constraints",
    "deploy.placement.preferences",
)
MAPS = (
    "healthcheck",
    "logging",
    "logging.options",
    "deploy",
    "deploy.resources",
    "deploy.resources.limits",
    "deploy.resources.reservations",
    "deploy.restart_policy",
    "deploy.placement",
    "deploy.update_config",
    "deploy.update_config.x-canary",
    "deploy.rollback_config",
)
# Keys that accept two types, each with a value of a third type.
MULTI_TYPE = {
    "command": "{a: b}",
    "entrypoint": "{a: b}",
    "environment": "a",
    "labels": "a",
    "deploy.labels": "a",
    "networks": "a",
    "healthcheck.test": "{a: b}",
}
PORT_KEYS = keys.item_section("ports", PORTS).supported
# Scalars that YAML 1.1 treats as booleans or non-decimal numbers, and empty strings.
AMBIGUOUS_SCALARS = (
    "yes",
    "True",
    "22:22",
    "-1",
    ".inf",
    "''",
    "' '",
)


def with_value(path: str, value: str) -> tuple[str, str]:
    """Return a file that has `value` at `path`, and the value's location."""
    names = path.split(".")
    test = ", test: x" if path.startswith("healthcheck.") and names[-1] != "test" else ""
    line = "    " + "{".join(f"{name}: " for name in names)
    command = "" if path == "command" else "    command: x\n"
    closed = test + "}" * (len(names) - 1)
    return f"services:\n  a:\n{line}{value}{closed}\n{command}", f"a.yml:3:{len(line) + 1}: "


def test_every_key_is_covered() -> None:
    covered = {path.rpartition(".")[2] for path in (*SCALARS, *LISTS, *MAPS, *MULTI_TYPE)}
    covered |= PORT_KEYS | {"spread"}
    # Networks, containers, jobs, routes, hooks, backups, dependencies and env files have separate
    # tests.
    covered |= {"env_file", "depends_on", "x-max-concurrent", "x-time-limit", "x-http", "x-backup"}
    covered |= {"x-disruption-budget", "x-autoscale", "x-auto-update", "x-affinity", "triggers"}
    covered |= {"steps", "test_host", "keep_old", "latency"}
    covered |= {"pre_start", "post_start", "pre_stop"}
    covered |= {"x-members", "x-ready", "x-safe-to-stop", "x-probe"}
    covered |= {"container_name", "links", "external_links"}
    for section in (keys.SERVICE, keys.DEPLOY, keys.HEALTHCHECK, *keys.SECTIONS.values()):
        assert section.supported <= covered, section.name


@pytest.mark.parametrize("path", SCALARS)
def test_scalar_key(path: str) -> None:
    assert load(with_value(path, SCALARS[path])[0])
    assert load(with_value(path, f"'{SCALARS[path]}'")[0])
    assert load(with_value(path, "null")[0]) == load(with_value(path, "~")[0])
    for value, kind in (("[a]", "a list"), ("{a: b}", "a map"), ("[]", "a list")):
        text, location = with_value(path, value)
        errors = load_errors(text)
        name = path.rpartition(".")[2]
        assert errors == [f"{location}{name} must be a string, got {kind}"]


@pytest.mark.parametrize("value", AMBIGUOUS_SCALARS)
@pytest.mark.parametrize("path", [path for path in SCALARS if path.startswith("deploy.")])
def test_deploy_key_rejects_ambiguous_scalar(path: str, value: str) -> None:
    text, location = with_value(path, value)
    key = path.rpartition(".")[2]
    if (value == "''" and key in keys.UNSET_IF_EMPTY) or (key, value) == ("pids", "-1"):
        assert load(text)
        return
    (line,) = load_errors(text)
    assert line.startswith(location)


@pytest.mark.parametrize(
    "line",
    [
        *("platform", "restart", "stop_signal", "network_mode", "dns", "dns_search", "hostname"),
        *("user", "pid"),
        *("deploy.mode", "deploy.endpoint_mode", "deploy.restart_policy.condition"),
        "deploy.update_config.failure_action",
    ],
)
def test_empty_variable_leaves_key_unset_as_in_compose(line: str) -> None:
    """`docker compose config` 5.5.1 omits these keys, but rejects empty numbers and sizes."""
    *sections, key = line.split(".")
    value = (
        f"{''.join(f'{section}: {{' for section in sections)}{key}: "
        f'"${{NONE-}}"{"}" * len(sections)}'
    )
    assert (
        load(container(value, "x-may-complete: false")).spec
        == load(container("x-may-complete: false")).spec
    )


@pytest.mark.parametrize(
    ("port", "equivalent"),
    [
        ("${BIND:-}:80:80", "80:80"),
        ("127.0.0.1:${PORT:-}:80", "127.0.0.1::80"),
        ("${BIND:-}:${PORT:-}:80", "80"),
        ("80:80/${KIND:-}", "80:80"),
        ("{target: 80, published: '', protocol: '', mode: ''}", "80"),
    ],
)
def test_port_with_empty_variable(port: str, equivalent: str) -> None:
    port = port if port.startswith("{") else f'"{port}"'
    assert (
        load(container(f"ports: [{port}]")).spec == load(container(f'ports: ["{equivalent}"]')).spec
    )


@pytest.mark.parametrize("path", LISTS)
def test_list_key(path: str) -> None:
    assert load(with_value(path, "[]")[0])
    for value in ("a", "{a: b}", "yes", "1"):
        text, location = with_value(path, value)
        assert load_errors(text)[0].startswith(
            f"{location}{path.rpartition('.')[2]} must be a list, got"
        )
    for value in ("[null]", "[[a]]"):
        text, location = with_value(path, value)
        line = location.replace(location.split(":")[2], str(int(location.split(":")[2]) + 1))
        assert load_errors(text)[0].startswith(line)


@pytest.mark.parametrize("path", MAPS)
def test_map_key(path: str) -> None:
    for value in ("a", "[a]", "yes", "1", "[]"):
        text, location = with_value(path, value)
        (line,) = load_errors(text)
        assert line.startswith(f"{location}{path.rpartition('.')[2]} must be a map, got ")


@pytest.mark.parametrize("path", MULTI_TYPE)
def test_key_with_two_types(path: str) -> None:
    text, location = with_value(path, MULTI_TYPE[path])
    assert load_errors(text)[0].startswith(f"{location}{path.rpartition('.')[2]} must be a ")


@pytest.mark.parametrize("key", sorted(PORT_KEYS))
def test_port_key(key: str) -> None:
    target = "" if key == "target" else "target: 80, "
    text, _ = with_value("ports", f"[{{{target}{key}: [a]}}]")
    (line,) = load_errors(text)
    column = text.splitlines()[2].index("[a]") + 1
    shape = "a map" if key == "x-proxy-protocol" else "a string"
    assert line == f"a.yml:3:{column}: {key} must be {shape}, got a list"
