"""Tests for the whole netproxy with in-memory managers: watching, failover and restarts."""

from __future__ import annotations

import asyncio

import pytest

from skep.domain.base import decoder, encode, replace
from skep.domain.messages.endpoints import EndpointUpdate, NetproxyApplied, RouterFiles
from skep.domain.messages.netproxy_errors import (
    NetproxyError,
)
from skep.netproxy.core.snapshot import ClusterSnapshot
from skep.netproxy.endpoint_watcher.actor import RootDropped
from skep.netproxy.endpoint_watcher.core.selector import SILENCE_LIMIT_S
from skep.netproxy.endpoint_watcher.saved import STATE_FILE, SavedState
from tests.unit.netproxy.support import (
    LOOPS,
    FakeManager,
    FakeTask,
    MemoryDisk,
    Netproxy,
    WatchSession,
    cluster,
    eventually,
    fresh_host,
    full_snapshot,
    publish,
    request_name,
    run,
    service,
)

pytestmark = pytest.mark.parametrize("loop", LOOPS)


@pytest.mark.slow
def test_version_is_acknowledged_once_applied(loop: str) -> None:
    async def scenario() -> None:
        async with cluster("a") as (manager, [a]):
            task = await FakeTask("t1", "a").start()
            conversation = await manager.wait_for_watcher("a")
            assert conversation.hello == 0
            seen: list[tuple[int, int]] = []
            apply = a.plane.apply

            async def slow(snapshot: object) -> tuple[NetproxyError, ...]:
                # Anything acknowledged during the apply must be an older version.
                for _ in range(20):
                    await asyncio.sleep(0)
                seen.extend((5, ack.version) for ack in conversation.applied)
                return await apply(snapshot)  # type: ignore[arg-type]

            a.plane.apply = slow  # type: ignore[method-assign]
            await conversation.send(full_snapshot(5, service(task), nodes=(a,)))
            await conversation.wait_for_ack(5)
            assert seen == []
            assert conversation.applied == [NetproxyApplied(version=5)]
            assert await request_name(a.ingress()) == "t1"
            await conversation.send(EndpointUpdate(from_version=5, version=8))
            await conversation.wait_for_ack(8)
            await task.stop()

    run(loop, scenario())


@pytest.mark.slow
def test_frames_during_a_slow_apply_are_merged_and_keep_their_order(loop: str) -> None:
    async def scenario() -> None:
        async with cluster("a") as (manager, [a]):
            conversation = await manager.wait_for_watcher("a")
            apply, resumed, versions = a.plane.apply, asyncio.Event(), list[int]()

            async def stuck(snapshot: ClusterSnapshot) -> tuple[NetproxyError, ...]:
                versions.append(snapshot.version)
                await resumed.wait()
                return await apply(snapshot)

            a.plane.apply = stuck  # type: ignore[method-assign]
            a.route = lambda files: versions.append(0)  # type: ignore[method-assign]
            for version in range(5, 10):
                row = replace(service(), name=f"web{version}")
                await conversation.send(full_snapshot(version, row, nodes=(a,)))
                if version == 7:
                    files = EndpointUpdate(from_version=7, version=7, router=RouterFiles())
                    await conversation.send(files)
            await eventually(lambda: a.progress.held_version == 9)
            resumed.set()
            await conversation.wait_for_ack(9)
            assert versions == [5, 9, 0]

    run(loop, scenario())


@pytest.mark.slow
def test_gap_opens_a_new_stream_that_requests_a_full_snapshot(loop: str) -> None:
    async def scenario() -> None:
        async with cluster("a") as (manager, [a]):
            task = await FakeTask("t1", "a").start()
            await publish(manager, [a], full_snapshot(5, service(), nodes=(a,)))
            first = await manager.wait_for_watcher("a")
            await first.send(EndpointUpdate(from_version=7, version=8))
            second = await manager.wait_for_watcher("a", 1)
            assert second.hello == 0
            await eventually(lambda: first.is_closed)
            await second.send(full_snapshot(8, service(task), nodes=(a,)))
            await second.wait_for_ack(8)
            assert await request_name(a.ingress()) == "t1"
            await task.stop()

    run(loop, scenario())


