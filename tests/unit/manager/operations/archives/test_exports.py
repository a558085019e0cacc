"""Exports run the `x-backup` commands that were authorized for the task, and always undo them."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any
from unittest import mock

import pytest

from skep.client import Cluster, FailedPrecondition, OperationFailed, OutcomeUnknown, connect
from skep.domain import dumpfile
from skep.domain.base import NodeId, pairs, replace
from skep.domain.messages.execution import ExecOutput, ExecSpec
from skep.domain.principal import CLUSTER_PRINCIPAL, Principal
from skep.domain.rows.copies import RetainedCopy
from skep.domain.rows.objects import Revision, Task, TaskStatus, Volume, revision_id
from skep.domain.rows.operations import Operation, OperationPhase
from skep.domain.rows.states import TaskState
from skep.domain.spec.backups import BackupSpec
from skep.domain.spec.storage import BACKUP_LABEL
from skep.errors import Rejected
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.operations.backups.adapters.backend import ResticBackend
from skep.manager.operations.backups.core.runs import BackupFailed
from skep.manager.operations.backups.core.sources import RunningTask
from skep.runtime.env import Env
from tests.support.ledger import build_ledger
from tests.support.principals import DEPLOYER_PRINCIPAL
from tests.support.simulated import in_simulation
from tests.unit.manager.cluster.nodeproxy.proxying import M1, Harness, run_scenario
from tests.unit.manager.operations.backups.leader import MOUNT, database, volume

RUNNING = TaskStatus(state=TaskState.RUNNING)


class Shop:
    """The service "db" with the volume "rows" on w1, and the commands that have run in it."""

    def __init__(self, harness: Harness, cluster: Cluster) -> None:
        self.harness, self.cluster, self.store = harness, cluster, harness.execs[0].store
        self.commands: list[ExecSpec] = []
        self.principals: list[Principal] = []

    @property
    def lines(self) -> list[str]:
        return [command.argv[-1] for command in self.commands]

    async def run_hook(self, task: RunningTask, command: ExecSpec) -> None:
        self.principals.append(task.principal)
        self.commands.append(command)
        if command.argv[-1] == "false":
            raise BackupFailed("exit code 1", "task output")

    async def deploy(
        self, *history: tuple[int, str], status: TaskStatus = RUNNING, **fields: Any
    ) -> None:
        """Create revisions from their task revision and `before` command. A deployer wrote the
        later ones, and the only task has the first.
        """
        service, _, task = database(mount=replace(MOUNT, source="rows"))

        def write(tx: Transaction) -> None:
            for number, (task_revision, before) in enumerate(history, 1):
                hooks = {BACKUP_LABEL + "before": before, BACKUP_LABEL + "after": "after"}
                spec = replace(service.spec, labels=pairs(hooks if before else {}), **fields)
                revision = Revision(
                    id=revision_id(service.id, number),
                    service_id=service.id,
                    number=number,
                    task_revision=task_revision,
                    spec=spec,
                    principal=DEPLOYER_PRINCIPAL if number > 1 else CLUSTER_PRINCIPAL,
                )
                tx.create(revision)
            tx.create(replace(service, spec=spec, revision=number))
            tx.create(replace(task, node_id=NodeId("w1"), status=status, revision=1))
            tx.create(volume(("db", 1, "w1"), name="rows"))

        await self.store.update(write)

    async def start(self, **options: Any) -> asyncio.Task[bytes]:
        """Start an export, and return once the node has started to read, or after a failure."""

        async def read() -> bytes:
            return b"".join([data async for data in self.cluster.volumes.export("rows", **options)])

        export = asyncio.ensure_future(read())
        await asyncio.sleep(2.0)
        return export

    async def export(self, **options: Any) -> Operation:
        export = await self.start(**options)
        outputs = self.harness.engine.echoes[-1]._outputs
        outputs.put_nowait(ExecOutput(data=b"tar"))
        outputs.put_nowait(ExecOutput(exit_code=0))
        assert await export == b"tar"
        return await self.cluster.operations.wait(self.operation.id)

    @property
    def operation(self) -> Operation:
        (operation,) = self.store.tables.all(Operation)
        return operation


def run_shop(body: Callable[[Shop], Awaitable[None]]) -> None:
    async def scenario(harness: Harness) -> None:
        async with connect([M1], env=harness.env) as cluster:
            shop = Shop(harness, cluster)
            with mock.patch.object(ResticBackend, "run_hook", shop.run_hook):
                await body(shop)
        assert not any(row.lock for row in shop.store.tables.all(Volume))

    run_scenario(scenario)


@pytest.mark.parametrize(
    ("task_revision", "expected"), [(2, ("old", False)), (1, ("new", True))], ids=str
)
def test_task_runs_the_command_of_its_revision(task_revision: int, expected: object) -> None:
    async def body(shop: Shop) -> None:
        await shop.deploy((1, "old"), (task_revision, "new"))
        assert "possibly inconsistent" in (await shop.export()).warning
        assert (shop.lines[0], not shop.principals[0].is_admin) == expected
        assert shop.lines[1:] == ["after"]

    run_shop(body)


def test_commands_run_in_a_task_that_has_never_been_ready() -> None:
    async def body(shop: Shop) -> None:
        status = TaskStatus(state=TaskState.STARTING, is_ready=False, awaits_readiness=True)
        await shop.deploy((1, "flush"), status=status)
        await shop.export()
        assert shop.lines == ["flush", "after"]

    run_shop(body)


@pytest.mark.slow
def test_export_fails_instead_of_skipping_its_commands() -> None:
    async def body(shop: Shop) -> None:
        await shop.deploy((1, ""), (2, "new"))
        with pytest.raises(OperationFailed, match="no running task uses a revision that defines"):
            await (await shop.start())
        assert not shop.harness.jobs

    run_shop(body)


def test_only_the_client_sees_the_output_of_a_failed_command() -> None:
    async def body(shop: Shop) -> None:
        await shop.deploy((1, "false"))
        with pytest.raises(OperationFailed, match=r"'before' command failed.*task output"):
            await (await shop.start())
        assert "task output" not in repr(shop.operation)
        assert (shop.lines, shop.harness.jobs) == (["false", "after"], [])

    run_shop(body)


@pytest.mark.parametrize("lost", ["client", "leader", "node"])
def test_interrupted_export_fails_and_runs_after(lost: str) -> None:
    async def body(shop: Shop) -> None:
        await shop.deploy((1, "before"))
        export = await shop.start()
        assert shop.operation.phase is OperationPhase.COPYING
        if lost == "client":
            export.cancel()
        elif lost == "leader":
            await shop.harness.change_leader()
        else:
            shop.harness.runner.running.cancel_all()
        with pytest.raises((asyncio.CancelledError, OutcomeUnknown, OperationFailed)):
            await export
        with pytest.raises(OperationFailed):
            await shop.cluster.operations.wait(shop.operation.id, timeout_s=5)
        assert shop.lines == ["before", "after"]

    run_shop(body)


def test_files_of_a_service_with_a_dump_need_no_task() -> None:
    async def body(shop: Shop) -> None:
        backup = BackupSpec(dump="dump", restore="load")
        await shop.deploy((1, "before"), backup=backup)
        await shop.store.update(lambda tx: tx.remove(Task, "db"))
        with pytest.raises(FailedPrecondition, match=r"no running task.*--raw"):
            await (await shop.start())
        assert not (await shop.export(files=True)).warning

    run_shop(body)


def test_old_copy_is_exported_without_commands() -> None:
    async def body(shop: Shop) -> None:
        await shop.deploy((1, "before"), backup=BackupSpec(dump="dump", restore="load"))
        old_copy = RetainedCopy(node_id=NodeId("w1"), engine="process", retained_at_ns=1)
        moved = volume(("db", 1, "w2"), name="rows", ledger=build_ledger(old_copy))
        await shop.store.update(lambda tx: tx.update(moved))
        await shop.export(node="w1")
        assert not shop.commands

    run_shop(body)


def test_dump_file_is_accepted_only_if_it_is_intact() -> None:
    async def split(data: bytes, size: int) -> AsyncIterator[bytes]:
        for start in range(0, len(data), size):
            yield data[start : start + size]

    async def join(chunks: AsyncIterator[bytes]) -> bytes:
        return b"".join([chunk async for chunk in chunks])

    async def body(env: Env) -> None:
        dump = bytes(range(200))
        file = await join(dumpfile.encode(split(dump, 7)))
        for size in (1, 50, 1000):
            assert await join(dumpfile.decode(split(file, size))) == dump
        for bad in (*(file[:end] for end in range(len(file))), file.replace(b"\5", b"\6"), dump):
            with pytest.raises(Rejected):
                await join(dumpfile.decode(split(bad, 50)))
        with pytest.raises(Rejected, match="empty"):
            await join(dumpfile.encode(split(b"", 1)))

    in_simulation(body, range(1))
