"""The settings of `x-autoscale`. `ServiceSpec.replicas` is the count that they control."""

from __future__ import annotations

from skep.domain.base import SECOND_NS, Struct
from skep.domain.confidential import Confidential

TOLERANCE = 1.1
"""Load up to this multiple of the target adds no replica, as in Kubernetes' autoscaler."""


class QueueSpec(Struct, frozen=True, kw_only=True):
    """How to read the length of the queue that a service consumes."""

    target: int = 0
    """The number of queued items per replica. Required."""
    command: Confidential[tuple[str, ...]] = ()
    """The argument vector of a command that prints the length. It runs in one of the tasks."""
    url: Confidential[str] = ""
    """A URL that returns the length. It is fetched from the network of one of the tasks."""
    field: str = ""
    """If set, the output is JSON, and this dot-separated path selects the length."""
    interval_ns: int = 15 * SECOND_NS
    timeout_ns: int = 10 * SECOND_NS


class AutoscaleSpec(Struct, frozen=True, kw_only=True):
    """The range of a service's replica count, and the load that each replica should handle."""

    min_replicas: int = 1
    """If 0, the service scales to zero while it is idle."""
    max_replicas: int = 0
    """Required."""
    cpu_percent: int | None = None
    """The target CPU usage of a task, as a percentage of its CPU reservation, or else of its CPU
    limit, or else of one CPU.
    """
    requests_per_second: float | None = None
    """The target rate of requests per task, as counted by the ingress router."""
    queue: QueueSpec | None = None
    scale_down_delay_ns: int = 300 * SECOND_NS
    """How long the load must stay low before replicas are removed."""
    idle_timeout_ns: int = 900 * SECOND_NS
    """How long a service with a minimum of 0 must be idle before its last replica is removed."""
    wake_timeout_ns: int = 60 * SECOND_NS
    """How long a connection to a sleeping service waits for a task to become ready."""
    warmup_ns: int = 30 * SECOND_NS
    """How long after becoming ready a task's CPU usage may still be due to its startup."""

    @property
    def has_metric(self) -> bool:
        """Whether there is a target to scale on."""
        return (self.cpu_percent, self.requests_per_second, self.queue) != (None, None, None)

    def clamp(self, replicas: int) -> int:
        """Return the count in the range that is closest to `replicas`."""
        return max(self.min_replicas, min(replicas, self.max_replicas))
