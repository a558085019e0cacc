"""Scrapes the node's ingress router for its request counters, and to limit its metric series."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from typing import NamedTuple

from skep.domain.base import ServiceId
from skep.domain.ingress import PING_PORT
from skep.domain.messages.attach import TrafficCount
from skep.domain.messages.livemetrics import RouterCounters
from skep.netproxy.core.snapshot import ClusterSnapshot
from skep.netproxy.router.core.requests import Bucket, RequestTotals
from skep.netproxy.router.core.scrape import Scrape, ScrapeParser
from skep.netproxy.router.core.series import SeriesLimiter

log = logging.getLogger(__name__)

METRICS_PATH, METRICS_TIMEOUT_S = "/metrics", 2.0
# A scrape delays a change of routes, which must be applied within `APPLY_TIMEOUT_S`.
MOVE_TIMEOUT_S = 0.5
# A scrape outlasts its callers, because only a complete scrape reveals whose series to delete.
SCRAPE_TIMEOUT_S = 120.0
CHUNK_BYTES = 256 * 1024
# Series can accumulate unchecked between two scrapes. If deployers or previews have routes, scrapes
# are therefore as frequent as their cost allows.
MIN_PERIOD_S, MAX_PERIOD_S, PERIOD_S_PER_SERIES = 1.0, 10.0, 0.002


class _Assignment(NamedTuple):
    """The latest buckets and, while some of them are moving, how to tell that they have moved."""

    buckets: Mapping[str, Bucket]
    is_applied: Callable[[], Awaitable[bool]] | None = None


class RequestCounters:
    """The request counters of the router, which listens on one of `hosts` if `has_router`.

    `on_limited` is called when `limiter` or `traced` requires a new configuration.
    """

    def __init__(
        self,
        hosts: Sequence[str],
        has_router: Callable[[], bool],
        snapshot: Callable[[], ClusterSnapshot],
        on_limited: Callable[[], None],
    ) -> None:
        self._hosts = hosts
        self._has_router = has_router
        self._snapshot = snapshot
        self._on_limited = on_limited
        self._totals = RequestTotals(time.time())
        self._assignment = _Assignment({})
        # Scrapes that are added out of order would look like a counter reset.
        self._lock = asyncio.Lock()
        self._scrapes: set[asyncio.Task[bool]] = set()
        # The scrape that has not started yet. Concurrent callers share it.
        self._next: asyncio.Task[bool] | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._period_s = MIN_PERIOD_S
        self._suspended: set[str] = set()
        self.limiter = SeriesLimiter()
        self.latest: tuple[TrafficCount, ...] = ()
        """The latest successful result of `read_history`."""

    @property
    def traced(self) -> frozenset[ServiceId]:
        """The services whose errors the router must attribute to clients or to tasks."""
        return self._totals.failures.traced

    async def read_history(self) -> tuple[TrafficCount, ...]:
        """Return the totals for the time-series store, or () if they are unavailable."""
        if not await self._refresh(METRICS_TIMEOUT_S):
            return ()
        self.latest = tuple(self._totals.report_history())
        return self.latest

    async def read_live(self, service_ids: Iterable[ServiceId]) -> RouterCounters:
        """Return the totals for the leader, which list no service if they are unavailable."""
        service_ids = tuple(service_ids)
        if self._has_router():
            self.limiter.record_dependents(service_ids, time.monotonic())
        if not await self._refresh(METRICS_TIMEOUT_S):
            return RouterCounters()
        return self._totals.report_live(service_ids)

    async def move_buckets(
        self, buckets: Mapping[str, Bucket], is_applied: Callable[[], Awaitable[bool]]
    ) -> None:
        """Attribute further requests to `buckets`. Call this before the router applies a change.

        A bucket that changes its revision counts for neither until a scrape finds `is_applied`.
        Otherwise, a canary would be credited with the stable revision's last responses.
        """
        if buckets != self._assignment.buckets:
            await self._refresh(MOVE_TIMEOUT_S)
            self._period_s = MIN_PERIOD_S
            self._schedule()
        self._totals.buckets = {
            name: bucket
            for name, bucket in buckets.items()
            if name not in self._assignment.buckets or self._totals.buckets.get(name) == bucket
        }
        is_moving = self._totals.buckets != buckets
        self._assignment = _Assignment(buckets, is_applied if is_moving else None)
        if self._timer is None:
            self._schedule()

    def close(self) -> None:
        """Stop scraping."""
        for pending in (*self._scrapes, self._timer):
            if pending is not None:
                pending.cancel()

    async def _refresh(self, timeout_s: float) -> bool:
        """Return whether a scrape that starts after this call succeeds in time."""
        if not self._has_router():
            return False
        done, _ = await asyncio.wait((self._start_scrape(),), timeout=timeout_s)
        return any(not scrape.cancelled() and scrape.result() for scrape in done)

    def _schedule(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = None
        if self._has_router():
            self._timer = asyncio.get_running_loop().call_later(self._period_s, self._start_scrape)

    def _start_scrape(self) -> asyncio.Task[bool]:
        if self._next is None:
            self._next = asyncio.get_running_loop().create_task(self._scrape())
            self._scrapes.add(self._next)
            self._next.add_done_callback(self._scrapes.discard)
        return self._next

    async def _scrape(self) -> bool:
        async with self._lock:
            self._next, scrape = None, None
            assignment, has_moved = self._assignment, False
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(SCRAPE_TIMEOUT_S):
                    has_moved = assignment.is_applied is not None and await assignment.is_applied()
                    for host in self._hosts:
                        scrape = scrape or await _fetch_metrics(host)
            if scrape is not None:
                self._add(scrape)
                if has_moved and assignment.buckets == self._assignment.buckets:
                    self._totals.buckets = assignment.buckets
                    self._assignment = _Assignment(assignment.buckets)
            self._schedule()
            return scrape is not None

    def _add(self, scrape: Scrape) -> None:
        services = [row for row in self._snapshot().services.values() if row.router_labels]
        if self.limiter.review(scrape, services, time.monotonic()):
            self._on_limited()
        suspended = {row.name for row in services if self.limiter.is_suspended(row)}
        for name in sorted(suspended - self._suspended):
            log.warning("service=%s metrics=suspended why='too many series in the router'", name)
        self._suspended = suspended
        # A suspended service has no data, which must not be mistaken for having no requests.
        metered = (row for row in services if row.name not in suspended)
        traced = self.traced
        self._totals.add(scrape, metered, time.monotonic())
        if self.traced != traced:
            self._on_limited()
        period_s = min(max(PERIOD_S_PER_SERIES * len(scrape.series), MIN_PERIOD_S), MAX_PERIOD_S)
        self._period_s = period_s if any(row.account for row in services) else MAX_PERIOD_S


async def _fetch_metrics(host: str) -> Scrape | None:
    """Return the router's counters, or None on failure. The page is never held in memory."""
    with contextlib.suppress(OSError, EOFError, ValueError, asyncio.LimitOverrunError):
        reader, writer = await asyncio.open_connection(host, PING_PORT, limit=CHUNK_BYTES)
        try:
            # Use HTTP/1.0 so that the response is not chunked.
            writer.write(f"GET {METRICS_PATH} HTTP/1.0\r\nHost: skep\r\n\r\n".encode())
            if (await reader.readuntil(b"\r\n\r\n")).split()[1:2] == [b"200"]:
                parser = ScrapeParser()
                while chunk := await reader.read(CHUNK_BYTES):
                    parser.feed(chunk.decode("latin-1"))
                return parser.scrape
        finally:
            writer.close()
    return None
