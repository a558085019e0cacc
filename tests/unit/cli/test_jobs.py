"""Tests for the job commands."""

from __future__ import annotations

import time
from collections.abc import Iterator

import pytest

from skep.client import cluster as waits
from skep.domain.base import SECOND_NS, replace
from skep.domain.rows.objects import Service
from skep.domain.spec.jobs import Gap, GapReason, JobStatus, Overlap, Run, RunState, Schedule
from skep.domain.spec.service import ServiceMode
from tests.support import inprocess
from tests.support.inprocess import Exit
from tests.support.inprocess.shell import Shell, columns

NIGHTLY = (
    "service create --name backup --schedule @daily --schedule-timezone Europe/Berlin -- backup"
)
# 2027-01-14 08:00:00 UTC
START_NS = 1_799_913_600 * SECOND_NS


@pytest.fixture(autouse=True)
def utc_time_zone() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TZ", "UTC")
        time.tzset()
        yield
    time.tzset()


def only_service(shell: Shell) -> Service:
    (service,) = shell.cluster.all(Service)
    return service


@pytest.mark.slow
def test_create_waits_for_the_job_to_complete(shell: Shell) -> None:
    line = "service create --name sums --mode replicated-job --replicas 4 --max-concurrent 2 -- sum"
    assert shell.watch(line) == 0
    assert "sums run 1: 4 of 4 completed, 0 running" in shell.err
    spec = only_service(shell).spec
    assert (spec.mode, spec.replicas, spec.max_concurrent) == (ServiceMode.REPLICATED_JOB, 4, 2)
    assert shell.skep("service ls") == 0
    row = columns(shell.out.splitlines()[1])
    assert row[2:4] == ["replicated job", "4/4 completed"]
    assert row[-1] == "Complete"
    shell.cluster.agents.script(None, inprocess.Run())
    assert shell.skep("run -d sums") == 0
    assert shell.skep("service ps sums") == 0
    assert "Complete" in shell.out.splitlines()[1]


def test_failed_job_exits_with_an_error(shell: Shell) -> None:
    shell.cluster.agents.script(None, Exit(3, error="exit code 3"))
    flags = "--mode global-job --restart-condition none --constraint node.hostname==w1"
    assert shell.skep(f"service create --name sums {flags} -- sum") == 1
    assert "error: sums: run 1: slot 0 failed: exit code 3" in shell.err
    assert shell.skep("service ls") == 0
    assert shell.out.splitlines()[1].endswith("Failed: run 1: slot 0 failed: exit code 3")


def test_drain_reports_running_jobs_and_how_to_stop_them(shell: Shell) -> None:
    shell.cluster.started_at_ns = START_NS
    shell.cluster.agents.script(None, inprocess.Run())
    shell.skep("service create -d --name sums --mode replicated-job -- sum")
    stop_command = "skep node update w1 --availability drain --job-deadline 0"
    assert shell.skep("node update w1 --availability drain --job-deadline 2h") == 0
    until = (
        f"2027-01-14 10:00:{(shell.cluster.node('w1').jobs_end_at_ns or 0) // SECOND_NS % 60:02}"
    )
    notice = f"w1 waiting for jobs until {until}: sums.0"
    assert shell.err == f"{notice}; to stop them now: {stop_command}\n"
    assert shell.skep("node ls") == 0
    assert notice in shell.err
    assert shell.skep("why service/sums") == 0
    assert f"node w1 is drained; the task may run until {until}" in shell.out
    assert stop_command in shell.out
    assert shell.skep(stop_command.removeprefix("skep ")) == 0
    assert (shell.cluster.node("w1").jobs_end_at_ns or 0) <= shell.cluster.wall_ns()
    assert shell.skep("node update w1 --availability active --job-deadline 0") == 2
    assert shell.err.endswith("--job-deadline requires --availability drain\n")


