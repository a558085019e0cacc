"""When changes of endpoints travel to netproxies: at once after a quiet moment, else together."""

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
from skep.domain.rows.nodes import NodeState
from skep.domain.rows.objects import Object
from skep.domain.rows.states import TaskState
from skep.domain.spec.container import ContainerSpec
from skep.domain.spec.service import Port
from skep.errors import CallError, Code, StreamBroken
from skep.manager.endpoints.core.errors import ERRORS_LIMIT, OVERFLOW, limit_errors
from skep.manager.endpoints.service import COALESCE_S, NODE_STREAMS_LIMIT, EndpointServer
from skep.manager.store.core.command import Change
from skep.manager.store.core.tables import Tables
from skep.runtime.env import Env
from tests.support.simulated import in_simulation
from tests.unit.manager.build import node, service, service_spec, task
from tests.unit.manager.streams import FakeStream

CLUSTER = ClusterId("c1")


class Rows:
    """Stands for the store: its tables, and who follows its commits."""

    def __init__(self) -> None:
        self.tables, self.version = Tables(), 1
        self._row = service()
        self.tables.put(self._row)
        self._follower: Callable[[list[Change]], None] = lambda _: None
        self.has_caught_up = True

    def subscribe(self, follower: Callable[[list[Change]], None]) -> None:
        self._follower = follower

    def commit(self) -> None:
        """A change of the service's word."""
        old, self.version = self._row, self.version + 1
        self._row = replace(old, ports=(Port(target=80, published=8000 + self.version),))
        self.put(self._row, old)

    def put(self, row: Object, old: Object) -> None:
        self.tables.put(row)
        self._follower([Change(self.version, WatchAction.UPDATE, row, old)])


def versions_sent(stream: FakeStream) -> list[int]:
    """The versions that a netproxy was sent, without signs of life."""
    updates = stream.messages(EndpointUpdate)
    return [each.version for each in updates if each.services or each.is_complete]


def follow(env: Env, server: EndpointServer, node: str) -> FakeStream:
    return open_stream(env, server, "", node)[0]


def open_stream(
    env: Env, server: EndpointServer, instance: str, node: str = "n1", **more: Any
) -> tuple[FakeStream, asyncio.Task[None]]:
    """A netproxy's stream, and how it is served."""
    stream = FakeStream()
    hello = FollowRequest(
        format=ENDPOINT_FORMAT,
        cluster_id=CLUSTER,
        node_id=NodeId(node),
        instance_id=instance,
        **more,
    )
    stream.deliver(NetproxyMessage(follow=hello))
    return stream, env.spawn(node, server.serve(stream))


def test_the_first_change_travels_at_once_and_those_after_it_together() -> None:
    async def run(env: Env) -> None:
        rows = Rows()
        server = EndpointServer(env, rows, CLUSTER)
        server.start()
        stream = follow(env, server, "w1")
        await asyncio.sleep(1.0)
        assert versions_sent(stream) == [1]
        rows.commit()
        await asyncio.sleep(COALESCE_S / 10)
        assert versions_sent(stream) == [1, 2]
        for _ in range(5):
            rows.commit()
            await asyncio.sleep(COALESCE_S / 10)
        assert versions_sent(stream) == [1, 2]
        await asyncio.sleep(COALESCE_S)
        assert versions_sent(stream) == [1, 2, 7]

    in_simulation(run)


def test_a_service_is_encoded_once_for_all_nodes_that_need_the_same_of_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def run(env: Env) -> None:
        rows = Rows()
        server = EndpointServer(env, rows, CLUSTER)
        server.start()
        streams = [follow(env, server, node) for node in ("w1", "w2", "w3")]
        await asyncio.sleep(1.0)
        encoded: list[Struct] = []
        encode = codec.encode

        def noting(of: Struct) -> bytes:
            encoded.append(of)
            return encode(of)

        with monkeypatch.context() as patch:
            patch.setattr(codec, "encode", noting)
            rows.commit()
            await asyncio.sleep(COALESCE_S / 10)
        assert [versions_sent(stream) for stream in streams] == [[1, 2]] * 3
        assert len([each for each in encoded if isinstance(each, ServiceEndpoints)]) == 1

    in_simulation(run)


def test_labels_for_the_router_go_only_to_nodes_with_one() -> None:
    async def run(env: Env) -> None:
        rows = Rows()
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
            rows.tables.put(row)
        server = EndpointServer(env, rows, CLUSTER)
        server.start()
        streams = [follow(env, server, node) for node in ("with", "without")]

        def known() -> list[bool]:
            """Whether each of the two has the labels."""
            held = []
            for stream in streams:
                updates = stream.messages(EndpointUpdate)
                services = [each for update in updates for each in update.services]
                last = next(each for each in services[::-1] if each.service_id == "s2")
                held.append(bool(last.router_labels))
            return held

        await asyncio.sleep(1.0)
        assert known() == [True, False]
        rows.put(replace(first, id=TaskId("t2"), node_id=NodeId("without")), first)
        await asyncio.sleep(1.0)
        assert known() == [True, True]
        # Which one has them already is sent nothing again.
        again, _ = open_stream(env, server, "x", "with", applied_version=1, has_labels=True)
        await asyncio.sleep(1.0)
        assert not any(each.services for each in again.messages(EndpointUpdate))

    in_simulation(run)


