"""Bad releases of process tasks finish in time, follow their update policy, and report a clear
reason.

All releases are deployed concurrently on one cluster with `skep service update`. Each test checks
the result of one.
"""

from __future__ import annotations

import asyncio
import re
import time
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from skep import client
from skep.cli.errors import Exit
from skep.client import Cluster
from skep.domain.base import SECOND_NS, replace
from skep.domain.rows.objects import Service, Task
from skep.domain.rows.states import DesiredState, TaskState
from skep.domain.rows.updates import UpdateState
from skep.domain.spec.service import (
    FailureAction,
    HealthCheck,
    RestartPolicy,
    RunSpec,
    ServiceSpec,
    TaskSpec,
    UpdateOrder,
    UpdatePolicy,
)
from skep.domain.tasktext import reveal
from tests.support.local_cluster import LocalCluster

REPLICAS = 3
MS_NS = SECOND_NS // 1000
GRACE_S = 1
# Long enough for a busy machine to notice a failure half a second after the start.
MONITOR_S = 4.0
HEALTHY_DEADLINE_S = 60
# For releases that never become healthy.
SHORT_DEADLINE_S = 3

# Ten times as long as the slowest release takes on an idle machine.
ENDED_S = 100.0
# The number of concurrent commands. Each one starts a Python interpreter.
COMMANDS = 4

# The health check passes once the first file exists, and fails once the second one exists. A task
# that crashes immediately is therefore never healthy, however long a busy machine takes to start
# it.
READY, SPOILED = "$SPOILED_FOLDER/{{.Task.ID}}.ready", "$SPOILED_FOLDER/{{.Task.ID}}"
SERVES = f"touch {READY}; echo serving; exec sleep 3600"
SERVES_AGAIN = f"touch {READY}; echo serving again; exec sleep 3600"
CRASHES = "echo 'no such table: ledger' >&2; exit 3"
CRASHES_LATE = f"touch {READY}; echo serving; sleep 0.5; echo 'lost the database' >&2; exit 4"
IGNORES_SIGTERM = (
    f"trap '' TERM; touch {READY}; echo 'busy, not stopping'; while :; do sleep 3600; done"
)
UNHEALTHY = f"touch {READY}; sleep 0.5; echo 'out of connections' >&2; touch {SPOILED}; sleep 3600"
UNHEALTHY_AND_STAYS = f"trap '' TERM; {UNHEALTHY}"

AT_ONCE = RestartPolicy(delay_ns=0)
TRIES_ONCE = RestartPolicy(delay_ns=0, max_attempts=1)


@dataclass(frozen=True)
class Release:
    """A service, the change to it, and the expected outcome.

    The outcome consists of the update state, the exit code, the status message, the failed task's
    last log line, and the minimum number of serving slots.
    """

    name: str
    order: UpdateOrder
    action: FailureAction
    change: tuple[str, ...]
    final_state: UpdateState
    code: Exit
    message_pattern: str
    last_output: str
    serving: int
    first: str = SERVES
    restart: RestartPolicy = AT_ONCE
    deadline_s: int = HEALTHY_DEADLINE_S

    def spec(self, folder: Path) -> ServiceSpec:
        """Return the service's spec before the bad release."""
        policy = UpdatePolicy(
            order=self.order,
            failure_action=self.action,
            # A late failure in the first slot must be noticed before the second one is updated.
            delay_ns=int(MONITOR_S * SECOND_NS) if "late" in self.name else 0,
            monitor_ns=int(MONITOR_S * SECOND_NS),
            healthy_deadline_ns=self.deadline_s * SECOND_NS,
        )
        run = RunSpec(
            args=("sh", "-c", self.first),
            env=(("SPOILED_FOLDER", str(folder)),),
            stop_grace_ns=GRACE_S * SECOND_NS,
            health=HealthCheck(
                test=("CMD-SHELL", f"test -e {READY} && test ! -e {SPOILED}"),
                interval_ns=200 * MS_NS,
                retries=2,
                # A busy machine may be slow to start the process.
                start_period_ns=3 * SECOND_NS,
                start_interval_ns=50 * MS_NS,
            ),
        )
        return ServiceSpec(
            name=self.name,
            replicas=REPLICAS,
            task=TaskSpec(run=run, restart=self.restart),
            update=policy,
            rollback=replace(policy, failure_action=FailureAction.PAUSE),
        )


