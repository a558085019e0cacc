"""Tests for `depends_on`. Compose 5.5 behaves the same way unless a comment says otherwise."""

from __future__ import annotations

import pytest

from skep.domain.base import SECOND_NS
from skep.domain.spec.order import Condition, Dependency
from skep.domain.spec.service import RestartCondition, ServiceMode, ServiceSpec, UpdatePolicy
from skep.explain.yamltext import to_yaml
from skep.stackfile import stack_values
from tests.unit.stackfile.files import LoadedStack, load, load_errors

COMPLETED = "depends_on: {job: {condition: service_completed_successfully}}"


def file(app: str = "depends_on: [db]", **other_services: str) -> str:
    """Return a stack file with the service `app` and other services, each with the given keys."""
    services = {"app": app, **(other_services or {"db": "init: true"})}
    lines = [f"  {name}: {{image: box, {line}}}" for name, line in services.items()]
    return "\n".join(["services:", *lines])


def dependencies_of(stack: LoadedStack) -> list[str]:
    """Return one line per dependency, including its non-default options."""
    lines = []
    for dependency in stack.spec.dependencies:
        flags = [
            "" if dependency.is_required else " if there",
            " restart" if dependency.is_restarted else "",
        ]
        lines.append(
            f"{dependency.service} {dependency.condition.name} {dependency.on}{''.join(flags)}"
        )
    return lines


def job_of(stack: LoadedStack) -> ServiceSpec:
    """Check that the stack round-trips, and return the service named `job`."""
    assert load(to_yaml(stack_values(stack.spec), allow_unicode=False)).spec == stack.spec
    return next(spec for spec in stack.spec.services if spec.name == "shop_job")


def test_short_and_long_syntax() -> None:
    short = load(file("depends_on: [db, cache]", db="", cache=""))
    assert short.spec.dependencies == (
        Dependency(service="shop_app", on="shop_cache"),
        Dependency(service="shop_app", on="shop_db"),
    )
    assert short.warnings == ()
    assert stack_values(short.spec)["services"]["app"]["depends_on"] == ["cache", "db"]
    long = load(
        file(
            "depends_on: {db: {condition: service_healthy, restart: true, x-why: rows}, "
            "cache: {condition: service_started, required: false}}",
            db="healthcheck: {test: ready}",
            cache="",
        )
    )
    assert dependencies_of(long) == [
        "shop_app STARTED shop_cache if there",
        "shop_app HEALTHY shop_db restart",
    ]
    assert stack_values(long.spec)["services"]["app"]["depends_on"] == {
        "cache": {"condition": "service_started", "required": False},
        "db": {"condition": "service_healthy", "restart": True},
    }


@pytest.mark.parametrize("line", ["depends_on: ", "depends_on: []", "depends_on: {}"])
def test_empty_depends_on(line: str) -> None:
    assert load(file(line)).spec.dependencies == ()


@pytest.mark.parametrize(
    ("line", "problem"),
    [
        (
            "depends_on: [dbs]",
            "a.yml:2:34: service 'app' depends on undefined service 'dbs'; did",
        ),
        ("depends_on: {db: {condition: ready}}", "condition must be 'service_started' or 'serv"),
        ("depends_on: {db: {condition: service_started, wait: 1}}", "unknown key 'wait' in a dep"),
        ("depends_on: {db: {restart: true}}", "a.yml:2:38: 'condition' is required; use one of"),
        ("depends_on: {db: }", "must be a map, got an empty value"),
        ("depends_on: {db: {condition: service_started, restart: 2}}", "must be true or false"),
        (
            "depends_on: db",
            "depends_on must be a list of services, or a map of services to conditions",
        ),
        ("depends_on: [app]", "circular dependency: app -> app"),
    ],
)
def test_invalid_depends_on_is_rejected(line: str, problem: str) -> None:
    [error] = load_errors(file(line))
    assert problem in error


def test_circular_dependency_error_lists_the_full_cycle() -> None:
    text = file("depends_on: [b]", b="depends_on: [c, d]", c="depends_on: [app]", d="")
    [error] = load_errors(text)
    first, *rest = error.partition("circular dependency: ")[2].partition(";")[0].split(" -> ")
    assert rest[-1] == first
    # The cycle may start at any service.
    assert " -> ".join(rest + rest).count("app -> b -> c") >= 1
    assert len(rest) == 3


def test_dependency_on_service_disabled_by_profile() -> None:
    db = "profiles: [data, all]"
    [error] = load_errors(file(db=db))
    assert "'db', which is disabled because none of its profiles is in COMPOSE_PROFILES" in error
    assert "data, all" in error
    assert dependencies_of(load(file(db=db), COMPOSE_PROFILES="data")) == [
        "shop_app STARTED shop_db"
    ]
    optional = "depends_on: {db: {condition: service_started, required: false}}"
    assert load(file(optional, db=db)).spec.dependencies == ()
    # Compose prints such a file without the service, but with the dependency.
    printed = load(file(optional.replace("db:", "other:")))
    assert printed.spec.dependencies == ()
    assert (
        "optional dependency 'other' of service 'app' is not defined, and is ignored"
        in printed.notes[0]
    )
    # The dependencies of a disabled service are not validated.
    assert load(file("profiles: [x], depends_on: [y]")).spec.dependencies == ()


