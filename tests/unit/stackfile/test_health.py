"""Tests for `x-ready` and for built-in probes, in every interface that sets them."""

from __future__ import annotations

import pytest

from skep.domain.base import replace
from skep.domain.checks.service import check_service
from skep.domain.options.docker import service_from_docker, service_to_docker
from skep.domain.options.health import READY_DEFAULTS
from skep.domain.options.option import with_value
from skep.domain.options.service import iter_admin_only_settings
from skep.domain.spec.service import HealthCheck, ServiceSpec
from skep.errors import Rejected
from skep.explain import diff
from skep.stackfile import stack_values
from tests.unit.stackfile.files import load, load_errors, service

S = 1_000_000_000
BOTH = ("healthcheck: {x-probe: {tcp: 5432}}", "x-ready: {http: 8008/readiness, interval: 1s}")


def load_spec(*lines: str) -> ServiceSpec:
    return load(service(*lines)).spec.services[0]


@pytest.mark.parametrize(
    ("text", "test"),
    [
        ("pg_isready -q", ("CMD-SHELL", "pg_isready -q")),
        ("[pg_isready, -q]", ("CMD", "pg_isready", "-q")),
        ("[CMD, pg_isready]", ("CMD", "pg_isready")),
        ("{test: pg_isready}", ("CMD-SHELL", "pg_isready")),
        ("{tcp: 5432}", ("TCP", "5432")),
        ("{tcp: 'localhost:5432'}", ("TCP", "5432")),
        ("{http: 'localhost:8008/a?b=%20'}", ("HTTP", "http://localhost:8008/a?b=%20")),
        ("{http: 8008}", ("HTTP", "http://localhost:8008/")),
        ("{http: ':8008/a'}", ("HTTP", "http://localhost:8008/a")),
        ("{http: /a}", ("HTTP", "http://localhost:80/a")),
        ("{http: 'https://127.0.0.1'}", ("HTTP", "https://localhost:443/")),
        ("{http: 'http://[::1]:81//a'}", ("HTTP", "http://localhost:81//a")),
    ],
)
def test_forms_of_a_readiness_check(text: str, test: tuple[str, ...]) -> None:
    assert load_spec(f"x-ready: {text}").task.run.ready == replace(READY_DEFAULTS, test=test)


@pytest.mark.parametrize(
    ("line", "error"),
    [
        ("x-ready: {http: 'db:80/a'}", "probes connect only to the task itself"),
        ("x-ready: {http: 'localhost:80@169.254.169.254/'}", "only to the task itself"),
        ("x-ready: {tcp: '10.0.0.1:22'}", "only to the task itself"),
        ('x-ready: {http: "80/a\\r\\nHost: b"}', "must be percent-encoded"),
        ("x-ready: {http: '80/{{.Task.Slot}}'}", "templates are not supported"),
        ("x-ready: {http: 'file:///etc/passwd'}", "must be http or https"),
        ("x-ready: {http: ''}", "must be a port and a path"),
        ("x-ready: {tcp: 80/a}", "must be a port, for example 5432"),
        ("x-ready: {tcp: 65536}", "must be between 1 and 65535"),
        ("x-ready: {tcp: 0}", "must be between 1 and 65535"),
        ("x-ready: {interval: 1s}", "nothing to check"),
        ("x-ready: ' '", "nothing to check"),
        ("x-ready: true", "'true' is not a check"),
        ("x-ready: 5432", "'5432' is not a check"),
        ("x-ready: {tcp: 1, http: 2}", "'tcp' cannot be combined with 'http'"),
        (
            "healthcheck: {test: a, x-probe: {http: 80}}",
            "'x-probe.http' cannot be combined with 'test'",
        ),
        ("healthcheck: {http: 80}", "use 'x-probe: {http: PORT/PATH}'"),
        ("healthcheck: {x-probe: {}}", "nothing to check"),
        ("healthcheck: {test: [TCP, '80']}", "test must be a shell command"),
    ],
)
def test_invalid_check_is_rejected(line: str, error: str) -> None:
    assert error in str(load_errors(service(line)))


def test_job_cannot_have_a_readiness_check() -> None:
    errors = load_errors(service("x-ready: a", "deploy: {mode: replicated-job}"))
    assert "cannot have a readiness check" in str(errors)


@pytest.mark.parametrize("check", ["health", "ready"])
@pytest.mark.parametrize(
    "test", [("HTTP", "http://10.0.0.1/"), ("HTTP", "80/ HTTP/1.1\r\n"), ("TCP",), ()]
)
def test_manager_rejects_invalid_probes(check: str, test: tuple[str, ...]) -> None:
    spec = with_value(load_spec(), f"task.run.{check}", HealthCheck(test=test))
    with pytest.raises(Rejected, match=f"task.run.{check}.test"):
        check_service(spec)


def test_checks_are_written_under_their_keys() -> None:
    (written,) = stack_values(load(service(*BOTH)).spec)["services"].values()
    assert written["healthcheck"] == {"x-probe": {"tcp": "5432"}}
    assert written["x-ready"] == {"http": "http://localhost:8008/readiness", "interval": "1s"}


def test_diff_names_the_changed_keys() -> None:
    new = load_spec("healthcheck: {test: a}", "x-ready: {tcp: 8008, interval: 1s}")
    assert set(diff.lines(diff.changes(load_spec(*BOTH), new))) == {
        "- healthcheck.x-probe.tcp: 5432",
        "+ healthcheck.test: a",
        "- x-ready.http: http://localhost:8008/readiness",
        "+ x-ready.tcp: 8008",
    }


def test_docker_client_preserves_the_checks() -> None:
    spec = load_spec(*BOTH)
    body = service_to_docker(spec)
    body["TaskTemplate"]["ContainerSpec"]["Healthcheck"]["Interval"] = 7 * S
    run = service_from_docker(body, spec).task.run
    assert run.health == HealthCheck(test=("TCP", "5432"), interval_ns=7 * S)
    assert run.ready == spec.task.run.ready


def test_deployers_may_use_the_checks() -> None:
    assert set(iter_admin_only_settings(load_spec(*BOTH))) == set(
        iter_admin_only_settings(load_spec())
    )
