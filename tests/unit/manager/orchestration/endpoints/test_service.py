"""Streaming of endpoint changes to netproxies: immediate when idle, otherwise coalesced."""

from __future__ import annotations

import asyncio
import contextlib

import pytest

from skep.api import codec
from skep.domain.base import NodeId, ServiceId, StackId, Struct, TaskId, replace
from skep.domain.ingress import ROUTER
from skep.domain.messages.endpoints import (
    Diagnosis,
    EndpointUpdate,
    NetproxyApplied,
    NetproxyMessage,
    ServiceEndpoints,
)
from skep.domain.messages.managers import AppliedVersion, CopyVerdict
from skep.domain.messages.netproxy_errors import (
    all_ports_error,
    port_error,
)
from skep.domain.rows.nodes import NodeState
from skep.domain.rows.releases import Release, ReleaseKind, SpecChange
from skep.domain.rows.stacks import Stack
from skep.domain.rows.states import TaskState
from skep.domain.rows.updates import StackUpdate, UpdateState
from skep.domain.spec.container import ContainerSpec
from skep.domain.spec.service import Port, StackSpec
from skep.errors import CallError, Code, StreamBroken
from skep.manager.orchestration.endpoints.core.errors import ERRORS_LIMIT, OVERFLOW, limit_errors
from skep.manager.orchestration.endpoints.core.feed import Recipient
from skep.manager.orchestration.endpoints.core.reverts import REGISTRATION_S
from skep.manager.orchestration.endpoints.service import (
    COALESCE_S,
    KEEPALIVE_S,
    NODE_STREAMS_LIMIT,
    UPDATES_AT_ONCE,
    EndpointServer,
)
from skep.runtime.env import Env
from tests.support.simulated import in_simulation
from tests.unit.manager.build import node, service, service_spec, task
from tests.unit.manager.orchestration.endpoints.feeds import (
    ON_NET1,
    network,
    on_networks,
    serving_task,
)
from tests.unit.manager.orchestration.endpoints.servers import (
    CLUSTER,
    FakeStore,
    follow,
    open_stream,
    versions_sent,
)
from tests.unit.manager.streams import FakeStream


def test_first_change_is_sent_immediately_and_later_changes_are_coalesced() -> None:
    async def run(env: Env) -> None:
        store = FakeStore()
        server = EndpointServer(env, store, CLUSTER)
        server.start()
        stream = follow(env, server, "w1")
        await asyncio.sleep(1.0)
        assert versions_sent(stream) == [1]
        store.commit()
        await asyncio.sleep(COALESCE_S / 10)
        assert versions_sent(stream) == [1, 2]
        for _ in range(5):
            store.commit()
            await asyncio.sleep(COALESCE_S / 10)
        assert versions_sent(stream) == [1, 2]
        await asyncio.sleep(COALESCE_S)
        assert versions_sent(stream) == [1, 2, 7]

    in_simulation(run)


def acknowledge(stream: FakeStream, version: int) -> None:
    stream.deliver(NetproxyMessage(applied=NetproxyApplied(version=version)))


def test_only_the_audience_is_woken_and_reported_as_behind() -> None:
    async def run(env: Env) -> None:
        store = FakeStore()
        store.tables.put(on_networks(service(), "net1"))
        store.tables.put(network(1, 4097))
        store.tables.put(first := serving_task("t1", attachments=ON_NET1))
        server = EndpointServer(env, store, CLUSTER)
        server.start()
        member, other = follow(env, server, "n1"), follow(env, server, "n2")
        await asyncio.sleep(0.1)
        assert [item.version for item in server.progress().behind] == [0, 0]
        acknowledge(member, 1)
        acknowledge(other, 1)
        await asyncio.sleep(0.1)
        count, idle = len(other.messages(EndpointUpdate)), server.progress()
        assert idle.behind == ()

        store.version = 2
        store.put(serving_task("t1", attachments=ON_NET1, address="other"), first)
        behind = replace(idle, version=2, behind=(AppliedVersion(node_id=NodeId("n1"), version=1),))
        assert server.progress() == behind
        await asyncio.sleep(0.1)
        assert len(other.messages(EndpointUpdate)) == count
        # A keepalive advances the version, but is no substitute for the acknowledgment.
        await asyncio.sleep(KEEPALIVE_S)
        for stream in (member, other):
            last = stream.messages(EndpointUpdate)[-1]
            assert (last.version, last.is_keepalive) == (2, True)
        assert server.progress() == behind
        # A leader of 0.4.0 reads only these versions.
        assert {n.node_id: n.version for n in server.list_netproxies()} == {"n1": 1, "n2": 2}
        acknowledge(member, 2)
        await asyncio.sleep(0.1)
        assert server.progress() == replace(idle, version=2)

    in_simulation(run)


