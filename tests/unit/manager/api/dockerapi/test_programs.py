"""Tests for commands that Docker clients execute in tasks."""

from __future__ import annotations

import asyncio
import json
from typing import Any

from skep.api import codec
from skep.domain.base import ClusterId
from skep.domain.compatibility import FEATURE_LEVEL
from skep.domain.identity import Caller, Identity, Role, current_caller
from skep.domain.messages.execution import ExecMessage, ExecOutput
from skep.domain.rows.objects import Cluster
from skep.domain.rows.states import TaskState
from skep.errors import StreamBroken
from skep.manager.api.dockerapi.context import create_context
from skep.manager.api.dockerapi.exec import (
    KILLED_EXIT_CODE,
    MAX_EXECS_PER_USER,
    METHOD,
    ExecHandlers,
)
from skep.manager.api.dockerapi.messages import Request, Response, Upgrade
from skep.manager.cluster.leader.client import LeaderClient
from skep.manager.database.store.store import Store
from skep.runtime.env import Env, Service, Stream
from tests.support.simulated import in_simulation
from tests.unit.manager.api.dockerapi.harness import CONFIG
from tests.unit.manager.build import service, task
from tests.unit.manager.fake_raft import FakeRaft


class Client:
    """A Docker client that sends some input, then disconnects abruptly if `disconnect` is set."""

    peer = "client"
    certificate = b""

    def __init__(self, *inputs: bytes, disconnect: bool = False) -> None:
        self._inputs = list(inputs)
        self._is_lost = disconnect
        self.received = b""

    async def receive(self) -> bytes | None:
        if self._inputs:
            return self._inputs.pop(0)
        if not self._is_lost:
            await asyncio.Event().wait()
        raise StreamBroken("gone")

    async def send(self, frame: bytes) -> None:
        self.received += frame

    async def close(self) -> None:
        """Do nothing."""


async def echo(stream: Stream) -> None:
    """Echo the input, and exit on "exit"."""
    await stream.receive()
    await stream.send(codec.encode(ExecOutput()))
    while frame := await stream.receive():
        stdin = codec.decode(ExecMessage, frame).input
        data = stdin.data if stdin else b""
        await stream.send(
            codec.encode(ExecOutput(data=data, exit_code=3 if data == b"exit" else None))
        )


def exit_code_after(client: Client, other_execs: int = 0) -> int | None:
    """Run `echo` for a client and return its exit code.

    Between creating and starting the exec, another user creates `other_execs` execs.
    """
    codes: list[int | None] = []

    async def run(env: Env) -> None:
        store = Store(env)
        FakeRaft(store)
        leader = LeaderClient(env, is_leader=True)
        context = create_context(env, store, leader, CONFIG, Service(streams={METHOD: echo}))
        handlers = ExecHandlers(context).handlers()

        async def call(path: str, ref: str, body: Any = None) -> Response | Upgrade:
            data = b"" if body is None else json.dumps(body).encode()
            return await handlers[path](Request("", "", {}, data), ref)

        await store.update(lambda tx: tx.create(Cluster(id="c1", feature_level=FEATURE_LEVEL)))
        await store.update(lambda tx: tx.create(service()))
        await store.update(lambda tx: tx.create(task("t1", TaskState.RUNNING)))
        created = await call("POST /containers/{}/exec", "web.1", {"Cmd": ["cat"], "Tty": True})
        assert isinstance(created, Response)
        exec_id = json.loads(created.body)["Id"]
        identity = Identity(cluster_id=ClusterId("c1"), role=Role.ADMIN, name="eve")
        token = current_caller.set(Caller(identity=identity, serial="1", expires_at_ns=1 << 62))
        for _ in range(other_execs):
            await call("POST /containers/{}/exec", "web.1", {"Cmd": ["cat"]})
        current_caller.reset(token)
        upgrade = await call("POST /exec/{}/start", exec_id)
        assert isinstance(upgrade, Upgrade)
        await upgrade.run(client)
        inspected = await call("GET /exec/{}/json", exec_id)
        assert isinstance(inspected, Response)
        codes.append(json.loads(inspected.body)["ExitCode"])

    in_simulation(run, range(1))
    return codes.pop()


def test_connected_client_gets_exit_code() -> None:
    client = Client(b"a", b"exit")
    assert exit_code_after(client) == 3
    assert client.received == b"aexit"


def test_execs_of_one_user_do_not_evict_those_of_another() -> None:
    assert exit_code_after(Client(b"exit"), other_execs=MAX_EXECS_PER_USER) == 3


def test_command_is_killed_when_client_disconnects() -> None:
    assert exit_code_after(Client(b"a", disconnect=True)) == KILLED_EXIT_CODE
