"""The expected behavior of `skep deploy` for small stacks with dependencies between services.

Each case is a stack file. The same checks run with real processes (`tests/order`) and in
virtual time (`tests/trace/test_order_cases.py`).
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Protocol

from skep.cli.errors import Exit
from skep.domain.spec.service import DOCKER
from skep.stackfile import ParsedStack, ReadOptions, StackText, read
from tests.support.conformance import load_cases

NAME = "s"
MAX_POLLS = 120
CASES = {case["id"]: case for case in load_cases("start-order")}


class Deployer(Protocol):
    """Runs `skep` commands on one stack."""

    files: dict[str, str]
    """The contents of the stack files, by file name."""
    output: str
    """The output of the last command."""
    deadline_s: float
    """The time within which a service must become healthy."""

    def deploy(
        self,
        *names: str,
        interrupted_after_s: float | None = None,
        prune: bool = False,
        keep: bool = False,
        **environ: str,
    ) -> int:
        """Run `skep deploy` with these files and variables, and return its exit code.

        The default file is "compose.yaml".
        """

    def remove(self) -> None:
        """Run `skep stack rm`."""

    def restart(self, service: str) -> None:
        """Run `skep restart`."""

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


def wait_for_event(deployer: Deployer, last: str) -> list[str]:
    """Wait for an event, and return all events collected while waiting."""
    events = deployer.events()
    for _ in range(MAX_POLLS):
        if last in events:
            return events
        deployer.sleep(0.5)
        events += deployer.events()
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
        warn=lambda warning: warn(str(warning)),
    )
    return read([StackText(name, files[name]) for name in names or ("compose.yaml",)], options)


# --------------------------------------------------------------------------------- first start


@case("g01")
def started(deployer: Deployer) -> None:
    assert deployer.deploy() == Exit.OK
    assert deployer.events() == ["db.1 starts", "app.1 starts"]
    deployer.remove()
    assert is_in_order(deployer.events(), "app.1 ends 143", "db.1 gets its stop signal")
    assert deployer.running() == {}


@case("g03")
def healthy(deployer: Deployer) -> None:
    assert deployer.deploy() == Exit.OK
    assert deployer.events() == ["db.1 starts", "db.1 is healthy", "app.1 starts"]


@case("g05")
def healthy_after_failed_checks(deployer: Deployer) -> None:
    assert deployer.deploy() == Exit.OK
    assert deployer.events()[-2:] == ["db.1 is healthy", "app.1 starts"]
    assert deployer.deploy() == Exit.OK
    assert deployer.events() == []


@case("g07")
def healthy_on_third_attempt(deployer: Deployer) -> None:
    assert deployer.deploy() == Exit.OK
    crashes = ["db.1 starts", "db.1 ends 1"] * 2
    assert deployer.events() == [*crashes, "db.1 starts", "db.1 is healthy", "app.1 starts"]


@case("g09")
def completed(deployer: Deployer) -> None:
    assert deployer.deploy() == Exit.OK
    assert deployer.events() == ["job.0 starts", "job.0 ends 0", "app.1 starts"]


@case("g10")
def failed_job(deployer: Deployer) -> None:
    deployer.files["compose.yaml"] = deployer.files["compose.yaml"].replace(
        "'exit", "'echo no such table; exit"
    )
    assert deployer.deploy() == Exit.ERROR
    assert "s_job failed" in deployer.output
    assert "recent logs of s_job.0" in deployer.output
    deployer.sleep(600.0)
    assert deployer.events() == ["job.0 starts", "job.0 ends 3"]


@case("g13")
def job_that_never_completes(deployer: Deployer) -> None:
    assert deployer.deploy() == Exit.USAGE
    assert "a service that always restarts never completes" in deployer.output


@case("g15")
def failed_optional_job(deployer: Deployer) -> None:
    assert deployer.deploy() == Exit.OK
    assert "warning: optional dependency s_job has failed" in deployer.output
    assert deployer.events() == ["job.0 starts", "job.0 ends 3", "app.1 starts"]
    assert deployer.deploy() == Exit.OK
    assert deployer.events() == ["job.0 starts", "job.0 ends 3"]


@case("g17", "g103")
def undefined(deployer: Deployer) -> None:
    assert deployer.deploy() == Exit.USAGE
    assert "service 'app' depends on undefined service 'db'" in deployer.output


@case("g18")
def dependency_disabled_by_profile(deployer: Deployer) -> None:
    assert deployer.deploy() == Exit.USAGE
    assert "none of its profiles is in COMPOSE_PROFILES: data" in deployer.output
    assert deployer.deploy(COMPOSE_PROFILES="data") == Exit.OK
    assert deployer.events() == ["db.1 starts", "app.1 starts"]


@case("g21")
def circular_dependency(deployer: Deployer) -> None:
    assert deployer.deploy() == Exit.USAGE
    assert "circular dependency: a -> b -> a" in deployer.output


@case("g23")
def one_of_three_is_unhealthy(deployer: Deployer) -> None:
    assert deployer.deploy() == Exit.OK
    events = deployer.events()
    healthy = [f"db.{slot} is healthy" for slot in (1, 2, 3)]
    assert sorted(event for event in events if event in healthy) == healthy
    assert events[-1] == "app.1 starts"


@case("g24")
def one_of_two_fails(deployer: Deployer) -> None:
    assert deployer.deploy() == Exit.ERROR
    deployer.sleep(60.0)
    assert "app.1 starts" not in deployer.events()


@case("g79")
def dependency_always_crashes(deployer: Deployer) -> None:
    assert deployer.deploy() == Exit.ERROR
    assert f"s_db failed: not healthy after {deployer.deadline_s:g} s" in deployer.output
    assert "app.1 starts" not in deployer.events()


@case("g80", "g107")
def without_a_health_check(deployer: Deployer) -> None:
    assert deployer.deploy() == Exit.OK
    assert "this dependency has no healthcheck" in deployer.output
    assert is_in_order(deployer.events(), "db.1 starts", "app.1 starts")


@case("g90")
def last_service_crashes(deployer: Deployer) -> None:
    deployer.files["compose.yaml"] = deployer.files["compose.yaml"].replace(
        "'exit", "'echo no such table; exit"
    )
    assert deployer.deploy() == Exit.ERROR
    assert "recent logs of s_app.1" in deployer.output
    deployer.sleep(1.0)
    assert deployer.deploy() == Exit.ERROR


# -------------------------------------------------------------------------------- later deploys


@case("g26")
def nothing_changed(deployer: Deployer) -> None:
    assert deployer.deploy() == Exit.OK
    deployer.events()
    assert deployer.deploy() == Exit.OK
    assert deployer.events() == []
    assert "s_job" not in deployer.output


@case("g28")
def only_the_dependency_changed(deployer: Deployer) -> None:
    assert deployer.deploy() == Exit.OK
    deployer.events()
    assert deployer.deploy(V="2") == Exit.OK
    assert {event.partition(".")[0] for event in deployer.events()} == {"db"}


@case("g29", "g36")
def restarted_with_its_dependency(deployer: Deployer) -> None:
    assert deployer.deploy() == Exit.OK
    deployer.events()
    assert deployer.deploy(V="2") == Exit.OK
    assert is_in_order(
        deployer.events(), "db.1 starts", "app.1 gets its stop signal", "app.1 starts"
    )
    assert deployer.running() == {"app": 1, "db": 1}


@case("g31")
def old_task_serves_during_migration(deployer: Deployer) -> None:
    assert deployer.deploy() == Exit.OK
    deployer.events()
    assert deployer.deploy(V="2") == Exit.OK
    assert deployer.events() == [
        "job.0 starts",
        "job.0 ends 0",
        "app.1 gets its stop signal",
        "app.1 ends 143",
        "app.1 starts",
    ]


@case("g32")
def later_migration_fails(deployer: Deployer) -> None:
    assert deployer.deploy() == Exit.OK
    deployer.events()
    assert deployer.deploy(V="2") == Exit.ERROR
    assert deployer.events() == ["job.0 starts", "job.0 ends 1"]
    assert "rolled back to revision 1 because s_job failed" in deployer.output
    deployer.deploy()
    assert not any(event.startswith("app") for event in deployer.events())
    assert deployer.running() == {"app": 1}


@case("g71")
def changed_while_its_dependency_is_unhealthy(deployer: Deployer) -> None:
    assert deployer.deploy() == Exit.OK
    deployer.events()
    # Skep replaces unhealthy tasks, and in this case the replacement is healthy.
    deployer.execute("db", "rm", "/ok")
    events = wait_for_event(deployer, "db.1 starts")
    assert deployer.deploy(V="2") == Exit.OK
    events += deployer.events()
    assert is_in_order(events, "db.1 is healthy", "app.1 gets its stop signal")


@case("g72")
def only_the_condition_changed(deployer: Deployer) -> None:
    assert deployer.deploy() == Exit.OK
    deployer.events()
    assert deployer.deploy(C="service_healthy") == Exit.OK
    assert [event for event in deployer.events() if "is healthy" not in event] == []


@case("g86")
def three_replicas(deployer: Deployer) -> None:
    assert deployer.deploy() == Exit.OK
    deployer.events()
    assert deployer.deploy(V="2") == Exit.OK
    per_task = "app.{0} gets its stop signal", "app.{0} ends 143", "app.{0} starts"
    assert deployer.events() == [event.format(slot) for slot in (1, 2, 3) for event in per_task]


@case("g87")
def interrupted(deployer: Deployer) -> None:
    assert deployer.deploy(interrupted_after_s=4.0) == Exit.INTERRUPTED
    assert deployer.events() == ["job.0 starts"]
    assert wait_for_event(deployer, "app.1 starts") == ["job.0 ends 0", "app.1 starts"]
    assert deployer.deploy() == Exit.OK
    assert deployer.events() == []


@case("g88")
def database_migration_and_app(deployer: Deployer) -> None:
    assert deployer.deploy() == Exit.OK
    assert deployer.events() == [
        "db.1 starts",
        "db.1 is healthy",
        "migrate.0 starts",
        "migrate.0 ends 0",
        "app.1 starts",
    ]
    assert deployer.deploy() == Exit.OK
    assert deployer.events() == []


@case("g95")
def only_the_job_changed(deployer: Deployer) -> None:
    assert deployer.deploy() == Exit.OK
    deployer.events()
    assert deployer.deploy(V="2") == Exit.OK
    assert deployer.events() == ["job.0 starts", "job.0 ends 0"]


@case("g105")
def scaled_while_its_dependency_is_unhealthy(deployer: Deployer) -> None:
    assert deployer.deploy() == Exit.OK
    deployer.events()
    deployer.execute("db", "rm", "/ok")
    wait_for_event(deployer, "db.1 starts")
    deployer.files["compose.yaml"] = deployer.files["compose.yaml"].replace(
        "app: {", "app: {scale: 3, "
    )
    assert deployer.deploy() == Exit.OK
    assert {"app.2 starts", "app.3 starts"} <= {*deployer.events()}


@case("g106")
def second_deploy_during_migration(deployer: Deployer) -> None:
    assert deployer.deploy(interrupted_after_s=4.0) == Exit.INTERRUPTED
    assert deployer.deploy() == Exit.OK
    assert deployer.events() == ["job.0 starts", "job.0 ends 0", "app.1 starts"]


# ------------------------------------------------------------------------------ other commands


@case("g39", "g42")
def chain_and_independent_service(deployer: Deployer) -> None:
    """Skep always deploys the whole file; no command deploys a subset of its services."""
    assert deployer.deploy() == Exit.OK
    assert is_in_order(deployer.events(), "disk.1 starts", "db.1 starts", "db.1 is healthy")
    assert deployer.running() == {"app": 1, "db": 1, "disk": 1, "other": 1}


@case("g112")
def in_another_profile(deployer: Deployer) -> None:
    assert deployer.deploy(COMPOSE_PROFILES="x") == Exit.USAGE
    assert "none of its profiles is in COMPOSE_PROFILES: y" in deployer.output


@case("g44")
def removed_in_reverse_order(deployer: Deployer) -> None:
    assert deployer.deploy() == Exit.OK
    deployer.events()
    deployer.remove()
    ends = [f"{name}.1 ends 143" for name in ("app", "db", "disk")]
    assert [event for event in deployer.events() if "ends" in event] == ends


@case("g46")
def restarted(deployer: Deployer) -> None:
    assert deployer.deploy() == Exit.OK
    deployer.events()
    for name in ("db", "app"):
        deployer.restart(name)
    assert is_in_order(deployer.events(), "db.1 starts", "db.1 is healthy", "app.1 ends 143")
    assert deployer.running() == {"app": 1, "db": 1}


@case("g60")
def short_syntax_overrides_long_syntax(deployer: Deployer) -> None:
    [dependency] = read_files(deployer.files, ("compose.yaml", "over.yaml"), {}).spec.dependencies
    assert (dependency.condition.value, dependency.is_restarted) == ("service_started", True)
    assert deployer.deploy("compose.yaml", "over.yaml") == Exit.OK
    assert is_in_order(deployer.events(), "db.1 starts", "app.1 starts", "db.1 is healthy")


@case("g62")
def extended(deployer: Deployer) -> None:
    assert deployer.deploy() == Exit.OK
    assert deployer.events() == ["db.1 starts", "app.1 starts"]


@case("g68")
def shared_network_namespace(deployer: Deployer) -> None:
    assert deployer.deploy() == Exit.OK
    assert deployer.events() == ["db.1 starts", "app.1 starts"]
    assert deployer.deploy(V="2") == Exit.OK
    # The managers stop both at once, and the node delays the owner's signal.
    stops = "app.1 ends 143", "db.1 ends 143"
    assert is_in_order(deployer.events(), *stops, "db.1 starts", "app.1 starts")


@case("g101")
def unknown_condition(deployer: Deployer) -> None:
    assert deployer.deploy() == Exit.USAGE
    for condition in ("service_started", "service_healthy", "service_completed_successfully"):
        assert condition in deployer.output


@case("g63")
def both_run(deployer: Deployer) -> None:
    assert deployer.deploy() == Exit.OK
    assert sorted(deployer.events()) == ["app.1 starts", "db.1 is healthy", "db.1 starts"]


@case("g67")
def never_healthy(deployer: Deployer) -> None:
    assert deployer.deploy() == Exit.ERROR
    assert f"not healthy after {deployer.deadline_s:g} s" in deployer.output


# ---------------------------------------------------------------------------------------- hooks

TRUE = "sh -c 'exit 0'"


@case("g91")
def no_hook_after_task_exits(deployer: Deployer) -> None:
    deployer.files["compose.yaml"] = deployer.files["compose.yaml"].replace(
        "app: {", 'app: {restart: "no", '
    )
    assert deployer.deploy() == Exit.OK
    wait_for_event(deployer, "app.1 ends 0")
    deployer.remove()
    assert deployer.hooks() == []


@case("g47")
def hooks_inherit_task_settings(deployer: Deployer) -> None:
    """Other tests cover the user, working directory and environment of hooks in containers."""
    [spec] = read_files(deployer.files, (), {}).spec.services
    plain, customized = spec.task.run.post_start
    assert (plain.user, plain.working_dir, plain.env) == ("", "", ())
    assert (customized.user, customized.working_dir, customized.env) == (
        "root",
        "/tmp",
        (("B", "2"),),
    )


@case("g48")
def post_start_fails(deployer: Deployer) -> None:
    assert deployer.deploy() == Exit.ERROR
    assert "s_app failed" in deployer.output
    assert "post_start" in deployer.output
    assert deployer.running().keys() <= {"app"}
    assert len(deployer.hooks()) > 1


@case("g52")
def each_new_task_has_its_hooks(deployer: Deployer) -> None:
    assert deployer.deploy() == Exit.OK
    wait_for_event(deployer, "app.1 ends 1")
    wait_for_event(deployer, "app.1 starts")
    wait_for_event(deployer, "app.1 ends 1")
    assert set(deployer.hooks()) == {f"app.1 post_start {TRUE}"}


@case("g55", "g108")
def removed_with_its_hook(deployer: Deployer) -> None:
    assert deployer.deploy() == Exit.OK
    deployer.events()
    deployer.remove()
    [hook] = deployer.hooks()
    assert hook.startswith("app.1 pre_stop")
    assert is_in_order(deployer.events(), "app.1 ends 143", "db.1 ends 143")


@case("g56")
def slow_hook(deployer: Deployer) -> None:
    assert deployer.deploy() == Exit.OK
    deployer.remove()
    assert deployer.hooks() == ["app.1 pre_stop sleep 4"]
    assert deployer.running() == {}


@case("g57")
def hooks_during_update(deployer: Deployer) -> None:
    assert deployer.deploy() == Exit.OK
    assert deployer.hooks() == [f"app.1 post_start {TRUE}"]
    assert deployer.deploy(V="2") == Exit.OK
    assert sorted(deployer.hooks()) == [f"app.1 post_start {TRUE}", f"app.1 pre_stop {TRUE}"]


@case("g74")
def second_hook_is_skipped(deployer: Deployer) -> None:
    assert deployer.deploy() == Exit.ERROR
    assert set(deployer.hooks()) == {"app.1 post_start sh -c 'exit 5'"}


@case("g76")
def stopped_and_started(deployer: Deployer) -> None:
    assert deployer.deploy() == Exit.OK
    deployer.hooks()
    text = deployer.files["compose.yaml"]
    deployer.files["compose.yaml"] = text.replace("app: {", "app: {scale: 0, ")
    assert deployer.deploy() == Exit.OK
    assert deployer.running() == {"db": 1}
    deployer.files["compose.yaml"] = text.replace("app: {", "app: {scale: 1, ")
    assert deployer.deploy() == Exit.OK
    assert deployer.hooks() == ["app.1 post_start sleep 0.1"]


@case("g81")
def job_exits_before_its_hook(deployer: Deployer) -> None:
    job = "job: {deploy: {mode: replicated-job}, "
    deployer.files["compose.yaml"] = deployer.files["compose.yaml"].replace("job: {", job)
    assert deployer.deploy() == Exit.OK
    assert deployer.events() == ["job.0 starts", "job.0 ends 0"]


@case("g83")
def restarted_with_its_hooks(deployer: Deployer) -> None:
    assert deployer.deploy() == Exit.OK
    deployer.hooks()
    assert deployer.deploy(V="2") == Exit.OK
    assert deployer.hooks() == ["app.1 pre_stop sleep 1", "app.1 post_start sleep 0.1"]


@case("g70")
def pre_start_step(deployer: Deployer) -> None:
    assert deployer.deploy() == Exit.OK
    step = "app-pre-start-1.0"
    assert is_in_order(deployer.events(), f"{step} starts", f"{step} ends 0", "app.1 starts")
    assert deployer.deploy() == Exit.OK
    assert deployer.events() == []


@case("g64b")
def independent_job(deployer: Deployer) -> None:
    """A service without `restart` that exits with 0 during its release is done."""
    assert deployer.deploy() == Exit.OK
    assert deployer.running() == {"app": 1}