@pytest.mark.slow
def test_drain_waits_for_jobs_until_their_deadline(
    shell: Shell, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(waits, "POLL_INTERVAL_S", 5.0)
    shell.cluster.agents.script("sums", Exit(after_s=400.0))
    shell.skep("service create -d --name sums --mode replicated-job -- sum")
    drain = "node update w1 --availability drain --wait"
    assert shell.skep(f"{drain} --timeout 5s --job-deadline 10m") == 3
    assert "w1: sums.0 is a job and may run until" in shell.err
    assert shell.skep(drain) == 0
    assert shell.err.endswith("verify: w1 drained\n")


@pytest.mark.slow
def test_schedule_flags(shell: Shell) -> None:
    assert (
        shell.skep(f"{NIGHTLY.partition(' -- ')[0]} --schedule-missed-fires 10m -d -- backup") == 0
    )
    assert only_service(shell).spec.schedule == Schedule(
        cron="@daily", zone="Europe/Berlin", deadline_ns=600 * SECOND_NS
    )
    assert only_service(shell).spec.mode is ServiceMode.REPLICATED_JOB
    assert shell.skep("service update backup --schedule-concurrency replace --detach") == 0
    schedule = only_service(shell).spec.schedule
    assert schedule is not None
    assert (schedule.overlap, schedule.zone) == (Overlap.REPLACE, "Europe/Berlin")
    assert shell.skep("service update backup --detach --schedule", "") == 0
    assert only_service(shell).spec.schedule is None
    assert shell.skep("service update backup --schedule-timezone UTC") == 2
    assert "the service has no schedule to modify; add --schedule" in shell.err
    assert shell.skep("service update backup --schedule-concurrency skip") == 2
    assert "invalid value 'skip': must be forbid, allow, replace or queue" in shell.err


def test_run_passes_through_output_and_exit_code(shell: Shell) -> None:
    shell.skep(NIGHTLY.replace(" -- ", " --restart-condition none -- "))
    assert shell.skep("run -d backup") == 0
    assert shell.out == "1\n"
    shell.cluster.agents.script("backup", Exit(output=["run 2", "done"]))
    assert shell.skep("run backup") == 0
    assert shell.out == "run 2\ndone\n"
    failure = Exit(42, error="exit code 42", output=["run 3", "done"])
    shell.cluster.agents.script("backup", failure)
    assert shell.skep("run backup") == 42
    assert shell.out == "run 3\ndone\n"
    assert "run 3: slot 0 failed: exit code 42" in shell.err


def test_queued_run_reports_the_run_it_waits_for(shell: Shell) -> None:
    flags = "--mode replicated-job --on-disconnect stop-after=30s"
    shell.cluster.agents.script(None, inprocess.Run())
    shell.skep(f"service create -d --name sums {flags} -- sum")
    assert shell.skep("run -d sums") == 0
    assert shell.out == "2\n"
    assert (
        "run 2 will start after run 1 finishes, because this job does not allow concurrent runs"
        in shell.err
    )


def test_wait_for_a_detached_run_times_out(shell: Shell) -> None:
    shell.skep(NIGHTLY)
    shell.cluster.agents.script(None, inprocess.Run())
    assert shell.skep("run -d backup") == 0
    assert shell.skep("service wait --timeout 3s backup") == 3
    assert "run 1 of backup did not finish within 3 s" in shell.err


def test_job_ls(shell: Shell) -> None:
    shell.cluster.started_at_ns = START_NS
    shell.skep(NIGHTLY)
    shell.skep("service create --name web -- serve")
    shell.skep("run -d backup")
    assert shell.skep("job ls") == 0
    header, line = shell.out.splitlines()
    assert columns(header) == ["ID", "NAME", "SCHEDULE", "LAST RUN", "NEXT RUN"]
    assert columns(line)[1:] == [
        "backup",
        "@daily Europe/Berlin",
        "1 complete",
        "2027-01-14 23:00:00",
    ]
    assert shell.skep("job pause backup") == 0
    assert shell.rows("job ls")[0]["paused"] is True
    assert shell.skep("job resume backup") == 0
    assert shell.rows("job ls")[0]["paused"] is False


HISTORY = JobStatus(
    runs=(
        Run(
            number=1,
            revision=1,
            desired=2,
            completed=1,
            started_at_ns=60 * SECOND_NS,
            planned_at_ns=60 * SECOND_NS,
            finished_at_ns=180 * SECOND_NS,
            state=RunState.FAILED,
            exit_code=9,
            message="slot 1 failed: exit code 9",
        ),
        Run(number=2, revision=1, desired=2, started_at_ns=400 * SECOND_NS),
    ),
    gaps=(
        Gap(
            reason=GapReason.SKIPPED,
            first_at_ns=120 * SECOND_NS,
            last_at_ns=180 * SECOND_NS,
            after_run=1,
            message="run 1 had not finished",
        ),
    ),
)


def test_runs_shows_runs_and_gaps(shell: Shell) -> None:
    shell.skep(NIGHTLY)
    shell.cluster.freeze()
    shell.cluster.put(replace(only_service(shell), job=HISTORY))
    assert shell.skep("runs backup") == 0
    lines = [columns(line)[1:] for line in shell.out.splitlines()]
    assert lines[0] == ["RUN", "WHEN", "STATE", "COMPLETED", "TOOK", "EXIT", "COMMAND", "WHY"]
    assert lines[1][:4] == ["2", "1970-01-01 00:06:40 (manual)", "running", "0/2"]
    assert lines[2] == [
        "-",
        "1970-01-01 00:02:00 to 1970-01-01 00:03:00",
        "skipped",
        "run 1 had not finished",
    ]
    assert lines[3] == [
        "1",
        "1970-01-01 00:01:00",
        "failed",
        "1/2",
        "2 minutes",
        "9",
        "slot 1 failed: exit code 9",
    ]


def test_why_explains_a_job(shell: Shell) -> None:
    shell.cluster.freeze()
    shell.skep(NIGHTLY.replace(" -- ", " -d -- "))
    assert shell.skep("why service/backup") == 0
    assert shell.out == "backup: no run is scheduled\n"
    shell.cluster.put(replace(only_service(shell), job=replace(HISTORY, runs=HISTORY.runs[:1])))
    assert shell.skep("why service/backup") == 0
    assert "backup: run 1 failed, 1 of 2 completed: slot 1 failed: exit code 9" in shell.out
    assert "skipped 1970-01-01 00:02:00 to 1970-01-01 00:03:00: run 1 had not finished" in shell.out
    assert "-> to run it now: skep run service/backup" in shell.out
    # `skep run` would be rejected while a run is in progress.
    running = replace(HISTORY.runs[0], state=RunState.RUNNING)
    shell.cluster.put(replace(only_service(shell), job=replace(HISTORY, runs=(running,))))
    assert shell.skep("why service/backup") == 0
    assert "-> to abort run 1 and start a new run: skep service update --force backup" in shell.out


@pytest.mark.slow
def test_job_commands_reject_a_regular_service(shell: Shell) -> None:
    shell.skep("service create --name web -- serve")
    assert shell.skep("job pause web") == 5
    assert "'web' is not a job: its mode is 'replicated'" in shell.err


def test_inspect_shows_docker_job_fields(shell: Shell) -> None:
    shell.skep("service create --name sums --mode replicated-job --replicas 4 -- sum")
    fields = "{{.Spec.Mode.ReplicatedJob.TotalCompletions}} {{.JobStatus.JobIteration.Index}}"
    assert shell.skep("service inspect sums --format", fields) == 0
    assert shell.out == "4 1\n"
    assert shell.skep("service inspect sums --pretty") == 0
    assert "run 1 complete, 4 of 4 completed" in shell.out
