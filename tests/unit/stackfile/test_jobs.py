"""Tests for jobs in stack files."""

from __future__ import annotations

import pytest

from skep.domain.spec.jobs import Overlap, Schedule
from skep.domain.spec.service import ServiceMode
from skep.stackfile import stack_values
from tests.unit.stackfile.files import load, load_errors, service

EVERY_NIGHT = (
    "x-schedule: {cron: '0 3 * * *', zone: Europe/Berlin, overlap: replace, deadline: 10m, "
    "history: 5}"
)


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


@pytest.mark.parametrize("lines", [[], ["deploy: {mode: replicated-job}"]])
def test_schedule_implies_replicated_job(lines: list[str]) -> None:
    stack = load(service(EVERY_NIGHT, *lines))
    assert stack.only.mode is ServiceMode.REPLICATED_JOB
    assert stack.only.schedule == Schedule(
        cron="0 3 * * *",
        zone="Europe/Berlin",
        overlap=Overlap.REPLACE,
        deadline_ns=600_000_000_000,
        history=5,
    )


@pytest.mark.parametrize(
    ("line", "problem"),
    [
        (
            "x-schedule: {cron: 0 22-2 * * *}",
            "a.yml:4:24: cron: range 22-2 is reversed; use 22-23,",
        ),
        ("x-schedule: {cron: '@daily', zone: Berlin}", "zone: unknown time zone 'Berlin'"),
        ("x-schedule: {cron: '@daily', overlap: skip}", "overlap must be 'forbid' or 'allow' or"),
        ("x-schedule: {cron: '@daily', deadline: 0s}", "deadline: must be"),
        ("x-schedule: {cron: '@daily', history: 0}", "history"),
        ("x-schedule: {zone: UTC}", "'cron' is required, for example"),
        ("x-schedule: {cron: '@daily', tz: UTC}", "unknown key 'tz' in x-schedule"),
        ("x-shedule: {cron: '@daily'}", "did you mean 'x-schedule'?"),
    ],
)
def test_invalid_schedule_is_rejected(line: str, problem: str) -> None:
    [error] = load_errors(service(line))
    assert problem in error


@pytest.mark.parametrize(
    ("lines", "problem"),
    [
        (["x-schedule: {cron: '@daily'}", "deploy: {mode: replicated}"], "only supported for jobs"),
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
        (
            ["x-schedule: {cron: '@daily', overlap: allow}", "x-on-disconnect: stop-after 30s"],
            "a.yml:4:43: x-schedule.overlap: runs of this job must not overlap",
        ),
    ],
)
def test_setting_incompatible_with_mode_is_rejected(lines: list[str], problem: str) -> None:
    [error] = load_errors(service(*lines))
    assert problem in error