def command_arguments(script: str) -> tuple[str, ...]:
    return ("--", "sh", "-c", script)


START_FIRST, STOP_FIRST = UpdateOrder.START_FIRST, UpdateOrder.STOP_FIRST
PAUSE, CONTINUE = FailureAction.PAUSE, FailureAction.CONTINUE
ROLLBACK = FailureAction.ROLLBACK
PAUSED, COMPLETED = UpdateState.PAUSED, UpdateState.COMPLETED
ROLLED_BACK = UpdateState.ROLLBACK_COMPLETED

RELEASES = (
    Release(
        "never-starts-pause",
        STOP_FIRST,
        PAUSE,
        ("--", "/opt/ledger/no-such-program"),
        PAUSED,
        Exit.PAUSED,
        r"update paused due to failure .*never-starts-pause\.1 .*no-such-program",
        "",
        REPLICAS,
    ),
    Release(
        "never-placed-rollback",
        START_FIRST,
        ROLLBACK,
        ("--constraint-add", "node.labels.disk == quantum", *command_arguments(SERVES_AGAIN)),
        ROLLED_BACK,
        Exit.ROLLED_BACK,
        r"update rolled back .*did not become healthy within 3 s \(no suitable node .*constraints",
        "",
        REPLICAS,
        deadline_s=SHORT_DEADLINE_S,
    ),
    Release(
        "crashes-rollback",
        STOP_FIRST,
        ROLLBACK,
        command_arguments(CRASHES),
        ROLLED_BACK,
        Exit.ROLLED_BACK,
        r"update rolled back due to failure or early termination .*crashes-rollback\.1 .*\b3\b",
        "no such table: ledger",
        REPLICAS - 1,
    ),
    Release(
        "crashes-continue",
        START_FIRST,
        CONTINUE,
        command_arguments(CRASHES),
        COMPLETED,
        Exit.ERROR,
        r"update completed; failed slots: 1, 2, 3",
        "no such table: ledger",
        REPLICAS,
        restart=TRIES_ONCE,
    ),
    Release(
        "crashes-late-rollback",
        START_FIRST,
        ROLLBACK,
        command_arguments(CRASHES_LATE),
        ROLLED_BACK,
        Exit.ROLLED_BACK,
        r"update rolled back .*crashes-late-rollback\.1 .*\b4\b",
        "lost the database",
        REPLICAS - 1,
    ),
    Release(
        "crashes-late-pause",
        STOP_FIRST,
        PAUSE,
        command_arguments(CRASHES_LATE),
        PAUSED,
        Exit.PAUSED,
        r"update paused due to failure .*crashes-late-pause\.1 .*\b4\b",
        "lost the database",
        REPLICAS - 1,
    ),
    Release(
        "unhealthy-late-rollback",
        STOP_FIRST,
        ROLLBACK,
        command_arguments(UNHEALTHY),
        ROLLED_BACK,
        Exit.ROLLED_BACK,
        r"update rolled back .*unhealthy-late-rollback\.1 .*unhealthy",
        "out of connections",
        REPLICAS - 1,
    ),
    Release(
        "unhealthy-continue",
        STOP_FIRST,
        CONTINUE,
        command_arguments(UNHEALTHY),
        COMPLETED,
        Exit.ERROR,
        r"update completed; failed slots: 1, 2, 3",
        "out of connections",
        0,
        restart=TRIES_ONCE,
    ),
    Release(
        "hangs-at-stop-pause",
        STOP_FIRST,
        PAUSE,
        command_arguments(SERVES_AGAIN),
        COMPLETED,
        Exit.OK,
        r"update completed$",
        "",
        REPLICAS - 1,
        first=IGNORES_SIGTERM,
    ),
    Release(
        "hangs-at-stop-late-rollback",
        START_FIRST,
        ROLLBACK,
        command_arguments(UNHEALTHY_AND_STAYS),
        ROLLED_BACK,
        Exit.ROLLED_BACK,
        r"update rolled back .*hangs-at-stop-late-rollback\.1 .*unhealthy",
        "out of connections",
        REPLICAS - 1,
    ),
)


