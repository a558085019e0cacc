"""Tests for the leader's grants of access to repositories on nodes."""

from __future__ import annotations

import asyncio
from unittest import mock

import pytest

from skep.api import codec
from skep.domain.base import replace
from skep.domain.messages.backups import BackupAction, BackupJob, Repository
from skep.domain.messages.execution import ExecOutput, ExecStreamRequest
from skep.domain.messages.peers import StoreJob
from skep.domain.principal import CLUSTER_PRINCIPAL
from skep.errors import CallError, Code
from skep.manager.operations.backups.jobs import authorize_job, run_store_job
from skep.runtime.env import Stream, real_env
from tests.unit.manager.api.control.memorystore import MemoryStore
from tests.unit.manager.operations.backups.peers import N1, N2, peer

SAVE = BackupJob(
    action=BackupAction.SAVE_FILES,
    operation_id="run",
    volume="data",
    repository=Repository(path="volumes/shop/db", password="canary", node_id=N2),
)


class StoringNode:
    """A node that accepts a job, and fails it when an error is queued."""

    job: StoreJob

    def __init__(self, output: bytes = b"[1,1,{}]") -> None:
        self._output = output
        self.errors = asyncio.Queue[CallError]()
        self.closed = asyncio.Event()
        env = real_env("m1", mock.Mock(), mock.Mock())
        self.execs = mock.Mock(
            env=env, store=MemoryStore(peer(N1), peer(N2)), run_on_node=self._run
        )

    async def _run(
        self, stream: Stream, node_id: str, request: ExecStreamRequest, _: object
    ) -> None:
        assert request.store is not None
        assert b"canary" not in codec.encode(request)
        self.job = request.store
        try:
            for data in (b"", self._output):
                await stream.send(codec.encode(ExecOutput(data=data)))
            raise await self.errors.get()
        finally:
            self.closed.set()


@pytest.mark.parametrize("action", [BackupAction.SAVE_FILES, BackupAction.STAGE])
def test_worker_has_limited_access_for_the_duration_of_its_job(action: BackupAction) -> None:
    async def test() -> None:
        node = StoringNode()
        async with authorize_job(
            node.execs, N1, replace(SAVE, action=action), CLUSTER_PRINCIPAL
        ) as job:
            assert job.link is not None
            assert node.job.link == replace(job.link, node_id=N1, address="")
            assert node.job.is_read_only is (action is BackupAction.STAGE)
            assert not node.closed.is_set()
        await node.closed.wait()

    asyncio.run(test())


@pytest.mark.parametrize("code", [Code.FAILED_PRECONDITION, Code.UNKNOWN])
def test_failure_of_the_store_interrupts_the_job(code: Code) -> None:
    async def back_up(node: StoringNode) -> None:
        async with authorize_job(node.execs, N1, SAVE, CLUSTER_PRINCIPAL):
            node.errors.put_nowait(CallError(code, "full"))
            await asyncio.Event().wait()

    with pytest.raises(CallError, match="backup storage on node n2") as error:
        asyncio.run(back_up(StoringNode()))
    assert error.value.code is code


def test_volume_is_not_saved_to_its_own_node() -> None:
    with pytest.raises(CallError, match="own node"):
        asyncio.run(authorize_job(StoringNode().execs, N2, SAVE, CLUSTER_PRINCIPAL).__aenter__())


@pytest.mark.parametrize("output", [b"", b"[1,1]", b'[1,1,{"a":-1}]'])
def test_invalid_usage_is_rejected(output: bytes) -> None:
    with pytest.raises(CallError, match="invalid usage"):
        asyncio.run(run_store_job(StoringNode(output).execs, N2, StoreJob()))
