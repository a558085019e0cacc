"""Scrapes the node's ingress router whenever its request counters are needed."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable, Iterable, Mapping, Sequence

from skep.domain.base import ServiceId
from skep.domain.ingress import PING_PORT
from skep.domain.messages.attach import TrafficCount
from skep.domain.messages.livemetrics import RouterCounters
from skep.netproxy.core.snapshot import ClusterSnapshot
from skep.netproxy.router.core.requests import Bucket, RequestTotals
from skep.netproxy.router.core.scrape import parse_scrape

METRICS_PATH, METRICS_TIMEOUT_S = "/metrics", 2.0
# A scrape delays a change of routes, which must be applied within `APPLY_TIMEOUT_S`.
MOVE_TIMEOUT_S = 0.5


class RequestCounters:
    """The request counters of the router, which listens on one of `hosts` if `has_router`."""

    def __init__(
        self,
        hosts: Sequence[str],
        has_router: Callable[[], bool],
        snapshot: Callable[[], ClusterSnapshot],
    ) -> None:
        self._hosts = hosts
        self._has_router = has_router
        self._snapshot = snapshot
        self._totals = RequestTotals(time.time())
        # Scrapes that are added out of order would look like a counter reset.
        self._lock = asyncio.Lock()
        self.latest: tuple[TrafficCount, ...] = ()
        """The latest successful result of `read_history`."""

    async def read_history(self) -> tuple[TrafficCount, ...]:
        """Return the totals for the time-series store, or () if they are unavailable."""
        if not await self._scrape(METRICS_TIMEOUT_S):
            return ()
        self.latest = tuple(self._totals.report_history())
        return self.latest

    async def read_live(self, service_ids: Iterable[ServiceId]) -> RouterCounters:
        """Return the totals for the leader, which list no service if they are unavailable."""
        if not await self._scrape(METRICS_TIMEOUT_S):
            return RouterCounters()
        return self._totals.report_live(service_ids)

    async def move_buckets(self, buckets: Mapping[str, Bucket]) -> None:
        """Attribute further requests to `buckets`. Call this before the router applies them."""
        if buckets != self._totals.buckets:
            await self._scrape(MOVE_TIMEOUT_S)
            self._totals.buckets = buckets

    async def _scrape(self, timeout_s: float) -> bool:
        if not self._has_router():
            return False
        with contextlib.suppress(TimeoutError, ValueError):
            async with asyncio.timeout(timeout_s), self._lock:
                for host in self._hosts:
                    if text := await _fetch_metrics(host):
                        self._totals.add(parse_scrape(text), self._snapshot().services.values())
                        return True
        return False


async def _fetch_metrics(host: str) -> str:
    """Return the router's metrics in the Prometheus text format, or "" on failure."""
    try:
        reader, writer = await asyncio.open_connection(host, PING_PORT)
        try:
            # Use HTTP/1.0 so that the response is not chunked.
            writer.write(f"GET {METRICS_PATH} HTTP/1.0\r\nHost: skep\r\n\r\n".encode())
            head, _, body = (await reader.read(-1)).partition(b"\r\n\r\n")
            return body.decode() if head.split()[1:2] == [b"200"] else ""
        finally:
            writer.close()
    except OSError:
        return ""