@pytest.mark.slow
def test_unreadable_frame_opens_a_new_stream(loop: str) -> None:
    async def scenario() -> None:
        async with cluster("a") as (manager, [a]):
            await publish(manager, [a], full_snapshot(5, service(), nodes=(a,)))
            first = await manager.wait_for_watcher("a")
            await first.stream.send(b"\xff\xff\xff")
            second = await manager.wait_for_watcher("a", 1)
            assert second.hello == 5

    run(loop, scenario())


@pytest.mark.slow
def test_fails_over_to_another_manager(loop: str) -> None:
    async def scenario() -> None:
        managers = {"m:1": FakeManager(), "m:2": FakeManager()}

        async def greet(conversation: WatchSession) -> None:
            if not conversation.hello:
                await conversation.send(full_snapshot(5, service()))

        for manager in managers.values():
            manager.greeting = greet
        async with Netproxy("a", managers) as a:
            await eventually(lambda: a.progress.applied_version == 5)
            [first] = [m for m in managers.values() if m.conversations]
            [other] = [m for m in managers.values() if m is not first]
            first.is_up = False
            await first.conversations[0].stream.close()
            second = await other.wait_for_watcher("a")
            assert second.hello == 5
            await second.send(EndpointUpdate(from_version=5, version=6))
            await second.wait_for_ack(6)

    run(loop, scenario())


@pytest.mark.slow
def test_reconnects_when_a_root_ca_is_no_longer_trusted(loop: str) -> None:
    async def scenario() -> None:
        async with cluster("a") as (manager, [a]):
            await publish(manager, [a], full_snapshot(5, service(), nodes=(a,)))
            first = await manager.wait_for_watcher("a")
            await a.mailbox.put(RootDropped())
            second = await manager.wait_for_watcher("a", 1)
            assert second.hello == 5
            await eventually(lambda: first.is_closed)

    run(loop, scenario())


def test_disconnects_from_unresponsive_manager(loop: str) -> None:
    async def scenario() -> None:
        manager = FakeManager()
        async with Netproxy("a", {"m:1": manager}) as a:
            first = await manager.wait_for_watcher("a")
            await first.send(full_snapshot(5, service()))
            await first.wait_for_ack(5)
            a.clock.skip(SILENCE_LIMIT_S)
            second = await manager.wait_for_watcher("a", 1)
            assert second.hello == 5
            assert first.is_closed

    run(loop, scenario())


@pytest.mark.slow
def test_stays_connected_to_manager_that_sends_keepalives(loop: str) -> None:
    async def scenario() -> None:
        manager = FakeManager()
        async with Netproxy("a", {"m:1": manager}) as a:
            first = await manager.wait_for_watcher("a")
            await first.send(full_snapshot(5, service()))
            await first.wait_for_ack(5)
            for _ in range(10):
                await first.send(EndpointUpdate(from_version=5, version=5))
                await first.stream.until_read()
                a.clock.skip(0.9 * SILENCE_LIMIT_S)
            assert len(manager.conversations) == 1
            assert len(first.applied) == 1

    run(loop, scenario())


@pytest.mark.slow
def test_restart_without_managers_serves_from_disk(loop: str) -> None:
    async def scenario() -> None:
        disk, host, manager = MemoryDisk(), fresh_host(), FakeManager()
        task = await FakeTask("t1", "a").start()
        async with Netproxy("a", {"m:1": manager}, disk, host) as a:
            await publish(manager, [a], full_snapshot(5, service(), nodes=(a,)))
            # Two updates in quick succession: the second must not be lost in the interval between
            # saves.
            await publish(manager, [a], full_snapshot(6, service(task), nodes=(a,)))
        manager.is_up = False
        async with Netproxy("a", {"m:1": manager}, disk, host) as a:
            await eventually(lambda: a.progress.applied_version == 6)
            assert await request_name(a.ingress()) == "t1"
            manager.is_up = True
            conversation = await manager.wait_for_watcher("a", 1)
            assert conversation.hello == 6
        await task.stop()

    run(loop, scenario())


