"""Decoding the leader's messages into typed jobs."""

from __future__ import annotations

import typing
from unittest import mock

import msgspec
import pytest

from skep.domain.base import replace
from skep.domain.messages.backups import BackupAction, BackupJob
from skep.domain.messages.execution import TransferStep, VolumeAction, VolumeJob, VolumeTransfer
from skep.domain.principal import CLUSTER_PRINCIPAL
from skep.domain.spec.service import DOCKER
from skep.errors import Rejected
from skep.worker.volumes.core.jobs import Access, Action, Job, decode
from tests.unit.worker.volumes.inventory import LINK, REMOVED, TASK, Node, node, run

__all__ = ["node"]

STAGE = BackupJob(action=BackupAction.STAGE, operation_id="op", volume="data")
EXPORT = VolumeJob(action=VolumeAction.EXPORT, name="data")


def test_each_action_of_the_protocol_has_one_type() -> None:
    messages: list[BackupJob | VolumeJob] = [
        *(replace(STAGE, action=kind, task_id=TASK, emptied_paths=("",)) for kind in BackupAction),
        *(replace(EXPORT, action=kind) for kind in VolumeAction if kind is not VolumeAction.IMPORT),
        *(replace(EXPORT, transfer=VolumeTransfer(step=step, link=LINK)) for step in TransferStep),
    ]
    jobs = [decode(message) for message in messages]
    assert len({type(job.action) for job in jobs}) == len(jobs) == len(typing.get_args(Action))
    assert {job.access for job in jobs} == set(Access)
    assert msgspec.json.decode(msgspec.json.encode(jobs), type=list[Job]) == jobs


@pytest.mark.parametrize(
    ("message", "error"),
    [
        (replace(EXPORT, name="a/../data"), "not a valid volume name"),
        (replace(STAGE, volume="a/../data"), "not a valid volume name"),
        (replace(STAGE, operation_id=".."), "invalid operation ID"),
        (replace(STAGE, operation_id=""), "operation ID is required"),
        (replace(STAGE, retained_id="a/b"), "invalid operation ID"),
        (replace(STAGE, action=BackupAction.LOAD_DUMP), "task_id"),
        (replace(EXPORT, transfer=VolumeTransfer(step=TransferStep.RECEIVE)), "link"),
        (replace(EXPORT, action=VolumeAction.IMPORT), "invalid volume job"),
    ],
)
def test_invalid_job_is_rejected(message: BackupJob | VolumeJob, error: str) -> None:
    with pytest.raises(Rejected, match=error):
        decode(message)


def test_work_uses_the_engine_of_the_verified_copy(node: Node) -> None:
    async def check() -> None:
        await node.claim()
        await node.jobs.start(work := mock.AsyncMock(), EXPORT, CLUSTER_PRINCIPAL)
        assert work.call_args.args[0].volume.engine == DOCKER
        await node.jobs.remove(work, replace(REMOVED, engine=""))
        work.assert_called_with(REMOVED)

    run(check)
