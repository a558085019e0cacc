"""Jobs leave files alone that Skep does not know, or that another container mounts."""

from __future__ import annotations

import shutil
from functools import partial
from unittest import mock

import pytest

from skep.domain.base import replace
from skep.domain.messages.backups import BackupAction
from skep.domain.messages.execution import TransferStep, VolumeAction, VolumeJob, VolumeTransfer
from skep.domain.principal import CLUSTER_PRINCIPAL
from skep.domain.rows.copies import ExpectedCopy
from skep.domain.spec.service import DOCKER
from skep.errors import Rejected, Retryable
from skep.worker.storage.core.copies import ForeignMount
from skep.worker.volumes.runner import JobRunner
from tests.support.principals import DEPLOYER_PRINCIPAL
from tests.unit.worker.volumes.inventory import LINK, REMOVED, Node, node, run

__all__ = ["node"]

IN_USE = "in use by a container that Skep does not manage"
REPLACING = (BackupAction.STAGE, BackupAction.STAGE_ARCHIVE, BackupAction.SWAP)


def test_only_an_admins_recovery_replaces_unknown_files(node: Node) -> None:
    async def check() -> None:
        for action in REPLACING:
            with pytest.raises(Rejected, match="does not know; restore into another volume"):
                await node.run_job(action)
            with pytest.raises(Rejected, match="only admins"):
                await node.run_job(action, replaces_unknown=True, principal=DEPLOYER_PRINCIPAL)
        with pytest.raises(Rejected, match="only admins"):
            await node.run_job(BackupAction.EXPORT_RETAINED, principal=DEPLOYER_PRINCIPAL)
        await node.run_job(BackupAction.REVERT, principal=DEPLOYER_PRINCIPAL)
        assert (await node.look()).id == ""
        await node.run_job(BackupAction.SWAP, replaces_unknown=True)

    run(check)


def test_a_new_volume_replaces_no_files_even_if_skep_has_used_them(node: Node) -> None:
    async def check() -> None:
        await node.claim()
        for action in REPLACING:
            with pytest.raises(Rejected, match="already has a volume data"):
                await node.run_job(action, requires_empty=True)
        shutil.rmtree(node.data.parent)
        await node.run_job(BackupAction.STAGE, requires_empty=True)
        for _ in range(2):
            await node.run_job(BackupAction.SWAP, (node.data / "new").touch, requires_empty=True)

    run(check)


@pytest.mark.parametrize("is_bind", [False, True])
def test_a_foreign_container_blocks_restores_but_not_backups(node: Node, is_bind: bool) -> None:
    mount = ForeignMount(directory=f"{node.data}/sub") if is_bind else ForeignMount(volume="data")

    async def check() -> None:
        run_job = partial(node.run_job, copy=ExpectedCopy(name="data", id=await node.claim()))
        node.foreign = [ForeignMount(directory=str(node.root)), ForeignMount(volume="data2")]
        await run_job(BackupAction.STAGE)
        node.foreign = [mount]
        for action in REPLACING:
            with pytest.raises(Rejected, match=IN_USE):
                await run_job(action)
        await run_job(BackupAction.REVERT)
        await run_job(BackupAction.SAVE_FILES)
        node.foreign = []
        await run_job(BackupAction.SWAP)
        node.foreign = [mount]
        with pytest.raises(Rejected, match=IN_USE):
            await run_job(BackupAction.REVERT)

    run(check)


def test_a_foreign_container_blocks_a_restore_into_a_host_path(node: Node) -> None:
    options = ("device", str(node.data)), ("o", "bind"), ("type", "none")
    node.foreign = [ForeignMount(directory=str(node.data))]

    async def check() -> None:
        with pytest.raises(Rejected, match=IN_USE):
            await node.run_job(BackupAction.STAGE, driver_options=options)

    run(check)


def test_a_foreign_container_blocks_moves_and_deletions(node: Node) -> None:
    work = mock.AsyncMock()
    job = VolumeJob(action=VolumeAction.MEASURE, name="data", engine=DOCKER)

    async def check() -> None:
        await node.claim()
        node.foreign = [ForeignMount(volume="data", is_writable=False)]
        moves = (
            replace(job, transfer=VolumeTransfer(step=step, link=LINK)) for step in TransferStep
        )
        for blocked in (*moves, replace(job, action=VolumeAction.DELETE)):
            with pytest.raises(Rejected, match=IN_USE):
                await node.jobs.start(work, blocked, CLUSTER_PRINCIPAL)
        with pytest.raises(Retryable, match=IN_USE):
            await node.jobs.remove(work, REMOVED)
        work.assert_not_called()
        await node.jobs.start(work, replace(job, action=VolumeAction.EXPORT), CLUSTER_PRINCIPAL)

    run(check)


def test_a_failed_restore_removes_only_an_empty_volume_that_it_has_used(node: Node) -> None:
    delete, file = mock.AsyncMock(), node.data / "file"

    async def check() -> None:
        remove = partial(node.jobs.remove, delete, replace(REMOVED, requires_empty=True))
        file.unlink()
        await remove()
        await node.claim()
        file.touch()
        await remove()
        delete.assert_not_called()
        file.unlink()
        await remove()
        delete.assert_called_once()

    run(check)


def test_only_admins_use_an_admin_only_volume_and_its_backups_are_marked(node: Node) -> None:
    rejecting, work = mock.AsyncMock(side_effect=Rejected("only admins")), mock.AsyncMock()

    async def check() -> None:
        await node.claim()
        assert not (await node.run_job(BackupAction.SAVE_FILES)).is_admin_volume
        node.jobs = JobRunner({DOCKER: node.inventory}, mock.AsyncMock(), rejecting)
        result = await node.run_job(BackupAction.SAVE_DUMP, task_id="t1")
        assert (result.is_admin_volume, result.is_admin_task) == (False, True)

        node.jobs = JobRunner({DOCKER: node.inventory}, rejecting)
        assert (await node.run_job(BackupAction.SAVE_FILES)).is_admin_volume
        for action in BackupAction:
            with pytest.raises(Rejected, match="only admins"):
                await node.run_job(action, principal=DEPLOYER_PRINCIPAL)
        for kind in (VolumeAction.EXPORT, VolumeAction.MEASURE, VolumeAction.DELETE):
            job = VolumeJob(action=kind, name="data")
            with pytest.raises(Rejected, match="only admins"):
                await node.jobs.start(work, job, DEPLOYER_PRINCIPAL)
        work.assert_not_called()

    run(check)
