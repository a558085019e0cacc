"""A dispatcher on a real store, and the sessions that workers open with it."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from skep.domain.base import ClusterId, NodeId
from skep.domain.messages.session import SESSION_FORMAT, RegisterRequest, WorkerMessage
from skep.domain.rows.nodes import Node, NodeDescription, NodeRole
from skep.errors import CallError
from skep.manager.database.store.store import Store
from skep.manager.orchestration.dispatcher.actor import Dispatcher
from skep.manager.orchestration.dispatcher.core.nodes import ManagerRow
from skep.manager.orchestration.dispatcher.datagrams import HeartbeatServer
from skep.manager.orchestration.endpoints.core.feed import EndpointFeed
from skep.runtime.actor import Mailbox
from skep.runtime.env import Env
from tests.support.simulated import in_simulation
from tests.unit.manager.fake_raft import FakeRaft
from tests.unit.manager.streams import FakeStream

CLUSTER = ClusterId("c1")
M1 = ManagerRow(NodeId("m1"), "m1", "127.0.0.1:7000")


def hello(name: str = "w1", **changes: Any) -> WorkerMessage:
    parts: dict[str, Any] = {
        "format": SESSION_FORMAT,
        "cluster_id": CLUSTER,
        "node_id": NodeId(name),
        "name": name,
        "role": NodeRole.WORKER,
        "description": NodeDescription(hostname=name),
    }
    return WorkerMessage(register=RegisterRequest(**{**parts, **changes}))


class Setup:
    """A dispatcher on the leader in term 3."""

    def __init__(self, env: Env) -> None:
        self.env = env
        self.store = Store(env)
        self.raft = FakeRaft(self.store)
        self.raft.term = 3
        self.served: list[asyncio.Task[None]] = []
        self.dispatcher = Dispatcher(
            env,
            Mailbox("dispatcher"),
            store=self.store,
            term=3,
            feed=EndpointFeed(),
            cluster_id=CLUSTER,
            me=M1.node_id,
            managers=(M1,),
        )

    def enable_datagrams(self) -> HeartbeatServer:
        """Set up the heartbeat server, as a leader does when its database has a CA."""
        server = self.dispatcher._datagrams = self.dispatcher._heartbeat_server(b"secret")
        return server

    def open(self, message: WorkerMessage) -> tuple[FakeStream, asyncio.Task[None]]:
        stream = FakeStream()
        stream.deliver(message)
        self.served.append(self.env.spawn("serve", self.dispatcher.serve(stream)))
        return stream, self.served[-1]

    async def expect_rejection(self, message: WorkerMessage) -> CallError:
        _, served = self.open(message)
        with pytest.raises(CallError) as caught:
            await served
        return caught.value

    def node(self, name: str = "w1") -> Node:
        row = self.store.tables.get(Node, name)
        assert row is not None
        return row


def with_setup(body: Callable[[Setup], Awaitable[None]]) -> None:
    async def run(env: Env) -> None:
        setup = Setup(env)
        actor = env.spawn("dispatcher", setup.dispatcher.run())
        await asyncio.sleep(0.1)
        await body(setup)
        actor.cancel()
        await asyncio.wait((actor,))
        # Every remaining session closes, either cleanly or with an error that gives the reason.
        for outcome in await asyncio.gather(*setup.served, return_exceptions=True):
            assert outcome is None or isinstance(outcome, CallError), outcome

    in_simulation(run, range(4))