@pytest.mark.parametrize(
    ("first", "second", "expected"),
    [
        ("{db: {condition: service_healthy, restart: true, required: false}}", "[db]", "STARTED"),
        ("[db]", "{db: {condition: service_healthy, restart: true}}", "HEALTHY"),
        ("{db: {condition: service_healthy}}", "{db: {restart: true}}", "HEALTHY"),
    ],
)
def test_dependencies_are_merged_by_service(first: str, second: str, expected: str) -> None:
    db = "healthcheck: {test: ready}"
    stack = load(
        file(f"depends_on: {first}", db=db), f"services: {{app: {{depends_on: {second}}}}}"
    )
    assert dependencies_of(stack) == [f"shop_app {expected} shop_db restart"]


def test_later_file_adds_and_removes_dependencies() -> None:
    base = file("depends_on: [db]", db="", cache="")
    assert len(load(base, "services: {app: {depends_on: [cache]}}").spec.dependencies) == 2
    for override in ("!override [cache]", "{db: !reset null, cache: {condition: service_started}}"):
        stack = load(base, f"services: {{app: {{depends_on: {override}}}}}")
        assert dependencies_of(stack) == ["shop_app STARTED shop_cache"]
    assert load(base, "services: {app: {depends_on: !reset []}}").spec.dependencies == ()


def test_extends_inherits_dependencies() -> None:
    stack = load(
        file("extends: base, depends_on: [db]", base="depends_on: [cache]", db="", cache="")
    )
    assert dependencies_of(stack)[:2] == ["shop_app STARTED shop_cache", "shop_app STARTED shop_db"]


# --------------------------------------------------------------------------------- completed jobs


def test_service_becomes_job_if_others_wait_for_its_completion() -> None:
    job = job_of(load(file(COMPLETED, job="command: migrate")))
    assert job.mode is ServiceMode.REPLICATED_JOB
    assert job.task.restart.condition is RestartCondition.NONE
    assert job.task.stop_after_disconnect_ns == 30 * SECOND_NS


@pytest.mark.slow
@pytest.mark.parametrize(
    ("deploy", "mode", "replicas"),
    [
        ("{replicas: 3}", ServiceMode.REPLICATED_JOB, 3),
        ("{mode: replicated}", ServiceMode.REPLICATED_JOB, 1),
        ("{mode: replicated-job}", ServiceMode.REPLICATED_JOB, 1),
        ("{mode: global}", ServiceMode.GLOBAL_JOB, 1),
        ("{mode: global-job}", ServiceMode.GLOBAL_JOB, 1),
    ],
)
def test_implicit_job_mode(deploy: str, mode: ServiceMode, replicas: int) -> None:
    job = job_of(load(file(COMPLETED, job=f"deploy: {deploy}")))
    assert (job.mode, job.replicas) == (mode, replicas)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("line", "condition", "attempts"),
    [
        ("restart: 'no'", RestartCondition.NONE, None),
        ("restart: on-failure", RestartCondition.ON_FAILURE, None),
        ("restart: 'on-failure:3'", RestartCondition.ON_FAILURE, 3),
        ("deploy: {restart_policy: {condition: none}}", RestartCondition.NONE, None),
        # For jobs, "any" means "on-failure".
        ("deploy: {restart_policy: {max_attempts: 3}}", RestartCondition.ANY, 3),
        ("deploy: {restart_policy: {condition: any}}", RestartCondition.ANY, None),
    ],
)
def test_implicit_job_honors_restart_policy(
    line: str, condition: RestartCondition, attempts: int | None
) -> None:
    job = job_of(load(file(COMPLETED, job=line)))
    assert (job.task.restart.condition, job.task.restart.max_attempts) == (condition, attempts)


def test_implicit_job_honors_on_disconnect() -> None:
    assert job_of(load(file(COMPLETED, job="x-on-disconnect: keep"))).task.is_exclusive is False
    job = job_of(load(file(COMPLETED, job="x-on-disconnect: stop-after 1m")))
    assert job.task.stop_after_disconnect_ns == 60 * SECOND_NS


@pytest.mark.parametrize("word", ["always", "unless-stopped"])
def test_waiting_for_completion_of_always_restarting_service_is_rejected(word: str) -> None:
    [error] = load_errors(file(COMPLETED, job=f"restart: {word}"))
    assert (
        "a.yml:3:30: other services wait for this service to complete, but a service that" in error
    )


def test_update_config_of_implicit_job_is_ignored() -> None:
    stack = load(file(COMPLETED, job="deploy: {update_config: {order: start-first, delay: 5s}}"))
    assert job_of(stack).update == UpdatePolicy()
    [warning] = stack.notes
    assert "this section is ignored" in warning
    assert "jobs do not have rolling updates" in warning


@pytest.mark.parametrize(
    ("line", "warnings"),
    [
        ("healthcheck: {test: ready}", []),
        (
            "healthcheck: {interval: 5s}",
            ["no healthcheck (unless its image defines one), so it is"],
        ),
        (
            "init: true",
            ["no healthcheck (unless its image defines one), so it is considered healthy"],
        ),
        (
            "healthcheck: {disable: true}",
            ["this dependency has no healthcheck, so it is considered healthy"],
        ),
    ],
)
def test_service_healthy_without_healthcheck_warns(line: str, warnings: list[str]) -> None:
    stack = load(file("depends_on: {db: {condition: service_healthy}}", db=line))
    assert dependencies_of(stack) == [f"shop_app {Condition.HEALTHY.name} shop_db"]
    assert len(stack.warnings) == len(warnings)
    assert all(text in warning for text, warning in zip(warnings, stack.warnings, strict=True))
