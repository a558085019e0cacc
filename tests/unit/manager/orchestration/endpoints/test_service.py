"""Streaming of endpoint changes to netproxies: immediate when idle, otherwise coalesced."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from typing import Any

import pytest

from skep.api import codec
from skep.domain.base import ClusterId, NodeId, ServiceId, Struct, TaskId, replace
from skep.domain.ingress import ROUTER
from skep.domain.messages.control import WatchAction
from skep.domain.messages.endpoints import (
    ENDPOINT_FORMAT,
    Diagnosis,
    EndpointUpdate,
    FollowRequest,
    NetproxyApplied,
    NetproxyMessage,
    ServiceEndpoints,
)
from skep.domain.messages.managers import CopyVerdict
from skep.domain.messages.netproxy_errors import (
    all_ports_error,
    port_error,
)
from skep.domain.rows.nodes import NodeState
from skep.domain.rows.objects import Object
from skep.domain.rows.positions import StatePosition
from skep.domain.rows.states import TaskState
from skep.domain.spec.container import ContainerSpec
from skep.domain.spec.service import Port
from skep.errors import CallError, Code, StreamBroken
from skep.manager.database.store.core.command import Change
from skep.manager.database.store.core.tables import Tables
from skep.manager.orchestration.endpoints.core.errors import ERRORS_LIMIT, OVERFLOW, limit_errors
from skep.manager.orchestration.endpoints.core.reverts import REGISTRATION_S
from skep.manager.orchestration.endpoints.service import (
    COALESCE_S,
    NODE_STREAMS_LIMIT,
    EndpointServer,
)
from skep.runtime.env import Env
from tests.support.simulated import in_simulation
from tests.unit.manager.build import node, service, service_spec, task
from tests.unit.manager.streams import FakeStream

CLUSTER = ClusterId("c1")


class FakeStore:
    """A fake store with tables and one subscriber."""

    def __init__(self) -> None:
        self.tables, self.version = Tables(), 1
        self._row = service()
        self.tables.put(self._row)
        self._subscriber: Callable[[list[Change]], None] = lambda _: None
        self.has_caught_up = True
        self.position = StatePosition()

    def contains(self, position: StatePosition) -> bool:
        """See `Store.contains`."""
        return True

    def subscribe(self, subscriber: Callable[[list[Change]], None]) -> None:
        self._subscriber = subscriber

    def commit(self) -> None:
        """Commit a change to the service's published port."""
        old, self.version = self._row, self.version + 1
        self._row = replace(old, ports=(Port(target=80, published=8000 + self.version),))
        self.put(self._row, old)

    def put(self, row: Object, old: Object) -> None:
        self.tables.put(row)
        self._subscriber([Change(self.version, WatchAction.UPDATE, row, old)])


def versions_sent(stream: FakeStream) -> list[int]:
    """Return the versions sent to a netproxy, ignoring keepalives."""
    updates = stream.messages(EndpointUpdate)
    return [update.version for update in updates if update.services or update.is_complete]


def follow(env: Env, server: EndpointServer, node: str) -> FakeStream:
    return open_stream(env, server, "", node)[0]


def open_stream(
    env: Env, server: EndpointServer, instance: str, node: str = "n1", **fields: Any
) -> tuple[FakeStream, asyncio.Task[None]]:
    """Open a netproxy stream, and return it with the task that serves it."""
    stream = FakeStream()
    hello = FollowRequest(
        format=ENDPOINT_FORMAT,
        cluster_id=CLUSTER,
        node_id=NodeId(node),
        instance_id=instance,
        **fields,
    )
    stream.deliver(NetproxyMessage(follow=hello))
    return stream, env.spawn(node, server.serve(stream))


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
        assert [entry.instance_id for entry in server.progress()] == ["alive"]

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
        assert [progress.errors for progress in server.progress()] == [(*errors[:3], errors[-1])]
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
        assert {"next", "other"} <= {progress.instance_id for progress in server.progress()}

    in_simulation(run)
