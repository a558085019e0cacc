"""Tests for jobs in stack files."""

from __future__ import annotations

import json
from typing import Any

import pytest

from skep.domain.base import SECOND_NS, replace
from skep.domain.spec.jobs import Overlap, Schedule
from skep.domain.spec.service import RestartCondition, ServiceMode
from skep.stackfile import stack_values
from tests.unit.stackfile.files import REFERENCED_FILES, load, load_errors, service

NIGHTLY = "triggers: {schedule: ['0 3 * * *']}"
MANUAL = "triggers: {manual: true}"


def job(*lines: str, name: str = "a") -> str:
    """Return a file with one job. `lines` start at line 4, column 5."""
    return service(*lines, name=name).replace("services:", "jobs:", 1) + "\n"


def scheduled(settings: str) -> str:
    return f"triggers: {{schedule: [{{cron: '0 3 * * *', {settings}}}]}}"


def test_replicated_job() -> None:
    stack = load(service("deploy: {mode: replicated-job, replicas: 4}", "x-max-concurrent: 2"))
    assert stack.only.mode is ServiceMode.REPLICATED_JOB
    assert (stack.only.replicas, stack.only.max_concurrent) == (4, 2)
    values = stack_values(stack.spec)["services"]["a"]
    assert values["deploy"] == {"mode": "replicated-job", "replicas": 4}
    assert values["x-max-concurrent"] == 2


def test_global_job() -> None:
    stack = load(service("deploy: {mode: global-job}"))
    assert (stack.only.mode, stack.only.replicas) == (ServiceMode.GLOBAL_JOB, 1)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("triggers", "changes"),
    [
        (NIGHTLY, {}),
        (scheduled("timezone: UTC, concurrency: forbid, missed_fires: one"), {}),
        (scheduled("timezone: Europe/Paris"), {"zone": "Europe/Paris"}),
        (scheduled("concurrency: queue"), {"overlap": Overlap.QUEUE}),
        (scheduled("missed_fires: skip"), {"deadline_ns": 30 * SECOND_NS}),
        (scheduled("missed_fires: 10m"), {"deadline_ns": 600 * SECOND_NS}),
        (scheduled("x-history: '${KEEP:-5}'"), {"history": 5}),
        ("triggers: {manual: false, schedule: ['0 3 * * *']}", {"manual": False}),
        (MANUAL, {"cron": "", "manual": True}),
    ],
)
def test_triggers(triggers: str, changes: dict[str, Any]) -> None:
    stack = load(job(triggers))
    assert stack.only.schedule == replace(Schedule(cron="0 3 * * *"), **changes)
    assert stack.only.mode is ServiceMode.REPLICATED_JOB
    assert stack.only.restart.condition is RestartCondition.NONE
    assert stack.warnings == ()
    values = stack_values(stack.spec)
    assert values["jobs"]["a"].keys() == {"command", "triggers"}
    assert load(json.dumps(values)).spec == stack.spec


def test_job_without_any_trigger_causes_a_warning() -> None:
    [warning] = load(job("triggers: {manual: false}")).warnings
    assert "this job never runs" in warning


@pytest.mark.parametrize(
    ("lines", "problem"),
    [
        ([], "a job requires 'triggers'"),
        (["triggers: {}"], "triggers requires 'manual: true', or a schedule"),
        (["triggers: {schedule: []}"], "triggers requires 'manual: true', or a schedule"),
        (["triggers: {schedule: '0 3 * * *'}"], "schedule must be a list"),
        (["triggers: {schedule: ['']}"], "'cron' is required"),
        (["triggers: {schedule: [{timezone: UTC}]}"], "'cron' is required"),
        (["triggers: {schedule: ['@daily', '@hourly']}"], "only one schedule"),
        (["triggers: {manual: true, schedule: ['@daily']}"], "cannot be combined"),
        (["triggers: {webhook: a}"], "unknown key 'webhook' in triggers"),
        (["triggers: {schedule: [0 22-2 * * *]}"], "a.yml:4:27: schedule: range 22-2 is reversed"),
        ([scheduled("timezone: Berlin")], "unknown time zone 'Berlin'"),
        ([scheduled("concurrency: skip")], "concurrency must be 'forbid' or"),
        ([scheduled("missed_fires: 0s")], "must be 'one', 'skip' or a duration"),
        ([scheduled("x-history: 0")], "x-history"),
        ([scheduled("concurrency: allow"), "x-on-disconnect: stop-after 30s"], "must not overlap"),
        ([MANUAL, "x-deplyo: {}"], "did you mean 'x-deploy'?"),
        ([MANUAL, "x-deploy: {mode: replicated}"], "only supported for jobs"),
    ],
)
def test_invalid_job_is_rejected(lines: list[str], problem: str) -> None:
    [error] = load_errors(job(*lines))
    assert problem in error


