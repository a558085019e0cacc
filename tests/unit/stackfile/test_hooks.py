"""Tests for parsing, validating and rendering service hooks."""

from __future__ import annotations

import pytest

from skep.domain.spec.hooks import Hook
from skep.domain.spec.order import Condition
from skep.domain.spec.service import RestartCondition, RunSpec, ServiceMode
from skep.explain.yamltext import to_yaml
from skep.manager.orchestration.services.revisions import needs_new_tasks
from skep.stackfile import stack_values
from tests.unit.stackfile.files import container, load, load_errors, service


def run_of(*lines: str, **environ: str) -> RunSpec:
    return load(container(*lines), **environ).only.task.run


ALL = """
pre_start:
  - command: sh -c 'echo a b'
    image: tools:2
    user: root
    privileged: true
    working_dir: /tmp
    environment: [B=2, C, D]
    per_replica: true
  - per_replica: true
post_start:
  - command: [register, "{{.Names}}"]
    environment: {SLOT: "{{.Task.Slot}}"}
  - command: [register, "{{.Names}}"]
    environment: {SLOT: "{{.Task.Slot}}"}
pre_stop:
  - {command: leave now, user: bob}
"""


def test_all_keys_are_parsed() -> None:
    run = run_of(*ALL.splitlines(), C="3")
    step = Hook(
        command=("sh", "-c", "echo a b"),
        image="tools:2",
        user="root",
        is_privileged=True,
        working_dir="/tmp",
        env=(("B", "2"), ("C", "3")),
        is_per_replica=True,
    )
    assert run.pre_start == (step, Hook(is_per_replica=True))
    # As elsewhere in a container service, templates are expanded only in the environment.
    after = Hook(command=("register", '{{"{{"}}.Names}}'), env=(("SLOT", "{{.Task.Slot}}"),))
    assert run.post_start == (after, after)
    assert run.pre_stop == (Hook(command=("leave", "now"), user="bob"),)


def test_hooks_round_trip() -> None:
    stack = load(container(*ALL.splitlines())).spec
    rendered = to_yaml(stack_values(stack), allow_unicode=True)
    assert load(rendered).spec == stack


# ------------------------------------------------------------------------------ pre-start jobs

APP = """
volumes: {data: {name: "data-{{.Task.Slot}}"}}
services:
  db: {image: db}
  web:
    image: app:1
    command: serve
    user: bob
    environment: {A: a, B: b}
    depends_on: {db: {condition: service_healthy}}
    volumes: ["data:/data"]
    stop_grace_period: 20s
    pre_start:
      - {command: migrate, environment: {B: c}}
      - {command: warm, per_replica: true}
      - {image: tools, command: [check, now]}
"""


def test_pre_start_steps_become_sequential_jobs() -> None:
    stack = load(APP).spec
    db, web, first, second = stack.services
    assert (db.name, web.name) == ("shop_db", "shop_web")
    names = ["shop_web-pre-start-1", "shop_web-pre-start-2"]
    assert [first.name, second.name] == names
    assert [
        (dependency.service, dependency.on, dependency.condition)
        for dependency in stack.dependencies
    ] == [
        ("shop_web", "shop_db", Condition.HEALTHY),
        ("shop_web", names[1], Condition.COMPLETED),
        (names[0], "shop_db", Condition.HEALTHY),
        (names[1], names[0], Condition.COMPLETED),
    ]
    run = first.task.run
    assert (run.image, run.user, run.args, run.command) == ("app:1", "bob", ("migrate",), ())
    assert (dict(run.env)["A"], dict(run.env)["B"]) == ("a", "c")
    assert [mount.source for mount in run.mounts] == ["data-1"]
    assert (second.task.run.image, second.task.run.user) == ("tools", "")
    for job in (first, second):
        assert job.mode is ServiceMode.REPLICATED_JOB
        assert job.task.restart.condition is RestartCondition.NONE
        assert job.task.stop_after_disconnect_ns
        assert not job.task.run.pre_start


@pytest.mark.slow
@pytest.mark.parametrize(
    ("old", "new", "reruns"),
    [
        ("app:1", "app:2", True),
        ("command: serve", "command: serve more", True),
        ("command: warm", "command: warmer", True),
        ("command: serve", "command: serve\n    scale: 3", False),
        ("period: 20s", "period: 30s", False),
    ],
)
def test_which_changes_rerun_steps(old: str, new: str, *, reruns: bool) -> None:
    """The managers start a new run whenever a job's spec changes."""
    assert old in APP
    before, after = load(APP).spec, load(APP.replace(old, new)).spec
    changed = [needs_new_tasks(*pair) for pair in zip(before.services, after.services, strict=True)]
    assert changed == [False, reruns, reruns, reruns]


def test_jobs_are_rendered_as_steps() -> None:
    stack = load(APP).spec
    values = stack_values(stack)
    assert list(values["services"]) == ["db", "web"]
    assert [step["command"] for step in values["services"]["web"]["pre_start"]] == [
        ["migrate"],
        ["warm"],
        ["check", "now"],
    ]
    assert load(to_yaml(values, allow_unicode=True)).spec == stack


def test_service_name_conflicting_with_step_is_rejected() -> None:
    (error,) = load_errors(f"{APP}  web-pre-start-2: {{image: a}}")
    assert (
        "runs as the job 'shop_web-pre-start-2', but a service with that name already exists"
        in error
    )


def test_service_name_too_long_for_step_is_rejected() -> None:
    error, _ = load_errors(APP.replace("  web:", f"  {'w' * 50}:"))
    assert "but the limit is 63" in error


def test_later_file_appends_hooks() -> None:
    later = "services: {a: {post_start: [{command: b}]}}"
    hooks = load(container("post_start: [{command: a}]"), later).only.task.run.post_start
    assert hooks == (Hook(command=("a",)), Hook(command=("b",)))


def test_process_hook_supports_relative_working_dir_and_templates() -> None:
    spec = load(service("post_start: [{command: 'join {{.Task.Slot}}', working_dir: x}]")).only
    expected = Hook(command=("join", "{{.Task.Slot}}"), working_dir="/srv/x")
    assert spec.task.run.post_start == (expected,)


@pytest.mark.parametrize(
    ("make", "line", "message"),
    [
        (container, "post_start: [{user: bob}]", "'command' is required"),
        (container, "post_start: [{command: []}]", "'command' is required"),
        (container, "post_start: [{command: a, image: b}]", "'image' is not supported"),
        (container, "pre_stop: [{command: a, per_replica: true}]", "'per_replica' is not"),
        (container, "pre_stop: [{command: a, per-replica: true}]", "unknown key 'per-replica'"),
        (container, "pre_stop: {command: a}", "pre_stop must be a list"),
        (container, "pre_start: [{image: 'a b'}]", "image"),
        (
            container,
            "pre_stop: [{command: a, environment: ['A={{vip}}']}]",
            "unknown template",
        ),
        (service, "post_start: [{command: a, user: bob}]", "run as the service's user"),
        (service, "pre_start: [{command: a, image: b}]", "'image' requires a container"),
        (
            service,
            "pre_stop: [{command: a, privileged: true}]",
            "'privileged' requires a container",
        ),
    ],
)
def test_invalid_hook_is_rejected(make: type, line: str, message: str) -> None:
    (error,) = load_errors(make(line))
    assert message in error
    assert error.startswith("a.yml:")


def test_too_many_hooks_are_rejected() -> None:
    (error,) = load_errors(container(f"post_start: [{', '.join(['{command: a}'] * 21)}]"))
    assert "too many hooks: 21, the limit is 20" in error
