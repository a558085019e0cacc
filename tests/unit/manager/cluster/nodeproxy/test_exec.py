"""Proxying between a client and a task's node on a simulated network, with access checks."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import pytest

from skep.api import codec
from skep.client import connect
from skep.client.errors import (
    ClientError,
    FailedPrecondition,
    NotFound,
    OutcomeUnknown,
    Unavailable,
)
from skep.domain.base import NodeId, replace
from skep.domain.messages.execution import (
    EXEC_FORMAT,
    ExecHeader,
    ExecMessage,
    ExecSpec,
    ExecWorkerMessage,
    ReleasePackage,
    TerminalSize,
    UpgradeRequest,
    VolumeAction,
    VolumeJob,
)
from skep.domain.messages.logs import LogStream
from skep.domain.rows.objects import Volume
from skep.errors import CallError, Code
from skep.manager.cluster.nodeproxy import exec as programs
from tests.unit.manager.cluster.nodeproxy.proxying import CLUSTER, M1, M2, Harness, run_scenario

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("address", [M1, M2])
def test_exec_streams_output_in_order_followed_by_exit_code(address: str) -> None:
    async def body(harness: Harness) -> None:
        async with connect([address], env=harness.env) as cluster:
            running = await cluster.tasks.start_exec("t1", ExecSpec(argv=("echo",), has_input=True))
            words = [str(number).encode() for number in range(50)]
            for word in words:
                await running.send(word)
            await running.resize(4, 5)
            await running.end_input()
            received = []
            while (output := await running.receive()) is not None:
                received.append((output.stream, output.data))
            assert received == [(LogStream.STDERR, word) for word in words]
            assert running.exit_code == 3
            assert harness.engine.echoes[0].sizes == [TerminalSize(rows=4, columns=5)]
            await running.close()

    run_scenario(body)


def test_client_disconnect_terminates_the_process() -> None:
    async def body(harness: Harness) -> None:
        async with connect([M2], env=harness.env) as cluster:
            running = await cluster.tasks.start_exec("t1", ExecSpec(argv=("echo",), has_input=True))
            await running.send(b"here")
            assert await running.receive() is not None
            await running.close()
            (echo,) = harness.engine.echoes
            await harness.world.eventually("closed", lambda: echo.is_closed, within_s=5.0)

    run_scenario(body)


@pytest.mark.parametrize(
    ("ref", "argv", "kind", "expected"),
    [
        ("t9", "echo", NotFound, "task 't9' not found"),
        ("t2", "echo", FailedPrecondition, "is complete"),
        ("t3", "echo", FailedPrecondition, "node w2 is not connected"),
        ("t1", "vi", FailedPrecondition, "vi can't be run"),
    ],
)
def test_failed_exec_raises_client_error(
    ref: str, argv: str, kind: type[ClientError], expected: str
) -> None:
    async def body(harness: Harness) -> None:
        async with connect([M2], env=harness.env) as cluster:
            with pytest.raises(kind, match=expected):
                await cluster.tasks.exec(ref, ExecSpec(argv=(argv,)))

    run_scenario(body)


def test_input_in_flight_does_not_mask_error() -> None:
    async def body(harness: Harness) -> None:
        async with connect([M2], env=harness.env) as cluster:
            running = await cluster.tasks.start_exec("t1", ExecSpec(argv=("vi",), has_input=True))
            for _ in range(3):
                await running.send(b"here")
            with pytest.raises(FailedPrecondition, match="vi can't be run"):
                await running.receive()
            await running.close()

    run_scenario(body)


def test_exec_on_unresponsive_node_fails_and_does_not_run_later() -> None:
    async def body(harness: Harness) -> None:
        harness.drops_requests = True
        async with connect([M1], env=harness.env, deadline_s=3.0) as cluster:
            with pytest.raises(Unavailable, match="is not responding"):
                await cluster.tasks.exec("t1", ExecSpec(argv=("echo",)))
        for request in harness.requests:
            harness.runner.start(M1, request)
        await harness.world.eventually("requests are dropped", harness.is_idle, within_s=20.0)
        assert harness.engine.echoes == []

    run_scenario(body)


def test_other_node_cannot_claim_exec_stream() -> None:
    async def body(harness: Harness) -> None:
        harness.drops_requests = True
        client = connect([M1], env=harness.env)
        waiting = harness.env.spawn("run", client.tasks.exec("t1", ExecSpec(argv=("echo",))))
        await harness.world.eventually("requested", lambda: bool(harness.requests), within_s=5.0)
        channel = harness.env.transport.channel(M1)
        stream = await channel.open(programs.RUN, deadline_s=5.0)
        hello = ExecHeader(
            format=EXEC_FORMAT,
            cluster_id=CLUSTER,
            node_id=NodeId("w2"),
            stream_id=harness.requests[0].stream_id,
        )
        await stream.send(codec.encode(ExecWorkerMessage(header=hello)))
        with pytest.raises(CallError) as caught:
            await stream.receive()
        assert caught.value.code is Code.PERMISSION_DENIED
        waiting.cancel()
        await asyncio.wait((waiting,))
        await client.close()
        await channel.close()

    run_scenario(body)


def test_outcome_is_unknown_when_node_dies_during_exec() -> None:
    async def body(harness: Harness) -> None:
        async with connect([M1], env=harness.env) as cluster:
            running = await cluster.tasks.start_exec("t1", ExecSpec(argv=("echo",), has_input=True))
            harness.runner.running.cancel_all()
            with pytest.raises(OutcomeUnknown):
                await running.receive()
            await running.close()

    run_scenario(body)


def test_exec_method_rejects_upgrade_requests() -> None:
    async def body(harness: Harness) -> None:
        package = ReleasePackage(release="2", size_bytes=1, sha256="")
        request = ExecMessage(upgrade=UpgradeRequest(node="w1", package=package))
        channel = harness.env.transport.channel(M1)
        stream = await channel.open(programs.METHOD, deadline_s=5.0)
        await stream.send(codec.encode(request))
        with pytest.raises(CallError) as caught:
            await stream.receive()
        assert caught.value.code is Code.INVALID_ARGUMENT
        await channel.close()

    run_scenario(body)


@pytest.mark.parametrize("address", [M1, M2])
def test_volume_operation_runs_on_node_that_has_the_files(address: str) -> None:
    async def body(harness: Harness) -> None:
        async with connect([address], env=harness.env) as cluster:
            await cluster.volumes.import_("media", [b"a", b"b"])
            await cluster.volumes.import_("data", (), node="w1")
            with pytest.raises(
                FailedPrecondition, match=r"nodes w1, w2 each have separate data.*--node"
            ):
                await cluster.volumes.measure("data")
            with pytest.raises(
                FailedPrecondition, match="node w2 is not ready or does not have the files"
            ):
                await cluster.volumes.measure("media", node="w2")
        assert [(job.action.value, job.volume, job.engine) for job in harness.backup_jobs] == [
            (action, *volume)
            for volume in (("media", "process"), ("data", ""))
            for action in ("stage-archive", "swap", "commit")
        ]

    run_scenario(body)


@pytest.mark.parametrize("is_cancelled", [False, True])
def test_a_volume_is_locked_while_it_is_being_imported(is_cancelled: bool) -> None:
    async def body(harness: Harness) -> None:
        def is_locked() -> bool:
            return any(row.lock for row in harness.execs[0].store.tables.all(Volume))

        async def archive() -> AsyncIterator[bytes]:
            yield bytes(512)
            await uploaded.wait()

        uploaded = asyncio.Event()
        async with connect([M1], env=harness.env) as cluster:
            restore = harness.env.spawn("restore", cluster.volumes.import_("media", archive()))
            await asyncio.sleep(1.0)
            assert is_locked()
            with pytest.raises(FailedPrecondition, match="volume media is being imported"):
                await cluster.volumes.import_("media", [b"b"])
            assert is_locked()
            if is_cancelled:
                restore.cancel()
                await asyncio.sleep(2.0)
            else:
                uploaded.set()
                await restore
            assert not is_locked()

    run_scenario(body)


def test_leader_deletes_shared_volume_files() -> None:
    async def body(harness: Harness) -> None:
        leader, follower = harness.volumes
        volume = leader.store.tables.named(Volume, "media")
        assert volume is not None
        await leader.delete(volume)
        assert harness.jobs == [
            VolumeJob(action=VolumeAction.DELETE, name="media", driver="shared")
        ]
        with pytest.raises(CallError, match="is not the leader"):
            await follower.delete(volume)
        with pytest.raises(CallError, match="'data' is not shared"):
            await leader.delete(replace(volume, name="data", driver=""))
        assert len(harness.jobs) == 1

    run_scenario(body)


@pytest.mark.parametrize("address", [M1, M2])
def test_a_lost_volume_is_restored_where_its_task_can_run(address: str) -> None:
    async def body(harness: Harness) -> None:
        async with connect([address], env=harness.env) as cluster:
            await cluster.volumes.import_("lost", [b"a"])
        # The store is updated before the client gets the response.
        [volume] = [row for row in harness.execs[0].store.tables.all(Volume) if row.name == "lost"]
        assert volume.ledger.losses == []
        assert [(location.slot, location.node_id) for location in volume.ledger.usable] == [
            (1, "w1")
        ]
        # The node creates it for the service's engine.
        assert {(job.volume, job.engine) for job in harness.backup_jobs} == {("lost", "process")}

    run_scenario(body)