@pytest.mark.slow
@pytest.mark.parametrize(
    "key",
    [
        *("deploy", "scale", "restart", "post_start", "pre_start", "pre_stop", "container_name"),
        *("attach", "develop", "extends", "provider", "links", "external_links"),
    ],
)
def test_key_of_long_running_services_is_rejected(key: str) -> None:
    [error] = load_errors(job(MANUAL, f"{key}: a"))
    assert error.startswith(f"a.yml:5:5: '{key}' is not supported in a job; ")


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        (service(MANUAL), "move the definition to the top-level 'jobs' section"),
        (job(MANUAL) + service(), "job 'a' has the same name as a service"),
        (job(MANUAL) + service("depends_on: [a]", name="b"), "a service cannot depend on a job"),
        (job(MANUAL) + service("extends: a", name="b"), "cannot extend service 'a'"),
    ],
)
def test_service_cannot_be_or_use_a_job(text: str, problem: str) -> None:
    assert problem in load_errors(text)[0]


def test_job_depends_on_services_and_jobs() -> None:
    stack = load(
        """
        services:
          db: {command: x}
        jobs:
          migrate: {command: x, triggers: {manual: true}, depends_on: [db]}
          seed:
            command: x
            triggers: {manual: true}
            depends_on: {migrate: {condition: service_completed_successfully}}
        """
    )
    edges = [(item.service, item.on) for item in stack.spec.dependencies]
    assert edges == [("shop_migrate", "shop_db"), ("shop_seed", "shop_migrate")]
    assert load(json.dumps(stack_values(stack.spec))).spec == stack.spec


def test_jobs_are_merged_like_services() -> None:
    base = job(NIGHTLY, "environment: [A=1, B=2]", "x-deploy: {replicas: 3}")
    override = """
        jobs:
          a:
            command: [y]
            environment: {B: "${B}"}
            x-deploy: {restart_policy: {max_attempts: "${B}"}}
            triggers: {schedule: !override ["@hourly"]}
        """
    spec = load(base, override, B="4").only
    assert (spec.task.run.args, spec.task.run.env) == (("y",), (("A", "1"), ("B", "4")))
    assert (spec.replicas, spec.restart.max_attempts) == (3, 4)
    assert spec.restart.condition is RestartCondition.ON_FAILURE
    assert spec.schedule == Schedule(cron="@hourly")


def test_included_job_has_profiles(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(REFERENCED_FILES, "/srv/j.yml", job(MANUAL, "profiles: [ops]").encode())
    text = "include: [j.yml]\n" + service(name="web")
    assert load(text).spec.omitted == ("shop_a",)
    assert len(load(text, COMPOSE_PROFILES="ops").spec.services) == 2


@pytest.mark.parametrize(
    ("lines", "problem"),
    [
        (["x-max-concurrent: 2"], "x-max-concurrent: only supported for jobs"),
        (
            ["x-max-concurrent: 2", "deploy: {mode: global-job}"],
            "x-max-concurrent: only supported for jobs",
        ),
        (
            ["deploy: {mode: global-job, update_config: {parallelism: 2}}"],
            "deploy.update_config: not supported for jobs",
        ),
        (["deploy: {mode: global-job, replicas: 2}"], "one task on each eligible node"),
    ],
)
def test_setting_incompatible_with_mode_is_rejected(lines: list[str], problem: str) -> None:
    [error] = load_errors(service(*lines))
    assert problem in error
