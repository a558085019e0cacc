"""Human-readable cluster events."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing

from skep.client.cluster import Cluster
from skep.client.reading import read_all
from skep.domain.messages.control import WatchEvent
from skep.explain.changes import Change, ClusterSnapshot

Watch = Callable[[int], AsyncGenerator[WatchEvent, None]]


async def follow(cluster: Cluster, watch: Watch | None = None) -> AsyncGenerator[Change, None]:
    """Yield human-readable events; see `Cluster.events`.

    `watch` replaces `Cluster.watch` as the source of changes after a given version.
    """
    version, rows = await read_all(cluster)
    snapshot = ClusterSnapshot(rows)
    events = watch(version) if watch else cluster.watch(from_version=version)
    async with aclosing(events) as stream:
        async for event in stream:
            change = snapshot.apply(event)
            if event.is_resync:
                snapshot.reset((await read_all(cluster))[1])
            if change is not None:
                yield change