@dataclass(frozen=True)
class ReleaseResult:
    """The outcome of a release.

    `before` holds the IDs of the tasks that ran before it, and `serving` is the minimum number of
    serving slots.
    """

    service: Service
    running: int
    tasks: tuple[Task, ...]
    before: frozenset[str]
    code: int
    output: str
    took_s: float
    serving: int

    @property
    def message(self) -> str:
        """The update's status message."""
        return "" if self.service.update is None else reveal(self.service.update.message)

    def serving_now(self) -> list[Task]:
        """Return the tasks that are serving at the end."""
        return [task for task in self.tasks if serves(task)]

    def __str__(self) -> str:
        rows = [
            f"{task.name} {task.id[:12]} revision {task.revision} {task.desired_state.value} "
            f"{task.status.state.value} {task.status.exit_code} {task.status.error}"
            for task in self.tasks
        ]
        state = self.service.update.state.value if self.service.update else "no update"
        head = f"exit code {self.code} after {self.took_s:.1f} s, {state}: {self.message}"
        return "\n".join([head, f"at least {self.serving} slots were serving", *rows, self.output])


def serves(task: Task) -> bool:
    """Return whether the task is healthy and its desired state is running."""
    is_healthy = task.status.state is TaskState.RUNNING and task.status.is_healthy
    return is_healthy and task.desired_state is DesiredState.RUNNING


@dataclass
class ServingTracker:
    """A record of how many slots of each service have a serving task."""

    tasks: dict[str, Task] = field(default_factory=dict)
    least: dict[str, int] = field(default_factory=dict)

    async def follow(self, skep: Cluster, from_version: int) -> None:
        """Track task events until canceled."""
        changed: set[str] = set()
        version = from_version
        async for event in skep.watch(from_version=from_version, kinds=["task"]):
            assert not event.is_resync
            if event.version > version:
                # All changes of a commit are evaluated together.
                for name in changed & self.least.keys():
                    self.least[name] = min(self.least[name], self.count(name))
                changed, version = set(), event.version
            if event.task is not None:
                self.tasks[event.task.id] = event.task
                changed.add(event.task.service_name)

    def begin(self, name: str) -> None:
        """Start recording the service's minimum number of serving slots."""
        self.least[name] = self.count(name)

    def count(self, name: str) -> int:
        """Return the number of slots that are currently serving."""
        service_tasks = (task for task in self.tasks.values() if task.service_name == name)
        return len({task.slot for task in service_tasks if serves(task)})


# ------------------------------------------------------------------------------- rollout


@pytest.fixture(scope="module")
def ended(
    shared_cluster: LocalCluster, tmp_path_factory: pytest.TempPathFactory
) -> dict[str, ReleaseResult]:
    """The outcome of each release, by name."""
    shared_cluster.skep("local", "up", "examples/timecheck.yaml", within_s=120.0)
    return asyncio.run(roll_out_all(shared_cluster, tmp_path_factory.mktemp("spoiled")))


