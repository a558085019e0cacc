"""Backup jobs between the leader and a node, on a simulated network."""

from __future__ import annotations

from unittest import mock

import pytest

from skep.domain.base import NodeId, replace
from skep.domain.messages.backups import RESTIC_ATTRIBUTE, BackupAction, BackupJob, BackupResult
from skep.domain.principal import CLUSTER_PRINCIPAL
from skep.domain.rows.nodes import Node
from skep.domain.tasktext import error_text, reveal
from skep.errors import CallError, Code
from skep.manager.operations.backups.jobs import JobFailed, run_job
from skep.restic.errors import Failure, ResticError
from skep.worker.requests.exec import ExecRunner, OperationHandlers
from skep.worker.volumes.adapters.backups.jobs import BackupJobs, CommandFailed
from skep.worker.volumes.core.jobs import (
    Job,
    decode,
)
from tests.sim.environment.world import World, simulate
from tests.unit.manager.build import node
from tests.unit.manager.cluster.nodeproxy.proxying import CLUSTER, Echo, Harness

JOB = BackupJob(action=BackupAction.SAVE_FILES, operation_id="op", volume="data")
RESULT = BackupResult(snapshot_id="a" * 64, size_bytes=1)


def run(outcome: BackupResult | Exception | None, node_id: str = "w1") -> BackupResult | CallError:
    """Run a job that takes five minutes. Without an outcome, the node sends nothing."""
    results: list[BackupResult | CallError] = []

    async def body(world: World) -> None:
        harness = Harness(world)
        await harness.start()

        class SlowJobs(BackupJobs):
            async def run(self, job: Job, location: object, archive: object = None) -> BackupResult:
                await harness.worker.clock.sleep(300.0)
                if isinstance(outcome, Exception):
                    raise outcome
                return outcome or RESULT

        jobs = SlowJobs(harness.worker, {}, mock.Mock(), None)
        start = mock.AsyncMock(wraps=jobs.start) if outcome else mock.AsyncMock(return_value=Echo())
        handlers = OperationHandlers(volumes=lambda job, _: start(decode(job), None))
        harness.runner = ExecRunner(harness.worker, CLUSTER, NodeId("w1"), {}, handlers)
        execs, worker = harness.execs[0], node("w1")
        description = replace(worker.description, attributes=((RESTIC_ATTRIBUTE, "installed"),))
        await execs.store.update(
            lambda tx: tx.update(replace(tx.get(Node, "w1") or worker, description=description))
        )
        try:
            results.append(await run_job(execs, NodeId(node_id), JOB, CLUSTER_PRINCIPAL))
        except CallError as error:
            results.append(error)
        await harness.env.clock.sleep(1.0)
        assert harness.is_idle()

    simulate("backup-job", body, 0)
    return results[0]


def test_heartbeats_keep_a_long_job_alive() -> None:
    assert run(RESULT) == RESULT


def test_restic_failure_reaches_the_leader() -> None:
    error = run(ResticError(Failure.FULL, "\x1b" * 10_000))
    assert isinstance(error, JobFailed)
    assert (error.failure, error.summary) == (Failure.FULL, "out of space")
    assert error.message == "out of space: [redacted]"
    assert reveal(error_text(error)) == "out of space: " + "?" * 2000


def test_output_of_a_dump_command_is_kept_apart_from_the_summary() -> None:
    error = run(CommandFailed("the dump command exited with code 1", "password: é\nsecret"))
    assert isinstance(error, JobFailed)
    assert (error.failure, error.summary) == (None, "the dump command exited with code 1")
    assert error.output == "password: é\nsecret"


@pytest.mark.parametrize(
    ("outcome", "node_id", "code", "message"),
    [
        (None, "w1", Code.UNKNOWN, "lost connection"),
        (BackupResult(snapshot_id="latest"), "w1", Code.FAILED_PRECONDITION, "invalid result"),
        (replace(RESULT, size_bytes=-1), "w1", Code.FAILED_PRECONDITION, "invalid result"),
        (RESULT, "w2", Code.FAILED_PRECONDITION, "upgrade it"),
    ],
)
def test_failures(outcome: BackupResult | None, node_id: str, code: Code, message: str) -> None:
    error = run(outcome, node_id)
    assert isinstance(error, CallError)
    assert error.code is code
    assert message in error.message
