"""Streams task logs to the leader, with one stream per request.

A slow log reader stalls only its own stream, because heartbeats, statuses and assignments use the
session.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING
from weakref import WeakValueDictionary

from skep.api import codec
from skep.domain.base import ClusterId, NodeId
from skep.domain.fairness import Pacer, account_of
from skep.domain.logs import LogOrigin
from skep.domain.messages.session import LOGS_FORMAT, LogMessage, LogsHeader, LogStreamRequest
from skep.domain.node_limits import OUTPUT_BYTES_PER_S
from skep.runtime.env import Env
from skep.worker.engine.adapters.pacing import PacedStream
from skep.worker.engine.protocol import Engine
from skep.worker.requests.running import RunningRequests, open_stream

if TYPE_CHECKING:
    from skep.worker.logs.protocol import LogStore

METHOD = "skep.v1.Workers/PublishLogs"


class LogPublisher:
    """Streams task logs to the leader.

    `list_pending` returns the tasks of some owners that the leader may no longer list, and that are
    still in an engine. Their logs may not be in `store` yet.
    """

    def __init__(  # noqa: PLR0913 - only one caller
        self,
        env: Env,
        cluster_id: ClusterId,
        node_id: NodeId,
        engines: Mapping[str, Engine],
        store: LogStore,
        list_pending: Callable[[Collection[str]], Sequence[LogOrigin]],
    ) -> None:
        self._env = env
        self._cluster_id = cluster_id
        self._node_id = node_id
        self._engines = engines
        self._store = store
        self._list_pending = list_pending
        self._bandwidth = Pacer(OUTPUT_BYTES_PER_S)
        # The search thread serves steps in order, so accounts take turns however many searches
        # each has.
        self._turns = WeakValueDictionary[str, asyncio.Lock]()
        self.running = RunningRequests(env, "logs")

    def start(self, address: str, request: LogStreamRequest) -> None:
        """Start serving a request from the leader at `address`."""
        self.running.start(request.stream_id, partial(self._serve, address, request))

    async def _serve(self, address: str, request: LogStreamRequest) -> None:
        from skep.worker.requests.log_publication import NodeLogs, Publication

        async with open_stream(self._env, address, METHOD) as stream:
            header = LogsHeader(
                format=LOGS_FORMAT,
                cluster_id=self._cluster_id,
                node_id=self._node_id,
                stream_id=request.stream_id,
            )
            await stream.send(codec.encode(LogMessage(header=header)))
            paced = PacedStream(self._env, stream, self._bandwidth, request.principal)
            logs = NodeLogs(self._engines, self._store, self._list_pending)
            turn = self._turns.setdefault(account_of(request.principal), asyncio.Lock())
            publication = Publication(self._env, logs, request, paced, turn)
            sender = self._env.spawn(f"logs/{request.stream_id}/send", publication.run())
            try:
                # The leader sends nothing, and closes the stream when the last reader disconnects.
                while await stream.receive() is not None:
                    pass
            finally:
                sender.cancel()
                await asyncio.wait((sender,))
