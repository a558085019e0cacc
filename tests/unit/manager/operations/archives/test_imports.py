"""Tasks cannot use a volume during an import, or after one that could not be reverted."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable

import pytest

from skep.client import connect
from skep.client.errors import ClientError, OperationFailed
from skep.domain import dumpfile
from skep.domain.base import NodeId, VolumeId
from skep.domain.messages.backups import BackupAction
from skep.domain.messages.execution import ExecOutput
from skep.domain.rows.objects import Volume
from skep.errors import CallError
from skep.manager.database.store.core.tables import Tables
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.operations.core import claims
from skep.manager.operations.core.step import Step
from skep.manager.operations.restores.core import steps
from skep.manager.orchestration import ledger
from skep.manager.orchestration.volumes import copies
from skep.manager.workloads.resources.core.losses import lose_volumes
from tests.support.ledger import build_ledger, copy_on, partial_on
from tests.support.restores import recover
from tests.unit.manager.build import node
from tests.unit.manager.cluster.nodeproxy.proxying import M1, Echo, Harness, run_scenario


def unusable_reason(harness: Harness, name: str) -> str:
    volume = harness.execs[0].store.tables.named(Volume, name)
    assert volume is not None
    return copies.unusable_reason(volume)


@pytest.mark.parametrize("name", ["media", "data", "lost"])
def test_import_that_fails_while_replacing_files_is_reverted(name: str) -> None:
    async def body(harness: Harness) -> None:
        harness.failing = {BackupAction.SWAP}
        async with connect([M1], env=harness.env) as cluster:
            with pytest.raises(OperationFailed, match="I/O error"):
                await cluster.volumes.import_(name, [b"a"], node="w1")
        assert harness.backup_jobs[-1].action is BackupAction.REVERT
        assert not unusable_reason(harness, name)

    run_scenario(body)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["media", "data"])
def test_import_that_cannot_be_reverted_blocks_the_volume(name: str) -> None:
    async def body(harness: Harness) -> None:
        store = harness.execs[0].store

        def give_up(tx: Transaction) -> None:
            (row,) = claims.list_active(tx)
            steps.cancel(Step(tx, row.id, harness.env.ids.new_id), True)

        async def fail_halfway() -> None:
            harness.failing = {BackupAction.SWAP, BackupAction.REVERT}
            upload = harness.env.spawn(
                "import", _try(cluster.volumes.import_(name, [b"a"], node="w1"))
            )
            await asyncio.sleep(5.0)
            await store.update(give_up)
            assert "was not put back" in await upload
            harness.failing = set()

        async with connect([M1], env=harness.env) as cluster:
            await fail_halfway()
            with pytest.raises(ClientError, match=r"was interrupted.*--existing"):
                await anext(cluster.volumes.export(name, node="w1"))
            harness.failing = {BackupAction.STAGE_ARCHIVE}
            assert "I/O error" in await _try(cluster.volumes.import_(name, [b"a"], node="w1"))
            assert "was interrupted" in unusable_reason(harness, name)
            harness.failing = set()
            await cluster.volumes.import_(name, [b"a"], node="w1")
            assert not unusable_reason(harness, name)
            await fail_halfway()
        with pytest.raises(CallError, match="was interrupted"):
            await store.update(lambda tx: recover(tx, name, "empty"))
        await store.update(lambda tx: recover(tx, name, "existing"))
        assert not unusable_reason(harness, name)

    run_scenario(body)


async def _try(upload: Awaitable[object]) -> str:
    try:
        await upload
    except OperationFailed as error:
        return str(error)
    return ""


def test_import_completes_if_its_client_leaves_after_the_upload(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def body(harness: Harness) -> None:
        replacing = asyncio.Event()

        async def replace_slowly(echo: Echo) -> None:
            replacing.set()

        monkeypatch.setattr(Echo, "end_input", replace_slowly)
        async with connect([M1], env=harness.env) as cluster:
            upload = harness.env.spawn("import", cluster.volumes.import_("media", [b"a"]))
            await replacing.wait()
            upload.cancel()
            await asyncio.sleep(5.0)
            harness.engine.echoes[-1]._outputs.put_nowait(ExecOutput(exit_code=0))
            await asyncio.sleep(5.0)
            assert harness.backup_jobs[-1].action is BackupAction.COMMIT

    run_scenario(body)


def test_dump_is_rejected_unless_a_service_can_load_it() -> None:
    async def body(harness: Harness) -> None:
        async with connect([M1], env=harness.env) as cluster:
            with pytest.raises(ClientError, match=r"the file is a dump.*x-backup\.restore"):
                await cluster.volumes.import_("media", [bytes([byte]) for byte in dumpfile.HEADER])
        assert not harness.requests

    run_scenario(body)


async def reject_archive(echo: Echo) -> None:
    echo._outputs.put_nowait(ExecOutput(problem="not an archive"))


def test_a_rejected_archive_leaves_the_volume_usable(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Echo, "end_input", reject_archive)

    async def body(harness: Harness) -> None:
        async with connect([M1], env=harness.env) as cluster:
            with pytest.raises(ClientError, match="not an archive"):
                await cluster.volumes.import_("media", [b"a"])
        assert not unusable_reason(harness, "media")

    run_scenario(body)


def test_an_upload_cannot_finish_after_a_leader_change(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    replaced: list[Echo] = []

    async def replace_files(echo: Echo) -> None:
        replaced.append(echo)
        echo._outputs.put_nowait(ExecOutput(exit_code=0))

    monkeypatch.setattr(Echo, "end_input", replace_files)

    async def body(harness: Harness) -> None:
        async def archive() -> AsyncIterator[bytes]:
            yield bytes(512)
            # The client stops reading its input when the stream ends.
            await asyncio.shield(harness.env.spawn("election", harness.change_leader()))

        async with connect([M1], env=harness.env) as cluster:
            with pytest.raises(OperationFailed, match="the leader changed"):
                await cluster.volumes.import_("media", archive())
        assert not replaced
        assert not unusable_reason(harness, "media")

    run_scenario(body)


def test_each_copy_of_local_volume_is_blocked_until_restored_or_node_removed() -> None:
    w1, w2, volume_id = NodeId("w1"), NodeId("w2"), VolumeId("v1")
    locations = tuple(copy_on(node_id, "web", 1) for node_id in (w1, w2))
    tx = Transaction(Tables(), 0)
    tx.create(
        Volume(
            id=volume_id,
            name="data",
            ledger=build_ledger(*locations, partial_on(w1), partial_on(w2)),
        )
    )
    volume = ledger.mark_complete(next(iter(tx.all(Volume))), w2)
    tx.update(volume)
    assert "--node w1" in copies.unusable_reason(volume)
    assert not copies.incomplete_reason(volume, w2)
    lose_volumes(tx, node("w1"))
    assert [copies.unusable_reason(volume) for volume in tx.all(Volume)] == [""]
