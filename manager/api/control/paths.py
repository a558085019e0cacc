"""Probes the nodes for the host paths and volumes of a stack before it is deployed or planned."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Awaitable
from typing import TypeVar

from skep.domain.base import NodeId, Struct
from skep.domain.identity import Caller
from skep.domain.messages.control import DeployStackRequest
from skep.domain.messages.paths import PathRequest, PathStatus
from skep.domain.rows.nodes import Node, NodeState
from skep.errors import Retryable
from skep.manager.cluster.leader.client import LeaderClient, catch_up
from skep.manager.database.store.store import Store
from skep.manager.workloads.stacks.core.foreign_volumes import volumes_to_probe
from skep.manager.workloads.stacks.core.path_survey import (
    NO_SURVEY,
    PathSurvey,
    can_probe,
    paths_to_probe,
)
from skep.runtime.env import Env

log = logging.getLogger(__name__)

T = TypeVar("T")

# As for image resolution, which runs concurrently: the client tries another manager after 4 s.
PROBE_DEADLINE_S = 2.5
# A node takes about a second to reconnect after its session closes or the leader changes.
RETRY_INTERVAL_S = 0.1


class PathProber:
    """Queries all nodes for the host paths in a deploy request."""

    def __init__(self, env: Env, store: Store, leader: LeaderClient) -> None:
        self._env = env
        self._store = store
        self._leader = leader

    async def survey_during(
        self, work: Awaitable[T], request: Struct, caller: Caller | None
    ) -> tuple[T, PathSurvey]:
        """Await `work`, and return its result with what the nodes report in the meantime.

        Paths are probed only for deploys by admins. Anyone else could otherwise learn which files
        exist. Volumes are probed for everyone, because their names belong to the stack.

        Raises:
            CallError: The cluster has no quorum.
        """
        is_limited = caller is not None and caller.identity.role.is_limited
        if not isinstance(request, DeployStackRequest):
            return await work, NO_SURVEY
        has_paths = not is_limited and paths_to_probe(self._store.tables, request.spec)
        if not (has_paths or volumes_to_probe(self._store.tables, request.spec)):
            return await work, PathSurvey(is_allowed=not is_limited)
        survey = self._env.spawn("paths", self._survey(request, is_allowed=not is_limited))
        try:
            return await work, await survey
        finally:
            if not survey.cancel() and not survey.cancelled():
                survey.exception()  # The error of `work` takes precedence.

    async def _survey(self, request: DeployStackRequest, *, is_allowed: bool) -> PathSurvey:
        await catch_up(self._store)
        paths = paths_to_probe(self._store.tables, request.spec) if is_allowed else ()
        names = volumes_to_probe(self._store.tables, request.spec)
        volumes: dict[NodeId, tuple[str, ...]] = {}
        statuses: dict[NodeId, dict[str, PathStatus]] = {}

        async def query(node_id: NodeId) -> None:
            while node_id not in statuses:
                message = PathRequest(request_id=self._env.ids.new_id(), paths=paths, volumes=names)
                with contextlib.suppress(Retryable):
                    if (sessions := self._leader.dispatcher) is not None:
                        response = await sessions.query_paths(node_id, message)
                        statuses[node_id] = dict(zip(paths, response.statuses, strict=False))
                        volumes[node_id] = tuple(copy.name for copy in response.volumes)
                        return
                await self._env.clock.sleep(RETRY_INTERVAL_S)

        queries = [
            self._env.spawn(f"paths/{node.id}", query(node.id))
            for node in self._store.tables.all(Node)
            if can_probe(node) and node.state is not NodeState.DOWN
        ]
        try:
            if queries:
                await self._env.clock.within(PROBE_DEADLINE_S, asyncio.wait(queries))
        except TimeoutError:
            log.info("stack=%s paths=%d why=not all nodes responded", request.spec.name, len(paths))
        finally:
            for task in queries:
                task.cancel()
        return PathSurvey(statuses=statuses, is_allowed=is_allowed, volumes=volumes)
