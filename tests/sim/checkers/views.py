"""Checks that incremental updates leave each node with the state that a full update would give it.

The full state comes from a new feed, which has no history that could be wrong.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from skep.api import codec
from skep.domain.messages.endpoints import EndpointUpdate
from skep.manager.database.store.store import Store
from skep.manager.orchestration.endpoints.core.feed import EndpointFeed, Recipient
from tests.sim.cluster.machine import Worker

# Longer than a keepalive period, so that an idle node has the latest version.
CHECK_INTERVAL_S = 3.0


class ViewChecker:
    """Compares the nodes that have applied the leader's version with the leader's rows."""

    def __init__(self, fail: Callable[[str], None]) -> None:
        self._fail = fail
        self._due_at = 0.0
        self._verified: dict[str, int] = {}
        self._differences: dict[str, tuple[str, object]] = {}

    def check(self, store: Store, workers: Iterable[Worker], now: float) -> None:
        """Report a difference that is seen twice on one stream.

        An update consists of several frames, and a new stream starts without the lost nodes.
        """
        if now < self._due_at:
            return
        self._due_at = now + CHECK_INTERVAL_S
        previous, self._differences = self._differences, {}
        current = [
            worker
            for worker in workers
            if worker.network is not None
            and worker.progress.is_connected
            and worker.progress.applied_version == store.version != self._verified.get(worker.name)
        ]
        feed = EndpointFeed()
        if current:
            feed.reset(store.tables, store.version)
        for worker in current:
            assert worker.network is not None
            stream = worker.network.stream
            if not (difference := _compare(worker, feed)):
                self._verified[worker.name] = store.version
            elif previous.get(worker.name) == (difference, stream):
                self._fail(
                    f"{worker.name} has applied {store.version}, but its {difference} differ"
                )
            else:
                self._differences[worker.name] = difference, stream


def _compare(worker: Worker, feed: EndpointFeed) -> str:
    """Return the name of the part of a node's view that differs from the full state, or ""."""
    network, files = worker.network, feed.routers.files_for(worker.node_id)
    assert network is not None
    encoded = feed.update_since(0, Recipient(worker.node_id, has_router=files is not None))
    frames = [codec.decode(EndpointUpdate, frame) for frame in encoded]
    services = {item.service_id: item for frame in frames for item in frame.services}
    networks = {item.network_id: item for item in frames[0].networks}
    is_equal = {
        "services": network.snapshot.services == services,
        "nodes": network.snapshot.nodes == {item.node_id: item for item in frames[0].nodes},
        "networks": network.snapshot.networks == networks,
        "lost nodes": network.lost_nodes == feed.lost.node_ids,
        "router's files": files is None or network.router_files == files,
    }
    return next((part for part, is_same in is_equal.items() if not is_same), "")
