"""Counters that the leader polls from nodes to autoscale services and to judge canaries.

All counters are cumulative, so a lost response loses no data.
"""

from __future__ import annotations

from skep.domain.base import ServiceId, Struct, TaskId
from skep.domain.principal import Principal
from skep.domain.rows.analysis import RouteCounts

SLOW_S = 1.0
"""The latency bound above which a failed request may have waited in a queue."""


class MetricsRequest(Struct, frozen=True, kw_only=True):
    """Requests a node's current counters."""

    principal: Principal
    request_id: str = ""
    task_ids: tuple[TaskId, ...] = ()
    """The tasks for which to report CPU time."""
    service_ids: tuple[ServiceId, ...] = ()
    """The services for which to report the ingress router's counters."""


class TaskCpu(Struct, frozen=True, kw_only=True):
    """The CPU time that a task has used since it started, and what it has received."""

    task_id: TaskId
    cpu_ns: int = 0
    received_bytes: int | None = None
    """See `TaskUsage.received_bytes`."""


class BucketCounts(Struct, frozen=True, kw_only=True):
    """The requests that one revision completed in one bucket of a traffic split.

    Every attempt counts, including a refused connection that the router retried elsewhere.
    """

    revision: int
    bucket: int
    requests: int = 0
    errors: int = 0
    """Refused connections, and complete requests that got a server error or that hung."""
    latencies: tuple[int, ...] = ()
    """The number of successful or redirected plain HTTP requests for each of `LATENCY_BOUNDS_S`,
    and then of slower requests. Each request counts once.
    """
    chosen_errors: int = 0
    """The part of `errors` for which the client chose the bucket, by sending its cookie."""
    rejected: int = 0
    """Failures that any client can cause: 4xx responses, disconnects and incomplete uploads."""
    redirects: int = 0
    unknown: int = 0
    """Requests of which the router cannot tell the result, such as most gRPC calls."""
    slow_failures: int = 0
    """The part of `errors` and `rejected` that took longer than `SLOW_S`."""

    @property
    def successes(self) -> int:
        """The requests with a status of 2xx or 304, and the accepted WebSockets."""
        return self.requests - self.errors - self.rejected - self.redirects - self.unknown


class ServiceCounters(Struct, frozen=True, kw_only=True):
    """The requests that one router has completed for one service."""

    service_id: ServiceId
    requests: int = 0
    """Client requests of all protocols. Retries do not count."""
    buckets: tuple[BucketCounts, ...] = ()
    """Empty unless the service's traffic is split between two revisions."""
    total: RouteCounts = RouteCounts()
    """What the clients of `requests` saw."""
    recent: RouteCounts = RouteCounts()
    """The part of `total` from about the last two minutes. It is not cumulative."""


class RouterCounters(Struct, frozen=True, kw_only=True):
    """The counters of a node's ingress router. There is no data for services that are omitted."""

    epoch: str = ""
    """Changes when the router or netproxy restarts. Only counters of one epoch are comparable."""
    services: tuple[ServiceCounters, ...] = ()


class MetricsResponse(Struct, frozen=True, kw_only=True):
    """A node's counters. Anything that the node could not read is omitted."""

    request_id: str = ""
    at_ns: int = 0
    """The node's monotonic time."""
    tasks: tuple[TaskCpu, ...] = ()
    router: RouterCounters | None = None