def test_state_of_an_earlier_release_is_replaced_in_full(loop: str) -> None:
    async def scenario() -> None:
        disk, host, manager = MemoryDisk(), fresh_host(), FakeManager()
        async with Netproxy("a", {"m:1": manager}, disk, host) as a:
            await publish(manager, [a], full_snapshot(5, service(), nodes=(a,)))
        saved = decoder(SavedState)(disk.read(STATE_FILE) or b"")
        await disk.replace(STATE_FILE, encode(replace(saved, has_readiness=False)))
        async with Netproxy("a", {"m:1": manager}, disk, host) as a:
            conversation = await manager.wait_for_watcher("a", 1)
            assert (a.progress.applied_version, conversation.hello) == (5, 0)

    run(loop, scenario())


@pytest.mark.slow
def test_discovers_managers_added_after_initial_configuration(loop: str) -> None:
    async def scenario() -> None:
        disk, old, new = MemoryDisk(), FakeManager(), FakeManager()
        managers = {"m:1": old}
        async with Netproxy("a", managers, disk) as a:
            await publish(old, [a], full_snapshot(5, service(), nodes=(a,)))
            update = EndpointUpdate(from_version=5, version=5, managers=("m:2",))
            await (await old.wait_for_watcher("a")).send(update)
            await publish(old, [a], full_snapshot(6, service(), nodes=(a,)))
        old.is_up = False
        async with Netproxy("a", managers, disk) as a:
            a.managers["m:2"] = new
            assert (await new.wait_for_watcher("a")).hello == 6

    run(loop, scenario())


@pytest.mark.slow
@pytest.mark.parametrize("node_id", ["a", "b"])
def test_unusable_saved_state_is_ignored(loop: str, node_id: str) -> None:
    async def scenario() -> None:
        disk, manager = MemoryDisk(), FakeManager()
        if node_id == "a":
            disk.files["endpoints"] = b"\xc1 not msgpack"
        else:
            async with Netproxy("a", {"m:1": manager}, disk) as a:
                await publish(manager, [a], full_snapshot(5, service(), nodes=(a,)))
        async with Netproxy(node_id, {"m:1": manager}, disk) as fresh:
            conversation = await manager.wait_for_watcher(node_id)
            assert conversation.hello == 0
            await publish(manager, [fresh], full_snapshot(6, service(), nodes=(fresh,)))

    run(loop, scenario())


@pytest.mark.slow
def test_crashed_actor_restarts_from_disk_without_dropping_connections(loop: str) -> None:
    async def scenario() -> None:
        async with cluster("a") as (manager, [a]):
            task = await FakeTask("t1", "a").start()
            await publish(manager, [a], full_snapshot(5, service(task), nodes=(a,)))
            reader, writer = await asyncio.open_connection(*a.ingress())
            assert await reader.readline() == b"t1\n"
            await eventually(lambda: a.disk.files)
            apply = a.plane.apply

            async def fail(_: object) -> tuple[NetproxyError, ...]:
                a.plane.apply = apply  # type: ignore[method-assign]
                raise RuntimeError("a bug")

            a.plane.apply = fail  # type: ignore[method-assign, assignment]
            first = await manager.wait_for_watcher("a")
            await first.send(full_snapshot(6, nodes=(a,)))
            second = await manager.wait_for_watcher("a", 1)
            # The actor had received version 6 and may or may not have saved it before crashing.
            assert second.hello in (5, 6)
            await second.send(full_snapshot(7, service(task), nodes=(a,)))
            await second.wait_for_ack(7)
            writer.write(b"still here\n")
            assert await reader.readline() == b"still here\n"
            writer.close()
            await writer.wait_closed()
            assert await request_name(a.ingress()) == "t1"
            assert a.supervisor.restarts == {"follow": 1}
            await task.stop()

    run(loop, scenario())
