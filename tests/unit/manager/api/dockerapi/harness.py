"""The Docker API on one manager's store, called without HTTP."""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable
from typing import Any

from skep.domain.base import ClusterId, NodeId
from skep.domain.compatibility import FEATURE_LEVEL
from skep.domain.rows.objects import Cluster
from skep.errors import CallError, Code
from skep.manager.api.control.service import Control
from skep.manager.api.dockerapi.context import create_context
from skep.manager.api.dockerapi.messages import Request, Response
from skep.manager.api.dockerapi.service import DockerApiRouter
from skep.manager.cluster.leader.bootstrap import ManagerConfig
from skep.manager.cluster.leader.client import LeaderClient
from skep.manager.database.raft.core.members import Members
from skep.manager.database.store.store import Store
from skep.runtime.env import Env
from skep.runtime.env import Service as Served
from tests.support.simulated import in_simulation
from tests.unit.manager.fake_raft import FakeRaft

CONFIG = ManagerConfig(
    cluster_id=ClusterId("c1"),
    node_id=NodeId("n1"),
    block=1,
    raft_id=1,
    initial_members=Members(()),
    release="1.2.3",
)


class Harness:
    """A leader's Docker API. Methods that contain `denied_method` in their name are denied."""

    def __init__(self, env: Env) -> None:
        self.env = env
        self.store = Store(env)
        self.raft = FakeRaft(self.store)
        self.leader = LeaderClient(env, is_leader=True)
        self.denied_method = ""
        handlers = Control(env, self.store, self.leader).handlers()
        served = Served(calls=handlers, authorize=self._authorize)
        self.router = DockerApiRouter(create_context(env, self.store, self.leader, CONFIG, served))

    def _authorize(self, method: str, request: bytes = b"") -> None:
        if self.denied_method and self.denied_method in method:
            raise CallError(Code.PERMISSION_DENIED, f"{method} is for admins")

    async def request(
        self, method: str, path: str, body: Any = None, **query: str
    ) -> tuple[int, Any]:
        data = b"" if body is None else json.dumps(body).encode()
        response = await self.router.serve(Request(method, path, query, data))
        assert isinstance(response, Response)
        return response.status, json.loads(response.body) if response.body else None

    async def bootstrap(self) -> None:
        await self.store.update(lambda tx: tx.create(Cluster(id="c1", feature_level=FEATURE_LEVEL)))


def with_harness(body: Callable[[Harness], Awaitable[None]]) -> None:
    async def run(env: Env) -> None:
        bench = Harness(env)
        await bench.bootstrap()
        await body(bench)

    in_simulation(run, range(2))
