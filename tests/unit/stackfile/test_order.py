"""`depends_on` in stack files. Where there is no comment, Compose 5.5 does the same."""

from __future__ import annotations

import pytest

from skep.domain.base import SECOND_NS
from skep.domain.spec.order import Condition, Dependency
from skep.domain.spec.service import RestartCondition, ServiceMode, ServiceSpec, UpdatePolicy
from skep.explain.yamltext import to_yaml
from skep.stackfile import stack_values
from tests.unit.stackfile.files import Loaded, load, refused

COMPLETED = "depends_on: {job: {condition: service_completed_successfully}}"


def file(app: str = "depends_on: [db]", **others: str) -> str:
    """A file with the service `app`, and others with these lines."""
    services = {"app": app, **(others or {"db": "init: true"})}
    lines = [f"  {name}: {{image: box, {line}}}" for name, line in services.items()]
    return "\n".join(["services:", *lines])


def order(found: Loaded) -> list[str]:
    """The dependencies, with all that differs from the defaults."""
    lines = []
    for at in found.spec.dependencies:
        more = ["" if at.is_required else " if there", " restart" if at.is_restarted else ""]
        lines.append(f"{at.service} {at.condition.name} {at.on}{''.join(more)}")
    return lines


def job_of(found: Loaded) -> ServiceSpec:
    """The service that others wait for; the file that is written of the stack means the same."""
    assert load(to_yaml(stack_values(found.spec), allow_unicode=False)).spec == found.spec
    return next(at for at in found.spec.services if at.name == "shop_job")


def test_both_forms() -> None:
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
    assert order(long) == [
        "shop_app STARTED shop_cache if there",
        "shop_app HEALTHY shop_db restart",
    ]
    assert stack_values(long.spec)["services"]["app"]["depends_on"] == {
        "cache": {"condition": "service_started", "required": False},
        "db": {"condition": "service_healthy", "restart": True},
    }


@pytest.mark.parametrize("line", ["depends_on: ", "depends_on: []", "depends_on: {}"])
def test_nothing_to_wait_for(line: str) -> None:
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
def test_what_is_refused(line: str, problem: str) -> None:
    [found] = refused(file(line))
    assert problem in found


def test_a_circle_is_named_whole() -> None:
    text = file("depends_on: [b]", b="depends_on: [c, d]", c="depends_on: [app]", d="")
    [found] = refused(text)
    first, *others = found.partition("circular dependency: ")[2].partition(";")[0].split(" -> ")
    assert others[-1] == first
    # It may begin anywhere.
    assert " -> ".join(others + others).count("app -> b -> c") >= 1
    assert len(others) == 3


def test_services_that_profiles_leave_out() -> None:
    db = "profiles: [data, all]"
    [found] = refused(file(db=db))
    assert "'db', which is disabled because none of its profiles is in COMPOSE_PROFILES" in found
    assert "data, all" in found
    assert order(load(file(db=db), COMPOSE_PROFILES="data")) == ["shop_app STARTED shop_db"]
    optional = "depends_on: {db: {condition: service_started, required: false}}"
    assert load(file(optional, db=db)).spec.dependencies == ()
    # Compose prints such a file without the service, but with the dependency.
    printed = load(file(optional.replace("db:", "other:")))
    assert printed.spec.dependencies == ()
    assert (
        "optional dependency 'other' of service 'app' is not defined, and is ignored"
        in printed.warnings[0]
    )
    # What is left out itself needs nothing.
    assert load(file("profiles: [x], depends_on: [y]")).spec.dependencies == ()


@pytest.mark.parametrize(
    ("first", "second", "expected"),
    [
        ("{db: {condition: service_healthy, restart: true, required: false}}", "[db]", "STARTED"),
        ("[db]", "{db: {condition: service_healthy, restart: true}}", "HEALTHY"),
        ("{db: {condition: service_healthy}}", "{db: {restart: true}}", "HEALTHY"),
    ],
)
def test_two_files_are_merged_by_service(first: str, second: str, expected: str) -> None:
    db = "healthcheck: {test: ready}"
    found = load(
        file(f"depends_on: {first}", db=db), f"services: {{app: {{depends_on: {second}}}}}"
    )
    assert order(found) == [f"shop_app {expected} shop_db restart"]


