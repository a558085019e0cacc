"""Polls nodes for current metrics over their sessions with the leader.

Nodes do nothing until they are polled, so only services that need live metrics have a cost.
"""

from __future__ import annotations

import contextlib
from collections.abc import Sequence

from skep.domain.base import NodeId, ServiceId, replace
from skep.domain.messages.livemetrics import MetricsResponse
from skep.errors import Retryable
from skep.manager.cluster.leader.client import LeaderClient
from skep.manager.cluster.livemetrics.core.readings import Baselines, Query, Reading, plan_requests
from skep.manager.database.store.store import Store
from skep.runtime.actor import run_concurrently
from skep.runtime.env import Env

# A node normally responds within milliseconds.
POLL_DEADLINE_S = 2.0


class LiveFeed:
    """The source of live metrics for one of the leader's actors."""

    def __init__(self, env: Env, store: Store, leader: LeaderClient) -> None:
        self._env = env
        self._store = store
        self._leader = leader
        self._baselines = Baselines()

    async def poll(self, queries: Sequence[Query]) -> dict[ServiceId, Reading]:
        """Return each service's metrics since the previous call, within `POLL_DEADLINE_S`.

        Pass all services in one call: there is no data for a service or task that the previous call
        did not include. Calls must not overlap.
        """
        requests = plan_requests(self._store.tables, queries)
        responses: dict[NodeId, MetricsResponse] = {}

        async def query(node_id: NodeId) -> None:
            request = replace(requests[node_id], request_id=self._env.ids.new_id())
            if (dispatcher := self._leader.dispatcher) is not None:
                with contextlib.suppress(Retryable, TimeoutError):
                    response = dispatcher.query_metrics(node_id, request)
                    responses[node_id] = await self._env.clock.within(POLL_DEADLINE_S, response)

        if requests:
            await run_concurrently(self._env, "metrics/poll", list(map(query, requests)))
        return self._baselines.read(self._store.tables, queries, requests, responses)