def test_updates_for_a_large_audience_take_turns_until_their_keepalives(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    interval_s = KEEPALIVE_S / 10
    monkeypatch.setattr("skep.manager.orchestration.endpoints.service.COALESCE_S", interval_s)

    async def run(env: Env) -> None:
        store = FakeStore()
        server = EndpointServer(env, store, CLUSTER)
        server.start()
        streams = [follow(env, server, f"n{number}") for number in range(20 * UPDATES_AT_ONCE)]

        def count_current() -> int:
            return sum(versions_sent(stream)[-1] == store.version for stream in streams)

        await asyncio.sleep(interval_s)
        store.commit()
        await asyncio.sleep(2.5 * interval_s)
        assert count_current() == 3 * UPDATES_AT_ONCE
        await asyncio.sleep(KEEPALIVE_S - 3 * interval_s)
        assert count_current() == len(streams)

    in_simulation(run)


def test_refusal_ends_with_its_release_although_no_service_changes() -> None:
    async def run(env: Env) -> None:
        store, stack_id = FakeStore(), StackId("k1")
        rule = ("traefik.http.routers.a.rule", "Host(`a`)")
        login = ("traefik.http.middlewares.login.basicauth.users", "admin:x")
        labels = (login, ("traefik.http.routers.a.middlewares", "login"), rule)
        change = SpecChange(name="admin", before=service_spec("admin", labels=labels), revision=1)
        status = StackUpdate(state=UpdateState.UPDATING, revision=2)
        release = Release(
            id="r1",
            stack_id=stack_id,
            kind=ReleaseKind.UPDATE,
            number=2,
            changes=(change,),
            status=status,
        )
        broader = service_spec(labels=((rule[0], "Host(`a`) && PathPrefix(`/b`)"),))
        stack = Stack(id=stack_id, name="shop", spec=StackSpec(name="shop"))
        for row in (stack, release, service(spec=broader, stack_id=stack_id)):
            store.tables.put(row)
        server = EndpointServer(env, store, CLUSTER)
        server.start()

        def list_names() -> set[str]:
            (frame,) = server.feed.update_since(0, Recipient(NodeId("n1"), has_router=True))
            return {item.name for item in codec.decode(EndpointUpdate, frame).services}

        assert "shop/refusals" in list_names()
        store.put(replace(release, status=replace(status, state=UpdateState.COMPLETED)), release)
        assert "shop/refusals" not in list_names()

    in_simulation(run)


def test_service_is_encoded_once_for_nodes_with_the_same_view(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def run(env: Env) -> None:
        store = FakeStore()
        server = EndpointServer(env, store, CLUSTER)
        server.start()
        streams = [follow(env, server, node) for node in ("w1", "w2", "w3")]
        await asyncio.sleep(1.0)
        encoded: list[Struct] = []
        encode = codec.encode

        def recording_encode(of: Struct) -> bytes:
            encoded.append(of)
            return encode(of)

        with monkeypatch.context() as patch:
            patch.setattr(codec, "encode", recording_encode)
            store.commit()
            await asyncio.sleep(COALESCE_S / 10)
        assert [versions_sent(stream) for stream in streams] == [[1, 2]] * 3
        assert len([message for message in encoded if isinstance(message, ServiceEndpoints)]) == 1

    in_simulation(run)


def test_router_labels_are_sent_only_to_nodes_with_a_router() -> None:
    async def run(env: Env) -> None:
        store = FakeStore()
        labels = (("traefik.http.routers.a.rule", "Host(`a`)"),)
        routed = service(
            "s2",
            "s2",
            spec=replace(service_spec("s2"), labels=labels),
            ports=(Port(target=80, published=80),),
        )
        router = replace(service_spec("s3"), labels=((ROUTER, ""),))
        running = replace(router.task.run, container=ContainerSpec(network_mode="host"))
        router = replace(router, task=replace(router.task, run=running))
        first = task("t1", TaskState.RUNNING, service_id=ServiceId("s3"), node_id=NodeId("with"))
        for row in (routed, service("s3", "s3", spec=router), first):
            store.tables.put(row)
        server = EndpointServer(env, store, CLUSTER)
        server.start()
        streams = [follow(env, server, node) for node in ("with", "without")]

        def has_labels() -> list[bool]:
            """Return whether each of the two netproxies has the labels."""
            results = []
            for stream in streams:
                updates = stream.messages(EndpointUpdate)
                services = [entry for update in updates for entry in update.services]
                last = next(entry for entry in services[::-1] if entry.service_id == "s2")
                results.append(bool(last.router_labels))
            return results

        await asyncio.sleep(1.0)
        assert has_labels() == [True, False]
        store.put(replace(first, id=TaskId("t2"), node_id=NodeId("without")), first)
        await asyncio.sleep(1.0)
        assert has_labels() == [True, True]
        # A netproxy that already has the labels does not get them again.
        reconnected, _ = open_stream(env, server, "x", "with", applied_version=1, has_labels=True)
        await asyncio.sleep(1.0)
        assert not any(update.services for update in reconnected.messages(EndpointUpdate))

    in_simulation(run)


def test_manager_addresses_are_sent_initially_and_on_change() -> None:
    async def run(env: Env) -> None:
        server = EndpointServer(env, FakeStore(), CLUSTER)
        server.start()
        server.set_managers(("m1:1",))
        stream = follow(env, server, "w1")
        await asyncio.sleep(3.0)
        server.set_managers(("m1:1", "m2:1"))
        await asyncio.sleep(3.0)
        sent = [update.managers for update in stream.messages(EndpointUpdate) if update.managers]
        assert sent == [("m1:1",), ("m1:1", "m2:1")]

    in_simulation(run)


def test_lost_nodes_are_sent_initially_and_on_change() -> None:
    async def run(env: Env) -> None:
        store = FakeStore()
        up, down = node("n1", state=NodeState.READY), node("n2", state=NodeState.DOWN)
        store.tables.put(up)
        store.tables.put(down)
        server = EndpointServer(env, store, CLUSTER)
        server.start()
        stream = follow(env, server, "w1")
        await asyncio.sleep(1.0)
        store.put(replace(up, state=NodeState.DOWN), up)
        await asyncio.sleep(1.0)
        store.commit()
        await asyncio.sleep(3.0)
        sent = [update.lost.node_ids for update in stream.messages(EndpointUpdate) if update.lost]
        assert sent == [(down.id,), (up.id, down.id)]

    in_simulation(run)


def test_manager_that_starts_without_quorum_sends_no_endpoints() -> None:
    """Its store is still empty, so netproxies would close all published ports."""

    async def run(env: Env) -> None:
        store = FakeStore()
        server = EndpointServer(env, store, CLUSTER)
        server.start()
        store.has_caught_up = False
        stream, served = open_stream(env, server, "early")
        with pytest.raises(CallError, match="not reached a leader since it started") as caught:
            await served
        assert (caught.value.code, versions_sent(stream)) == (Code.UNAVAILABLE, [])
        store.has_caught_up = True
        first, _ = open_stream(env, server, "first")
        await asyncio.sleep(1.0)
        # After catching up once, it keeps serving its last known state.
        store.has_caught_up = False
        second, _ = open_stream(env, server, "second")
        await asyncio.sleep(1.0)
        assert versions_sent(first) == versions_sent(second) == [1]

    in_simulation(run)


def test_manager_without_a_leader_never_replaces_newer_endpoints(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def run(env: Env) -> None:
        store = FakeStore()
        store.tables.put(node())
        monkeypatch.setattr(store, "contains", lambda _: False)
        server = EndpointServer(env, store, CLUSTER)
        server.has_leader = lambda: False
        server.start()
        for _ in range(2):
            stream, served = open_stream(env, server, "newer")
            with pytest.raises(CallError):
                await served
            assert not versions_sent(stream)
            await asyncio.sleep(2 * REGISTRATION_S)

    in_simulation(run)


def test_duplicate_is_rejected_and_original_keeps_streaming() -> None:
    async def run(env: Env) -> None:
        store = FakeStore()
        server = EndpointServer(env, store, CLUSTER)
        server.start()
        own, own_served = open_stream(env, server, "own")
        _, copy_served = open_stream(env, server, "copy")
        await asyncio.sleep(1.0)
        server.handle_duplicates(CopyVerdict(refused=("copy",)))
        for served in (copy_served, open_stream(env, server, "copy")[1]):
            with pytest.raises(
                CallError, match="another netproxy is already running with the ID of node n1"
            ) as caught:
                await served
            assert caught.value.code is Code.ALREADY_EXISTS
        store.commit()
        await asyncio.sleep(1.0)
        assert versions_sent(own)[-1] == store.version
        assert not own_served.done()

    in_simulation(run)


def test_contested_netproxy_that_does_not_respond_is_disconnected() -> None:
    async def run(env: Env) -> None:
        server = EndpointServer(env, FakeStore(), CLUSTER)
        server.start()
        _, dead_served = open_stream(env, server, "dead")
        alive, _ = open_stream(env, server, "alive")
        await asyncio.sleep(1.0)
        server.handle_duplicates(CopyVerdict(contested=(NodeId("n1"),)))
        await asyncio.sleep(1.0)
        (ping,) = (update.query for update in alive.messages(EndpointUpdate) if update.query)
        assert ping.is_ping
        response = Diagnosis(
            query_id=ping.id,
            node_id=NodeId("n1"),
            plane="",
            held_version=1,
            applied_version=1,
        )
        alive.deliver(NetproxyMessage(diagnosis=response))
        with contextlib.suppress(StreamBroken):
            await dead_served
        assert [entry.instance_id for entry in server.list_netproxies()] == ["alive"]

    in_simulation(run)


def test_stored_and_logged_netproxy_errors_are_limited(caplog: pytest.LogCaptureFixture) -> None:
    async def run(env: Env) -> None:
        server = EndpointServer(env, FakeStore(), CLUSTER)
        server.start()
        stream, served = open_stream(env, server, "own")
        errors = (
            *(all_ports_error(str(number)) for number in range(5000)),
            port_error("web", 80, "taken"),
        )
        stream.deliver(NetproxyMessage(applied=NetproxyApplied(version=1, errors=errors)))
        await asyncio.sleep(1.0)
        assert [progress.errors for progress in server.list_netproxies()] == [
            (*errors[:3], errors[-1])
        ]
        assert not served.done()

    in_simulation(run)
    assert len(caplog.text) < 1000
    limited = limit_errors(port_error(f"web{number}", 80, "taken") for number in range(5000))
    assert (len(limited), limited[-1]) == (ERRORS_LIMIT + 1, OVERFLOW)


def test_a_node_has_a_limited_number_of_streams() -> None:
    async def run(env: Env) -> None:
        server = EndpointServer(env, FakeStore(), CLUSTER)
        server.start()
        served = [open_stream(env, server, str(n))[1] for n in range(NODE_STREAMS_LIMIT)]
        await asyncio.sleep(1.0)
        with pytest.raises(CallError, match="netproxy streams"):
            await env.clock.within(1.0, open_stream(env, server, "excess")[1])
        served[0].cancel()
        await asyncio.sleep(1.0)
        open_stream(env, server, "next")
        open_stream(env, server, "other", "n2")
        await asyncio.sleep(1.0)
        assert {"next", "other"} <= {progress.instance_id for progress in server.list_netproxies()}

    in_simulation(run)