def test_netproxies_are_sent_the_managers_addresses_at_first_and_when_they_change() -> None:
    async def run(env: Env) -> None:
        server = EndpointServer(env, Rows(), CLUSTER)
        server.start()
        server.set_managers(("m1:1",))
        stream = follow(env, server, "w1")
        await asyncio.sleep(3.0)
        server.set_managers(("m1:1", "m2:1"))
        await asyncio.sleep(3.0)
        sent = [each.managers for each in stream.messages(EndpointUpdate) if each.managers]
        assert sent == [("m1:1",), ("m1:1", "m2:1")]

    in_simulation(run)


def test_netproxies_are_sent_the_lost_nodes_at_first_and_when_they_change() -> None:
    async def run(env: Env) -> None:
        rows = Rows()
        up, down = node("n1", state=NodeState.READY), node("n2", state=NodeState.DOWN)
        rows.tables.put(up)
        rows.tables.put(down)
        server = EndpointServer(env, rows, CLUSTER)
        server.start()
        stream = follow(env, server, "w1")
        await asyncio.sleep(1.0)
        rows.put(replace(up, state=NodeState.DOWN), up)
        await asyncio.sleep(1.0)
        rows.commit()
        await asyncio.sleep(3.0)
        sent = [each.lost.node_ids for each in stream.messages(EndpointUpdate) if each.lost]
        assert sent == [(down.id,), (up.id, down.id)]

    in_simulation(run)


def test_a_manager_that_starts_without_a_majority_sends_no_endpoints() -> None:
    """Its store is empty until then, and netproxies would close all published ports."""

    async def run(env: Env) -> None:
        rows = Rows()
        server = EndpointServer(env, rows, CLUSTER)
        server.start()
        rows.has_caught_up = False
        stream, served = open_stream(env, server, "early")
        with pytest.raises(CallError, match="not reached a leader since it started") as caught:
            await served
        assert (caught.value.code, versions_sent(stream)) == (Code.UNAVAILABLE, [])
        rows.has_caught_up = True
        first, _ = open_stream(env, server, "first")
        await asyncio.sleep(1.0)
        # What it has is still the newest that anybody knows.
        rows.has_caught_up = False
        second, _ = open_stream(env, server, "second")
        await asyncio.sleep(1.0)
        assert versions_sent(first) == versions_sent(second) == [1]

    in_simulation(run)


def test_a_duplicate_is_refused_with_a_reason_and_the_other_one_goes_on() -> None:
    async def run(env: Env) -> None:
        rows = Rows()
        server = EndpointServer(env, rows, CLUSTER)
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
        rows.commit()
        await asyncio.sleep(1.0)
        assert versions_sent(own)[-1] == rows.version
        assert not own_served.done()

    in_simulation(run)


def test_of_two_by_one_id_one_that_gives_no_answer_is_given_up() -> None:
    async def run(env: Env) -> None:
        server = EndpointServer(env, Rows(), CLUSTER)
        server.start()
        _, dead_served = open_stream(env, server, "dead")
        alive, _ = open_stream(env, server, "alive")
        await asyncio.sleep(1.0)
        server.handle_duplicates(CopyVerdict(contested=(NodeId("n1"),)))
        await asyncio.sleep(1.0)
        (question,) = (each.question for each in alive.messages(EndpointUpdate) if each.question)
        assert question.is_ping
        answer = Diagnosis(
            question_id=question.id,
            node_id=NodeId("n1"),
            plane="",
            held_version=1,
            applied_version=1,
        )
        alive.deliver(NetproxyMessage(diagnosis=answer))
        with contextlib.suppress(StreamBroken):
            await dead_served
        assert [each.instance_id for each in server.progress()] == ["alive"]

    in_simulation(run)


def test_few_errors_of_a_netproxy_are_kept_and_logged(caplog: pytest.LogCaptureFixture) -> None:
    async def run(env: Env) -> None:
        server = EndpointServer(env, Rows(), CLUSTER)
        server.start()
        stream, served = open_stream(env, server, "own")
        errors = (*(f"published ports: {number}" for number in range(5000)), "web: port 80")
        stream.deliver(NetproxyMessage(applied=NetproxyApplied(version=1, errors=errors)))
        await asyncio.sleep(1.0)
        assert [progress.errors for progress in server.progress()] == [(*errors[:3], errors[-1])]
        assert not served.done()

    in_simulation(run)
    assert len(caplog.text) < 1000
    kept = limit_errors(f"web{number}: port 80" for number in range(5000))
    assert (len(kept), kept[-1]) == (ERRORS_LIMIT + 1, OVERFLOW)


def test_a_node_has_a_limited_number_of_streams() -> None:
    async def run(env: Env) -> None:
        server = EndpointServer(env, Rows(), CLUSTER)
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
