"""The dispatcher on a real store: reports of copies, and the expectations in assignments."""

from __future__ import annotations

import asyncio

import pytest

from skep.domain.base import NodeId, VolumeId, pairs, replace
from skep.domain.messages.session import (
    LeaderMessage,
    StatusBatch,
    TaskReport,
    VolumeDeleted,
    WorkerMessage,
)
from skep.domain.principal import ADMIN_ONLY, CLUSTER_PRINCIPAL
from skep.domain.rows.copies import CopyReport, ExpectedCopy, LocalCopy
from skep.domain.rows.nodes import (
    BOOT_ATTRIBUTE,
    ENGINE_ATTRIBUTE,
    Node,
    NodeDescription,
    RemovedVolume,
)
from skep.domain.rows.objects import Task, TaskStatus, Volume
from skep.domain.rows.states import TaskState
from skep.domain.spec.service import DOCKER, RunSpec, ServiceSpec, TaskSpec
from skep.domain.spec.storage import Mount, MountKind
from skep.manager.database.raft.core.model import ProposalUnknown
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.services import revisions
from tests.support.ledger import build_ledger, copy_on
from tests.unit.manager.build import service, task
from tests.unit.manager.orchestration.dispatcher.sessions import Setup, hello, with_setup
from tests.unit.manager.streams import FakeStream

W1, ENGINE = NodeId("w1"), "process"
DATA = Mount(kind=MountKind.VOLUME, source="data", target="/srv/data")
SPEC = ServiceSpec(
    name="web", task=TaskSpec(engine=ENGINE, run=RunSpec(command=("serve",), mounts=(DATA,)))
)
PLACE = copy_on(W1, "web", 1, engine=ENGINE)


async def connect(setup: Setup) -> FakeStream:
    stream, _ = setup.open(hello())
    await asyncio.sleep(0.1)
    return stream


async def report(stream: FakeStream, copy_id: str, starts: int | None = None) -> None:
    copies = (LocalCopy(name="data", engine=ENGINE, id=copy_id, starts=starts),)
    stream.deliver(WorkerMessage(copies=CopyReport(engine=ENGINE, copies=copies)))
    await asyncio.sleep(0.1)


async def place(setup: Setup, *, has_location: bool = True) -> None:
    def write(tx: Transaction) -> None:
        row = replace(service(), spec=SPEC)
        revisions.create(tx, row)
        tx.create(replace(task(), service_id=row.id, node_id=W1))
        if has_location:
            tx.create(Volume(id=VolumeId("v"), name="data", ledger=build_ledger(PLACE)))

    await setup.store.update(write)
    await asyncio.sleep(0.1)


def expected_ids(stream: FakeStream) -> list[str]:
    """Return the IDs in the latest assignment."""
    frames = (message.assignments for message in stream.messages(LeaderMessage))
    assignments = [item for frame in frames if frame for item in frame.assignments]
    copies: tuple[ExpectedCopy, ...] = assignments[-1].copies
    return [copy.id for copy in copies]


@pytest.mark.parametrize("has_location", [True, False])
@pytest.mark.parametrize("is_report_first", [True, False])
def test_a_task_learns_its_copy_in_any_order(has_location: bool, is_report_first: bool) -> None:
    async def body(setup: Setup) -> None:
        stream = await connect(setup)
        if is_report_first:
            await report(stream, "x")
        await place(setup, has_location=has_location)
        if not is_report_first:
            assert not expected_ids(stream)
            await report(stream, "x")
        assert expected_ids(stream) == ["x"]

    with_setup(body)


@pytest.mark.parametrize("is_used_here", [True, False])
def test_a_node_can_restrict_only_a_volume_that_it_holds(is_used_here: bool) -> None:
    async def body(setup: Setup) -> None:
        stream = await connect(setup)
        await place(setup, has_location=False)
        location = PLACE if is_used_here else replace(PLACE, node_id=NodeId("w2"))
        volume = Volume(id=VolumeId("v"), name="data", ledger=build_ledger(location))
        await setup.store.update(lambda tx: tx.create(volume))
        copies = (LocalCopy(name="data", engine=ENGINE, id="x", is_admin_only=True),)
        stream.deliver(WorkerMessage(copies=CopyReport(engine=ENGINE, copies=copies)))
        await asyncio.sleep(0.1)
        [stored] = setup.store.tables.all(Volume)
        assert stored.restriction == (ADMIN_ONLY if is_used_here else None)

    with_setup(body)


