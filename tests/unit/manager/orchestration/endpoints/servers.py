"""A fake store and netproxy streams, for tests of the endpoint server."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

from skep.domain.base import ClusterId, NodeId, replace
from skep.domain.messages.control import WatchAction
from skep.domain.messages.endpoints import (
    ENDPOINT_FORMAT,
    EndpointUpdate,
    FollowRequest,
    NetproxyMessage,
)
from skep.domain.rows.objects import Object
from skep.domain.rows.positions import StatePosition
from skep.domain.spec.service import Port
from skep.manager.database.store.core.command import Change
from skep.manager.database.store.core.tables import Tables
from skep.manager.orchestration.endpoints.service import (
    EndpointServer,
)
from skep.runtime.env import Env
from tests.unit.manager.build import service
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
