"""The expected behavior of `skep deploy` for small stacks with dependencies between services.

Each case is a stack file. The same checks run with real processes (`make test SUITE=order`) and in
virtual time (`tests/trace/test_order_cases.py`).
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping, Sequence
from typing import Protocol

from skep.cli.errors import Exit
from skep.domain.spec.service import DOCKER
from skep.stackfile import ParsedStack, ReadOptions, StackText, read
from tests.support.shared import shared

NAME = "s"
WAITS = 120
PATH = shared("reference") / "order-cases.jsonl"
LINES = PATH.read_text("utf-8").splitlines() if PATH.is_file() else []
CASES = {case["id"]: case for case in map(json.loads, LINES)}


class Deployer(Protocol):
    """Runs `skep` commands on one stack."""

    files: dict[str, str]
    """The contents of the stack files, by file name."""
    said: str
    """The output of the last command."""
    deadline_s: float
    """The time within which a service must become healthy."""

    def deploy(
        self,
        *names: str,
        interrupted_after_s: float | None = None,
        is_pruning: bool = False,
        is_kept: bool = False,
        **environ: str,
    ) -> int:
        """Run `skep deploy` with these files and variables, and return its exit code.

        The default file is "compose.yaml".
        """

    def remove(self) -> None:
        """Run `skep stack rm`."""

    def restart(self, service: str) -> None:
        """Run `skep service restart`."""

    def execute(self, service: str, *words: str) -> None:
        """Run a command in the tasks of a service."""

    def sleep(self, seconds: float) -> None:
        """Advance time."""

    def events(self) -> list[str]:
        """Return the task events since the last call.

        Examples: "db.1 starts", "db.1 is healthy", "db.1 gets its stop signal", "db.1 ends 0".
        Tasks that were stopped exit with 143.
        """

    def hooks(self) -> list[str]:
        """Return the hooks started since the last call, such as "app.1 post_start sleep 1"."""

    def running(self) -> dict[str, int]:
        """Return the number of running tasks of each service."""


Play = Callable[[Deployer], None]
PLAYS: dict[str, Play] = {}


def case(*names: str) -> Callable[[Play], Play]:
    """Register a function as the check for these cases."""

    def register(play: Play) -> Play:
        PLAYS.update(dict.fromkeys(names, play))
        return play

    return register


def is_in_order(events: Sequence[str], *expected: str) -> bool:
    """Return whether `expected` is a subsequence of `events`."""
    remaining = iter(events)
    return all(event in remaining for event in expected)


def until(on: Deployer, last: str) -> list[str]:
    """Wait for an event, and return all events collected while waiting."""
    events = on.events()
    for _ in range(WAITS):
        if last in events:
            return events
        on.sleep(0.5)
        events += on.events()
    raise AssertionError(f"{last} not found in {events}")


def read_files(
    files: Mapping[str, str],
    names: Sequence[str],
    environ: Mapping[str, str],
    warn: Callable[[str], None] = lambda _: None,
) -> ParsedStack:
    """Parse the named stack files with Docker as the default engine. Raises StackFileError."""
    options = ReadOptions(
        environ,
        name=NAME,
        directory="/srv",
        open=lambda path: files[path.removeprefix("/srv/")].encode(),
        default_engine=DOCKER,
        warn=warn,
    )
    return read([StackText(name, files[name]) for name in names or ("compose.yaml",)], options)


# --------------------------------------------------------------------------------- first start


@case("g01")
def started(on: Deployer) -> None:
    assert on.deploy() == Exit.OK
    assert on.events() == ["db.1 starts", "app.1 starts"]
    on.remove()
    assert is_in_order(on.events(), "app.1 ends 143", "db.1 gets its stop signal")
    assert on.running() == {}


@case("g03")
def healthy(on: Deployer) -> None:
    assert on.deploy() == Exit.OK
    assert on.events() == ["db.1 starts", "db.1 is healthy", "app.1 starts"]


@case("g05")
def healthy_after_a_bad_spell(on: Deployer) -> None:
    assert on.deploy() == Exit.OK
    assert on.events()[-2:] == ["db.1 is healthy", "app.1 starts"]
    assert on.deploy() == Exit.OK
    assert on.events() == []


@case("g07")
def healthy_at_the_third_try(on: Deployer) -> None:
    assert on.deploy() == Exit.OK
    crashes = ["db.1 starts", "db.1 ends 1"] * 2
    assert on.events() == [*crashes, "db.1 starts", "db.1 is healthy", "app.1 starts"]


@case("g09")
def completed(on: Deployer) -> None:
    assert on.deploy() == Exit.OK
    assert on.events() == ["job.0 starts", "job.0 ends 0", "app.1 starts"]


@case("g10")
def a_failed_job(on: Deployer) -> None:
    on.files["compose.yaml"] = on.files["compose.yaml"].replace(
        "'exit", "'echo no such table; exit"
    )
    assert on.deploy() == Exit.ERROR
    assert "s_job failed" in on.said
    assert "recent logs of s_job.0" in on.said
    on.sleep(600.0)
    assert on.events() == ["job.0 starts", "job.0 ends 3"]


@case("g13")
def an_endless_job(on: Deployer) -> None:
    assert on.deploy() == Exit.USAGE
    assert "a service that always restarts never completes" in on.said


@case("g15")
def a_failed_job_that_is_not_required(on: Deployer) -> None:
    assert on.deploy() == Exit.OK
    assert "warning: optional dependency s_job has failed" in on.said
    assert on.events() == ["job.0 starts", "job.0 ends 3", "app.1 starts"]
    assert on.deploy() == Exit.OK
    assert on.events() == ["job.0 starts", "job.0 ends 3"]


@case("g17", "g103")
def undefined(on: Deployer) -> None:
    assert on.deploy() == Exit.USAGE
    assert "service 'app' depends on undefined service 'db'" in on.said


@case("g18")
def left_out(on: Deployer) -> None:
    assert on.deploy() == Exit.USAGE
    assert "none of its profiles is in COMPOSE_PROFILES: data" in on.said
    assert on.deploy(COMPOSE_PROFILES="data") == Exit.OK
    assert on.events() == ["db.1 starts", "app.1 starts"]


@case("g21")
def a_circle(on: Deployer) -> None:
    assert on.deploy() == Exit.USAGE
    assert "circular dependency: a -> b -> a" in on.said


@case("g23")
def one_of_three_is_unhealthy(on: Deployer) -> None:
    assert on.deploy() == Exit.OK
    events = on.events()
    healthy = [f"db.{slot} is healthy" for slot in (1, 2, 3)]
    assert sorted(event for event in events if event in healthy) == healthy
    assert events[-1] == "app.1 starts"


@case("g24")
def one_of_two_fails(on: Deployer) -> None:
    assert on.deploy() == Exit.ERROR
    on.sleep(60.0)
    assert "app.1 starts" not in on.events()


@case("g79")
def the_dependency_always_crashes(on: Deployer) -> None:
    assert on.deploy() == Exit.ERROR
    assert f"s_db failed: not healthy after {on.deadline_s:g} s" in on.said
    assert "app.1 starts" not in on.events()


@case("g80", "g107")
def without_a_health_check(on: Deployer) -> None:
    assert on.deploy() == Exit.OK
    assert "this dependency has no healthcheck" in on.said
    assert is_in_order(on.events(), "db.1 starts", "app.1 starts")


@case("g90")
def the_last_one_crashes(on: Deployer) -> None:
    on.files["compose.yaml"] = on.files["compose.yaml"].replace(
        "'exit", "'echo no such table; exit"
    )
    assert on.deploy() == Exit.ERROR
    assert "recent logs of s_app.1" in on.said
    on.sleep(1.0)
    assert on.deploy() == Exit.ERROR


# -------------------------------------------------------------------------------- later deploys


@case("g26")
def nothing_changed(on: Deployer) -> None:
    assert on.deploy() == Exit.OK
    on.events()
    assert on.deploy() == Exit.OK
    assert on.events() == []
    assert "unchanged s_job (completed" in on.said


@case("g28")
def only_the_dependency_changed(on: Deployer) -> None:
    assert on.deploy() == Exit.OK
    on.events()
    assert on.deploy(V="2") == Exit.OK
    assert {event.partition(".")[0] for event in on.events()} == {"db"}


@case("g29", "g36")
def restarted_with_its_dependency(on: Deployer) -> None:
    assert on.deploy() == Exit.OK
    on.events()
    assert on.deploy(V="2") == Exit.OK
    assert is_in_order(on.events(), "db.1 starts", "app.1 gets its stop signal", "app.1 starts")
    assert on.running() == {"app": 1, "db": 1}


@case("g31")
def the_old_one_serves_during_a_migration(on: Deployer) -> None:
    assert on.deploy() == Exit.OK
    on.events()
    assert on.deploy(V="2") == Exit.OK
    assert on.events() == [
        "job.0 starts",
        "job.0 ends 0",
        "app.1 gets its stop signal",
        "app.1 ends 143",
        "app.1 starts",
    ]


@case("g32")
def a_later_migration_fails(on: Deployer) -> None:
    assert on.deploy() == Exit.OK
    on.events()
    assert on.deploy(V="2") == Exit.ERROR
    assert on.events() == ["job.0 starts", "job.0 ends 1"]
    assert "rolled back to revision 1 because s_job failed" in on.said
    on.deploy()
    assert not any(event.startswith("app") for event in on.events())
    assert on.running() == {"app": 1}


@case("g71")
def changed_while_its_dependency_is_unhealthy(on: Deployer) -> None:
    assert on.deploy() == Exit.OK
    on.events()
    # Skep replaces unhealthy tasks, and in this case the replacement is healthy.
    on.execute("db", "rm", "/ok")
    events = until(on, "db.1 starts")
    assert on.deploy(V="2") == Exit.OK
    events += on.events()
    assert is_in_order(events, "db.1 is healthy", "app.1 gets its stop signal")


@case("g72")
def only_the_condition_changed(on: Deployer) -> None:
    assert on.deploy() == Exit.OK
    on.events()
    assert on.deploy(C="service_healthy") == Exit.OK
    assert [event for event in on.events() if "is healthy" not in event] == []


@case("g86")
def three_replicas(on: Deployer) -> None:
    assert on.deploy() == Exit.OK
    on.events()
    assert on.deploy(V="2") == Exit.OK
    per_task = "app.{0} gets its stop signal", "app.{0} ends 143", "app.{0} starts"
    assert on.events() == [event.format(slot) for slot in (1, 2, 3) for event in per_task]


@case("g87")
def interrupted(on: Deployer) -> None:
    assert on.deploy(interrupted_after_s=4.0) == Exit.INTERRUPTED
    assert on.events() == ["job.0 starts"]
    assert until(on, "app.1 starts") == ["job.0 ends 0", "app.1 starts"]
    assert on.deploy() == Exit.OK
    assert on.events() == []


@case("g88")
def the_usual_three(on: Deployer) -> None:
    assert on.deploy() == Exit.OK
    assert on.events() == [
        "db.1 starts",
        "db.1 is healthy",
        "migrate.0 starts",
        "migrate.0 ends 0",
        "app.1 starts",
    ]
    assert on.deploy() == Exit.OK
    assert on.events() == []


@case("g95")
def only_the_job_changed(on: Deployer) -> None:
    assert on.deploy() == Exit.OK
    on.events()
    assert on.deploy(V="2") == Exit.OK
    assert on.events() == ["job.0 starts", "job.0 ends 0"]


@case("g105")
def scaled_while_its_dependency_is_unhealthy(on: Deployer) -> None:
    assert on.deploy() == Exit.OK
    on.events()
    on.execute("db", "rm", "/ok")
    until(on, "db.1 starts")
    on.files["compose.yaml"] = on.files["compose.yaml"].replace("app: {", "app: {scale: 3, ")
    assert on.deploy() == Exit.OK
    assert {"app.2 starts", "app.3 starts"} <= {*on.events()}


@case("g106")
def a_second_command_during_a_migration(on: Deployer) -> None:
    assert on.deploy(interrupted_after_s=4.0) == Exit.INTERRUPTED
    assert on.deploy() == Exit.OK
    assert on.events() == ["job.0 starts", "job.0 ends 0", "app.1 starts"]


# ------------------------------------------------------------------------------ other commands


@case("g39", "g42")
def a_chain_beside_others(on: Deployer) -> None:
    """Skep always deploys the whole file; no command deploys a subset of its services."""
    assert on.deploy() == Exit.OK
    assert is_in_order(on.events(), "disk.1 starts", "db.1 starts", "db.1 is healthy")
    assert on.running() == {"app": 1, "db": 1, "disk": 1, "other": 1}


@case("g112")
def in_another_profile(on: Deployer) -> None:
    assert on.deploy(COMPOSE_PROFILES="x") == Exit.USAGE
    assert "none of its profiles is in COMPOSE_PROFILES: y" in on.said


@case("g44")
def removed_from_the_end(on: Deployer) -> None:
    assert on.deploy() == Exit.OK
    on.events()
    on.remove()
    ends = [f"{name}.1 ends 143" for name in ("app", "db", "disk")]
    assert [event for event in on.events() if "ends" in event] == ends


@case("g46")
def restarted(on: Deployer) -> None:
    assert on.deploy() == Exit.OK
    on.events()
    for name in ("db", "app"):
        on.restart(name)
    assert is_in_order(on.events(), "db.1 starts", "db.1 is healthy", "app.1 ends 143")
    assert on.running() == {"app": 1, "db": 1}


@case("g60")
def the_short_form_over_the_long_one(on: Deployer) -> None:
    [dependency] = read_files(on.files, ("compose.yaml", "over.yaml"), {}).spec.dependencies
    assert (dependency.condition.value, dependency.is_restarted) == ("service_started", True)
    assert on.deploy("compose.yaml", "over.yaml") == Exit.OK
    assert is_in_order(on.events(), "db.1 starts", "app.1 starts", "db.1 is healthy")


@case("g62")
def extended(on: Deployer) -> None:
    assert on.deploy() == Exit.OK
    assert on.events() == ["db.1 starts", "app.1 starts"]


@case("g68")
def the_network_of_another(on: Deployer) -> None:
    assert on.deploy() == Exit.USAGE
    assert "network_mode" in on.said


@case("g101")
def an_unknown_condition(on: Deployer) -> None:
    assert on.deploy() == Exit.USAGE
    for condition in ("service_started", "service_healthy", "service_completed_successfully"):
        assert condition in on.said


@case("g63")
def both_run(on: Deployer) -> None:
    assert on.deploy() == Exit.OK
    assert sorted(on.events()) == ["app.1 starts", "db.1 is healthy", "db.1 starts"]


@case("g67")
def never_healthy(on: Deployer) -> None:
    assert on.deploy() == Exit.ERROR
    assert f"not healthy after {on.deadline_s:g} s" in on.said


# ---------------------------------------------------------------------------------------- hooks

TRUE = "sh -c 'exit 0'"


@case("g91")
def no_hook_for_what_has_ended(on: Deployer) -> None:
    on.files["compose.yaml"] = on.files["compose.yaml"].replace("app: {", 'app: {restart: "no", ')
    assert on.deploy() == Exit.OK
    until(on, "app.1 ends 0")
    on.remove()
    assert on.hooks() == []


@case("g47")
def as_in_the_task(on: Deployer) -> None:
    """Other tests cover the user, working directory and environment of hooks in containers."""
    [spec] = read_files(on.files, (), {}).spec.services
    plain, customized = spec.task.run.post_start
    assert (plain.user, plain.working_dir, plain.env) == ("", "", ())
    assert (customized.user, customized.working_dir, customized.env) == (
        "root",
        "/tmp",
        (("B", "2"),),
    )


@case("g48")
def post_start_fails(on: Deployer) -> None:
    assert on.deploy() == Exit.ERROR
    assert "s_app failed" in on.said
    assert "post_start" in on.said
    assert on.running().keys() <= {"app"}
    assert len(on.hooks()) > 1


@case("g52")
def each_new_task_has_its_hooks(on: Deployer) -> None:
    assert on.deploy() == Exit.OK
    until(on, "app.1 ends 1")
    until(on, "app.1 starts")
    until(on, "app.1 ends 1")
    assert set(on.hooks()) == {f"app.1 post_start {TRUE}"}


@case("g55", "g108")
def removed_with_its_hook(on: Deployer) -> None:
    assert on.deploy() == Exit.OK
    on.events()
    on.remove()
    [hook] = on.hooks()
    assert hook.startswith("app.1 pre_stop")
    assert is_in_order(on.events(), "app.1 ends 143", "db.1 ends 143")


@case("g56")
def a_long_hook(on: Deployer) -> None:
    assert on.deploy() == Exit.OK
    on.remove()
    assert on.hooks() == ["app.1 pre_stop sleep 4"]
    assert on.running() == {}


@case("g57")
def hooks_at_an_update(on: Deployer) -> None:
    assert on.deploy() == Exit.OK
    assert on.hooks() == [f"app.1 post_start {TRUE}"]
    assert on.deploy(V="2") == Exit.OK
    assert sorted(on.hooks()) == [f"app.1 post_start {TRUE}", f"app.1 pre_stop {TRUE}"]


@case("g74")
def the_second_hook_is_not_run(on: Deployer) -> None:
    assert on.deploy() == Exit.ERROR
    assert set(on.hooks()) == {"app.1 post_start sh -c 'exit 5'"}


@case("g76")
def stopped_and_started(on: Deployer) -> None:
    assert on.deploy() == Exit.OK
    on.hooks()
    text = on.files["compose.yaml"]
    on.files["compose.yaml"] = text.replace("app: {", "app: {scale: 0, ")
    assert on.deploy() == Exit.OK
    assert on.running() == {"db": 1}
    on.files["compose.yaml"] = text.replace("app: {", "app: {scale: 1, ")
    assert on.deploy() == Exit.OK
    assert on.hooks() == ["app.1 post_start sleep 0.1"]


@case("g81")
def a_job_that_ends_before_its_hook(on: Deployer) -> None:
    job = "job: {deploy: {mode: replicated-job}, "
    on.files["compose.yaml"] = on.files["compose.yaml"].replace("job: {", job)
    assert on.deploy() == Exit.OK
    assert on.events() == ["job.0 starts", "job.0 ends 0"]


@case("g83")
def restarted_with_its_hooks(on: Deployer) -> None:
    assert on.deploy() == Exit.OK
    on.hooks()
    assert on.deploy(V="2") == Exit.OK
    assert on.hooks() == ["app.1 pre_stop sleep 1", "app.1 post_start sleep 0.1"]


@case("g70")
def a_step_before_the_release(on: Deployer) -> None:
    assert on.deploy() == Exit.OK
    step = "app-pre-start-1.0"
    assert is_in_order(on.events(), f"{step} starts", f"{step} ends 0", "app.1 starts")
    assert on.deploy() == Exit.OK
    assert on.events() == []


@case("g64b")
def a_job_beside_it(on: Deployer) -> None:
    """Without `restart: "no"`, a service restarts whenever it exits."""
    on.files["compose.yaml"] = on.files["compose.yaml"].replace("job: {", 'job: {restart: "no", ')
    assert on.deploy() == Exit.OK
    assert on.running() == {"app": 1}
