"""Jobs with real processes: their output, exit codes and schedules."""

from __future__ import annotations

import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from skep.domain.rows.objects import Task
from skep.domain.rows.states import TaskState
from skep.domain.spec.jobs import RunState
from tests.support.local_cluster import LocalCluster, eventually, is_alive, start_command

# The maximum time for a job that is scheduled every minute to start and finish.
DUE_WITHIN_S = 90.0
# Much shorter than the time until the next scheduled run.
REPAIRED_WITHIN_S = 30.0
SUM = "echo begin; sleep 0.3; echo sum $((6 * 7)); exit ${CODE:-0}"


@pytest.fixture
def jobs(cluster: LocalCluster) -> Iterator[LocalCluster]:
    """The shared cluster. The test's jobs are removed afterward."""
    yield cluster
    names = [view.service.name for view in cluster.sdk.jobs.list()]
    if names:
        cluster.skep("service", "rm", *names)


def test_job_reports_output_and_exit_code_and_runs_on_schedule(jobs: LocalCluster) -> None:
    minutely = ("--schedule", "* * * * *", "--restart-condition", "none")
    jobs.skep("service", "create", "--name", "clock", *minutely, "--", "sh", "-c", SUM)
    create = ("service", "create", "--name", "sums", "--restart-condition", "none")
    jobs.skep(*create, "--mode", "replicated-job", "--replicas", "3", "--", "sh", "-c", SUM)
    jobs.skep("service", "update", "sums", "--replicas", "1", "--env-add", "CODE=0")

    result = jobs.run("run", "sums")
    assert (result.returncode, result.stdout) == (0, "begin\nsum 42\n"), result.stderr
    failed = jobs.run("service", "update", "sums", "--env-add", "CODE=7")
    assert failed.returncode == 1
    assert "slot 0 failed" in failed.stderr
    result = jobs.run("run", "sums")
    assert (result.returncode, result.stdout) == (7, "begin\nsum 42\n"), result.stderr
    states = [row["state"] for row in jobs.rows("runs", "sums")]
    assert states == ["failed", "failed", "complete", "complete", "complete"]

    def has_run() -> bool:
        job = jobs.sdk.services.get("clock").service.job
        return job is not None and any(run.state is RunState.COMPLETE for run in job.runs)

    eventually(has_run, DUE_WITHIN_S, "a scheduled run")
    rows = jobs.rows("runs", "clock")
    assert any(row["state"] == "complete" and row["planned"] % 60 == 0 for row in rows)


def test_fixed_job_replaces_run_with_unlimited_retries(jobs: LocalCluster) -> None:
    unlimited = ("--schedule", "0 3 29 2 *", "--restart-max-attempts", "0", "--env", "CODE=3")
    jobs.skep("service", "create", "--name", "backup", *unlimited, "--", "sh", "-c", SUM)
    jobs.skep("run", "-d", "backup")

    def has_failed() -> bool:
        tasks = jobs.sdk.tasks.list(service="backup", all=True)
        return any(task.status.exit_code == 3 for task in tasks)

    eventually(has_failed, REPAIRED_WITHIN_S, "a failed task")
    jobs.skep("service", "update", "backup", "--env-add", "CODE=0")

    def states() -> list[RunState]:
        job = jobs.sdk.services.get("backup").service.job
        return [run.state for run in job.runs] if job is not None else []

    repaired = [RunState.REPLACED, RunState.COMPLETE]
    eventually(lambda: states() == repaired, REPAIRED_WITHIN_S, "a run of the fixed job")


def test_a_drain_waits_for_a_running_job(jobs: LocalCluster, tmp_path: Path) -> None:
    work = f"until [ -e {tmp_path}/enough ]; do sleep 0.1; done"
    create = ("service", "create", "-d", "--name", "sums", "--mode", "replicated-job")
    jobs.skep(*create, "--", "sh", "-c", work)

    def running() -> list[Task]:
        tasks = jobs.sdk.tasks.list(service="sums")
        return [task for task in tasks if task.status.state is TaskState.RUNNING]

    eventually(running, REPAIRED_WITHIN_S, "a running task")
    drain = ("node", "update", str(running()[0].node_id), "--availability", "drain")
    try:
        assert "waiting for jobs until" in jobs.run(*drain).stderr
        (tmp_path / "enough").touch()
        jobs.skep(*drain, "--wait")
    finally:
        jobs.skep(*drain[:-1], "active")
    (task,) = jobs.sdk.tasks.list(service="sums", all=True)
    assert task.status.state is TaskState.COMPLETE


@pytest.mark.parametrize("stop_signal", [signal.SIGINT, signal.SIGTERM])
def test_signal_cancels_the_run(jobs: LocalCluster, stop_signal: signal.Signals) -> None:
    create = ("service", "create", "--name", "slow", "--schedule", "0 3 29 2 *")
    jobs.skep(*create, "--", "sh", "-c", "echo $$; exec sleep 600")
    with start_command(jobs, "run", "slow") as process:
        assert process.stdout is not None
        pid = int(process.stdout.readline())
        process.send_signal(stop_signal)
        assert process.wait(60.0) == 130
    eventually(lambda: not is_alive(pid), REPAIRED_WITHIN_S, "the task has exited")
    assert [row["message"] for row in jobs.rows("runs", "slow")] == ["canceled"]