def test_a_later_file_adds_and_removes() -> None:
    base = file("depends_on: [db]", db="", cache="")
    assert len(load(base, "services: {app: {depends_on: [cache]}}").spec.dependencies) == 2
    for over in ("!override [cache]", "{db: !reset null, cache: {condition: service_started}}"):
        found = load(base, f"services: {{app: {{depends_on: {over}}}}}")
        assert order(found) == ["shop_app STARTED shop_cache"]
    assert load(base, "services: {app: {depends_on: !reset []}}").spec.dependencies == ()


def test_an_extended_service_brings_its_dependencies() -> None:
    found = load(
        file("extends: base, depends_on: [db]", base="depends_on: [cache]", db="", cache="")
    )
    assert order(found)[:2] == ["shop_app STARTED shop_cache", "shop_app STARTED shop_db"]


# --------------------------------------------------------------------------------- completed jobs


def test_a_service_is_a_job_if_others_wait_for_its_completion() -> None:
    job = job_of(load(file(COMPLETED, job="command: migrate")))
    assert job.mode is ServiceMode.REPLICATED_JOB
    assert job.task.restart.condition is RestartCondition.NONE
    assert job.task.stop_after_disconnect_ns == 30 * SECOND_NS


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
def test_the_mode_of_such_a_job(deploy: str, mode: ServiceMode, replicas: int) -> None:
    job = job_of(load(file(COMPLETED, job=f"deploy: {deploy}")))
    assert (job.mode, job.replicas) == (mode, replicas)


@pytest.mark.parametrize(
    ("line", "condition", "attempts"),
    [
        ("restart: 'no'", RestartCondition.NONE, None),
        ("restart: on-failure", RestartCondition.ON_FAILURE, None),
        ("restart: 'on-failure:3'", RestartCondition.ON_FAILURE, 3),
        ("deploy: {restart_policy: {condition: none}}", RestartCondition.NONE, None),
        # Of jobs, "any" means "on-failure".
        ("deploy: {restart_policy: {max_attempts: 3}}", RestartCondition.ANY, 3),
        ("deploy: {restart_policy: {condition: any}}", RestartCondition.ANY, None),
    ],
)
def test_such_a_job_has_more_tries_if_it_asks_for_them(
    line: str, condition: RestartCondition, attempts: int | None
) -> None:
    job = job_of(load(file(COMPLETED, job=line)))
    assert (job.task.restart.condition, job.task.restart.max_attempts) == (condition, attempts)


def test_such_a_job_may_run_twice_if_it_says_so() -> None:
    assert job_of(load(file(COMPLETED, job="x-on-disconnect: keep"))).task.is_exclusive is False
    job = job_of(load(file(COMPLETED, job="x-on-disconnect: stop-after 1m")))
    assert job.task.stop_after_disconnect_ns == 60 * SECOND_NS


@pytest.mark.parametrize("word", ["always", "unless-stopped"])
def test_what_is_always_restarted_never_completes(word: str) -> None:
    [found] = refused(file(COMPLETED, job=f"restart: {word}"))
    assert (
        "a.yml:3:30: other services wait for this service to complete, but a service that" in found
    )


def test_a_job_with_a_schedule_does_not_complete_when_it_is_deployed() -> None:
    [found] = refused(file(COMPLETED, job="x-schedule: {cron: '@daily'}"))
    assert "a scheduled job does not run on deploy" in found


def test_update_policies_of_such_a_job_have_no_effect() -> None:
    found = load(file(COMPLETED, job="deploy: {update_config: {order: start-first, delay: 5s}}"))
    assert job_of(found).update == UpdatePolicy()
    [warning] = found.warnings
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
def test_health_without_a_check(line: str, warnings: list[str]) -> None:
    found = load(file("depends_on: {db: {condition: service_healthy}}", db=line))
    assert order(found) == [f"shop_app {Condition.HEALTHY.name} shop_db"]
    assert len(found.warnings) == len(warnings)
    assert all(text in warning for text, warning in zip(warnings, found.warnings, strict=True))