def test_a_repeated_report_writes_nothing() -> None:
    async def body(setup: Setup) -> None:
        stream = await connect(setup)
        await place(setup)
        await report(stream, "x")
        version = setup.store.version
        await report(stream, "x")
        assert setup.store.version == version

    with_setup(body)


@pytest.mark.parametrize("is_report_first", [True, False])
def test_a_start_is_recorded_with_its_status_if_possible(is_report_first: bool) -> None:
    async def body(setup: Setup) -> None:
        stream = await connect(setup)
        await place(setup)
        await report(stream, "x", 0)
        if is_report_first:
            await report(stream, "x", 1)
        status = TaskStatus(state=TaskState.RUNNING, counter=1)
        batch = StatusBatch(number=1, reports=(TaskReport(task_id=task().id, status=status),))
        stream.deliver(WorkerMessage(statuses=batch))
        await asyncio.sleep(0.5)
        await report(stream, "x", 1)
        (volume,) = setup.store.tables.all(Volume)
        assert [copy.starts for copy in volume.ledger.copies] == [1]
        (row,) = setup.store.tables.all(Task)
        assert (volume.version == row.version) is is_report_first

    with_setup(body)


def test_a_failed_write_is_repeated() -> None:
    async def body(setup: Setup) -> None:
        stream = await connect(setup)
        await place(setup)

        def lose(_: bytes) -> None:
            raise ProposalUnknown("no word in time")

        setup.raft.commit_hooks = [lose]
        await report(stream, "x")
        await asyncio.sleep(1.0)
        assert not setup.raft.commit_hooks
        assert expected_ids(stream) == ["x"]

    with_setup(body)


def test_a_new_volume_does_not_get_the_id_of_a_deleted_one() -> None:
    async def body(setup: Setup) -> None:
        stream = await connect(setup)
        await report(stream, "deleted")
        removed = (
            RemovedVolume(
                id=VolumeId("old"), name="data", engine=ENGINE, principal=CLUSTER_PRINCIPAL
            ),
        )
        await setup.store.update(
            lambda tx: tx.update(replace(setup.node(), removed_volumes=removed))
        )
        stream.deliver(WorkerMessage(volume=VolumeDeleted(id=VolumeId("old"), engine=ENGINE)))
        await asyncio.sleep(0.1)
        await place(setup)
        await report(stream, "x")
        assert expected_ids(stream) == ["x"]

    with_setup(body)


@pytest.mark.parametrize("disconnects", [False, True])
def test_a_deletion_waits_for_all_connected_nodes_that_share_the_engine(disconnects: bool) -> None:
    """The second node may still report the old copy, or delete a new volume with its name."""
    description = NodeDescription(
        hostname="one", attributes=pairs({ENGINE_ATTRIBUTE: "e", BOOT_ATTRIBUTE: "b"})
    )
    removed = RemovedVolume(
        id=VolumeId("old"), name="data", engine=DOCKER, principal=CLUSTER_PRINCIPAL
    )
    deleted = WorkerMessage(volume=VolumeDeleted(id=removed.id, engine=DOCKER))

    def remove(tx: Transaction) -> None:
        for node in tx.all(Node):
            if node.name != "m1":
                tx.update(replace(node, removed_volumes=(removed,)))

    def count_directives(stream: FakeStream) -> int:
        return sum(message.directive is not None for message in stream.messages(LeaderMessage))

    async def body(setup: Setup) -> None:
        first, _ = setup.open(hello("w1", description=description))
        second, served = setup.open(hello("w2", description=description))
        await asyncio.sleep(0.1)
        await setup.store.update(remove)
        await asyncio.sleep(0.1)
        before = count_directives(second)
        first.deliver(deleted)
        await asyncio.sleep(1.0)
        assert setup.node("w1").removed_volumes == setup.node("w2").removed_volumes == (removed,)
        assert count_directives(second) == before + 1
        if disconnects:
            served.cancel()
            setup.served.remove(served)
        else:
            second.deliver(deleted)
        await asyncio.sleep(1.0)
        assert setup.node("w1").removed_volumes == setup.node("w2").removed_volumes == ()

    with_setup(body)
