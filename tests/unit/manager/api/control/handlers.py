"""The control API of one manager, with a real store and a fake dispatcher."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any, TypeVar, cast

import pytest

from skep.api import codec
from skep.domain.base import ServiceId, Struct
from skep.domain.messages.control import CreateServiceRequest
from skep.domain.rows.objects import Service
from skep.domain.rows.problems import Problem
from skep.errors import CallError, Code
from skep.manager.api.control.service import Control
from skep.manager.cluster.leader.client import LeaderClient
from skep.manager.database.raft.core.model import ProposalUnknown
from skep.manager.database.store.store import Store
from skep.runtime.env import Env
from tests.support.simulated import in_simulation
from tests.unit.manager.build import service_spec
from tests.unit.manager.fake_raft import FakeRaft

A = TypeVar("A", bound=Struct)
CREATE, GET, LIST = "CreateService", "GetService", "ListServices"


@dataclass
class FakeDispatcher:
    """A dispatcher that reports what the netproxies have applied."""

    has_applied: bool = True
    problems: tuple[Problem, ...] = ()
    seen: int = 0

    def is_applied(self, service_id: ServiceId) -> bool:
        return self.has_applied

    def describe_late_nodes(self, service_id: ServiceId) -> tuple[str, ...]:
        return ()

    def ingress_problems(self, service_name: str) -> tuple[Problem, ...]:
        self.seen += 1
        return self.problems


class Setup:
    """The control API of one manager."""

    def __init__(self, env: Env) -> None:
        self.env = env
        self.store = Store(env)
        self.raft = FakeRaft(self.store)
        self.dispatcher = FakeDispatcher()
        self.leader = LeaderClient(env, is_leader=True, dispatcher=cast(Any, self.dispatcher))
        self.handlers = Control(env, self.store, self.leader).handlers()

    async def call(self, name: str, request: Struct, kind: type[A], *, prefix: str = "") -> A:
        data = await self.handlers[f"{prefix}skep.v1.Control/{name}"](codec.encode(request))
        return codec.decode(kind, data)

    async def create(self, request_id: str, **spec: Any) -> Service:
        request = CreateServiceRequest(request_id=request_id, spec=service_spec(**spec))
        return await self.call(CREATE, request, Service)

    async def uncommitted_command(self, request_id: str, **spec: Any) -> bytes:
        """Return the Raft command that would create a service, without committing it."""
        commands: list[bytes] = []

        def drop_proposal(command: bytes) -> None:
            commands.append(command)
            raise ProposalUnknown("no word in time")

        self.raft.commit_hooks = [drop_proposal]
        with pytest.raises(CallError) as caught:
            await self.create(request_id, **spec)
        assert caught.value.code is Code.UNKNOWN
        return commands[0]


def with_setup(body: Callable[[Setup], Awaitable[None]]) -> None:
    async def run(env: Env) -> None:
        await body(Setup(env))

    in_simulation(run)
