"""A volume keeps its identity when it is protected from prunes, and is not renamed under a job."""

from __future__ import annotations

from unittest.mock import AsyncMock

from skep.domain.messages.execution import VolumeAction, VolumeJob
from skep.domain.principal import CLUSTER_PRINCIPAL
from tests.unit.worker.volumes.inventory import TASK, Node, node, replace_directory, run

__all__ = ["node"]


def test_identity_survives_a_crash_right_after_the_rename(node: Node) -> None:
    async def check() -> None:
        copy_id, on_disk = await node.claim("data", TASK), node.inventory.find("data")
        assert on_disk is not None
        await node.protect(on_disk, ())
        node.restart()
        await node.stop_task()
        copy = await node.look()
        assert (copy.id, copy.directory, copy.live_directory) == (copy_id, str(node.data), "")

    run(check)


def test_rename_waits_for_jobs(node: Node) -> None:
    async def check() -> None:
        await node.claim()
        job = VolumeJob(action=VolumeAction.EXPORT, name="data")
        execution = await node.jobs.start(AsyncMock(), job, CLUSTER_PRINCIPAL)
        await node.inventory.protect("data")
        assert node.root.name == "root"
        await execution.close()
        await node.inventory.protect("data")
        assert node.root.name == "protected"

    run(check)


def test_replaced_directory_stays_where_its_disk_will_be_mounted(node: Node) -> None:
    async def check() -> None:
        await node.claim()
        replace_directory(node.data)
        await node.look()
        await node.inventory.protect("data")
        assert node.root.name == "root"

    run(check)