async def roll_out_all(local: LocalCluster, folder: Path) -> dict[str, ReleaseResult]:
    control = [str(row["address"]) for row in local.processes() if row["name"][0] == "m"]
    names = [release.name for release in RELEASES]
    async with client.connect(control, identity=local.identity) as skep:
        serving = ServingTracker()
        version = (await skep.services.snapshot()).version
        following = asyncio.create_task(serving.follow(skep, version))
        try:
            for release in RELEASES:
                await skep.services.create(release.spec(folder))
            await skep.wait_converged(names, timeout_s=ENDED_S)
            rollouts = [roll_out(local, skep, release, serving) for release in RELEASES]
            return dict(zip(names, await asyncio.gather(*rollouts), strict=True))
        finally:
            following.cancel()
            with suppress(asyncio.CancelledError):
                await following
            for name in names:
                await skep.services.remove(name)
            await skep.wait_removed(names, timeout_s=ENDED_S)


async def roll_out(
    local: LocalCluster, skep: Cluster, release: Release, serving: ServingTracker
) -> ReleaseResult:
    before = frozenset(task.id for task in await skep.tasks.list(service=release.name))
    serving.begin(release.name)
    started_at = time.monotonic()
    words = ("service", "update", "--timeout", f"{ENDED_S / 2:g}s", release.name, *release.change)
    result = await asyncio.to_thread(lambda: local.run(*words, within_s=ENDED_S))
    took_s = time.monotonic() - started_at
    view = await skep.services.get(release.name)
    return ReleaseResult(
        service=view.service,
        running=view.running,
        tasks=await skep.tasks.list(service=release.name, all=True),
        before=before,
        code=result.returncode,
        output=f"{result.stdout}\n{result.stderr}",
        took_s=took_s,
        serving=serving.least[release.name],
    )


# --------------------------------------------------------------------------------- tests


@pytest.mark.parametrize("release", RELEASES, ids=lambda release: str(release.name))
def test_bad_release_follows_its_policy(release: Release, ended: dict[str, ReleaseResult]) -> None:
    result = ended[release.name]
    print(result)
    assert result.service.update is not None
    assert result.service.update.state is release.final_state
    assert re.search(release.message_pattern, result.message)
    assert result.code == release.code
    assert release.last_output in result.output
    if result.code in (Exit.PAUSED, Exit.ROLLED_BACK):
        assert result.message in result.output
    assert result.serving >= release.serving


@pytest.mark.parametrize(
    "release",
    [release for release in RELEASES if release.final_state is ROLLED_BACK],
    ids=lambda release: str(release.name),
)
def test_rollback_restores_previous_revision(
    release: Release, ended: dict[str, ReleaseResult]
) -> None:
    result = ended[release.name]
    assert result.running == REPLICAS
    assert {task.revision for task in result.serving_now()} == {1}
    assert result.service.spec.task.run.args == ("sh", "-c", release.first)


@pytest.mark.parametrize(
    "name", ["never-starts-pause", "never-placed-rollback", "crashes-continue"]
)
def test_task_keeps_running_if_replacement_cannot_take_over(
    name: str, ended: dict[str, ReleaseResult]
) -> None:
    assert {task.id for task in ended[name].serving_now()} == ended[name].before


@pytest.mark.parametrize("name", ["crashes-rollback", "crashes-late-pause"])
def test_failure_in_one_slot_does_not_spread(name: str, ended: dict[str, ReleaseResult]) -> None:
    # The next slot's task was prepared but never started.
    new = [task for task in ended[name].tasks if task.revision == 2]
    assert {task.slot for task in new if task.status.state is TaskState.FAILED} == {1}
    assert {task.slot for task in new if task.healthy_at_ns is not None} <= {1}


def test_task_that_hangs_on_stop_is_killed_after_grace_period(
    ended: dict[str, ReleaseResult],
) -> None:
    result = ended["hangs-at-stop-pause"]
    old = [task for task in result.tasks if task.id in result.before]
    assert {(task.status.state, task.status.exit_code) for task in old} == {
        (TaskState.SHUTDOWN, 137)
    }
    assert result.took_s > REPLICAS * GRACE_S
    assert {task.revision for task in result.serving_now()} == {2}
