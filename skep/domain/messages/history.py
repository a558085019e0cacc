"""Time series of resource usage and traffic, as reported by nodes and queried by clients."""

from __future__ import annotations

import enum
from collections.abc import Mapping

from skep.domain.base import Struct
from skep.domain.tasktext import Text

STEP_S = 5
"""Nodes take samples at multiples of this interval."""
REPORT_SAMPLES_LIMIT = 10_000
"""Maximum number of samples across all batches of one report. Managers drop the rest."""
LATENCY_BOUNDS_S = (0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0)
"""Upper bounds of the response latency buckets. Slower responses go into an overflow bucket."""
VIRTUAL_IP_SERIES = "virtual address"
"""The port name under which traffic to a service's virtual IP is recorded."""


class Subject(enum.Enum):
    """The type of a metrics source. A host is a hostname served by the ingress router."""

    TASK = "task"
    NODE = "node"
    PORT = "port"
    HOST = "host"
    PROTOCOL = "protocol"
    REVISION = "revision"
    FAILURE = "failure"


REQUEST_SUBJECTS = (Subject.HOST, Subject.PROTOCOL, Subject.REVISION)
_REQUEST_MEASURES = (
    "requests",
    "errors",
    *(f"le{bound:g}" for bound in LATENCY_BOUNDS_S),
    "slower",
)

MEASURES: Mapping[Subject, tuple[str, ...]] = {
    Subject.TASK: ("cpu", "memory", "received", "sent", "read", "written", "throttled"),
    Subject.NODE: ("cpu", "memory", "received", "sent", "read", "written", "disk"),
    Subject.PORT: ("connections", "refused", "bytes"),
    Subject.FAILURE: ("failures", "rejections"),
    **dict.fromkeys(REQUEST_SUBJECTS, _REQUEST_MEASURES),
}
"""The values in a sample, by subject. "cpu" is the number of CPUs in use, and "throttled" is the
fraction of time for which a task was throttled. "memory" and "disk" (the disk with task data) are
bytes in use. All other values are per-second rates of bytes, connections, requests, and responses
by latency bucket. Only plain HTTP requests have a latency.
"""


class Sample(Struct, frozen=True, kw_only=True):
    """A resource usage or traffic sample from one metrics source, covering the time since the
    previous sample.
    """

    subject: Subject
    values: tuple[float, ...]
    service: str = ""
    name: str = ""
    """A task's slot, a port, a host, a host and protocol, or a revision number."""


class SampleBatch(Struct, frozen=True, kw_only=True):
    """A node's samples at time `at_s`, in Unix seconds."""

    at_s: int
    samples: tuple[Sample, ...] = ()


class PackedBatch(Struct, frozen=True, kw_only=True):
    """A `SampleBatch` in the form in which managers store it."""

    at_s: int
    series: str = ""
    """The subject, service and name of each sample. Each of them ends with a NUL character."""
    values: bytes = b""
    """The values of all samples, as little-endian 32-bit floats."""


class HistoryReport(Struct, frozen=True, kw_only=True):
    """The sample batches that a node has collected since its last report."""

    now_s: int
    """The node's wall time, which managers use to correct for clock skew."""
    batches: tuple[SampleBatch, ...] = ()
    """Used instead of `packed_batches` if the node or the manager runs 0.4.0."""
    packed_batches: tuple[PackedBatch, ...] = ()


class HistoryReportResponse(Struct, frozen=True, kw_only=True):
    """Acknowledges a `HistoryReport`."""

    accepts_packed: bool = False
    """False if the manager runs 0.4.0, which ignores `packed_batches`."""


class PackedReport(Struct, frozen=True, kw_only=True):
    """The accepted samples of a `HistoryReport`, with times adjusted to a manager's clock."""

    source: str
    """Identifies the manager process that received the report."""
    number: int
    """Sequence number among the reports of `source`, starting at 1."""
    node: str
    """ID of the reporting node."""
    data: bytes
    """The report as zlib-compressed msgpack. Replaces `batches` if either manager runs 0.4.0."""
    batches: tuple[PackedBatch, ...] = ()


class HistoryPosition(Struct, frozen=True, kw_only=True):
    """A manager's replication position: the last report number received from a source."""

    source: str
    number: int


class FollowHistoryRequest(Struct, frozen=True, kw_only=True):
    """Requests history reports from another manager.

    The response has the reports after `positions`, and all reports from sources that are not
    listed.
    """

    positions: tuple[HistoryPosition, ...] = ()
    accepts_packed: bool = False
    """False if the caller runs 0.4.0, which needs the `data` of each report."""


class FollowHistoryResponse(Struct, frozen=True, kw_only=True):
    """A page of reports, ordered per source.

    `has_more` is set if more reports are available.
    """

    reports: tuple[PackedReport, ...] = ()
    has_more: bool = False


class HistoryScope(enum.Enum):
    """The object types that have time series."""

    STACKS = "stacks"
    SERVICES = "services"
    TASKS = "tasks"
    NODES = "nodes"
    PORTS = "ports"
    HOSTS = "hosts"
    PROTOCOLS = "protocols"
    """A host's requests of one protocol, named as in "shop.example.org websocket"."""
    REVISIONS = "revisions"
    """A revision's requests while traffic is split, named as in "shop_web revision 7"."""
    FAILURES = "failures"
    """The errors of a host that no client can have fabricated, and its 4xx responses while nothing
    succeeds. Times without any have no points."""


class GetHistoryRequest(Struct, frozen=True, kw_only=True):
    """Requests the time series of one type of object."""

    scope: HistoryScope
    names: tuple[str, ...] = ()
    """Objects to include, such as the task "shop_web.1". Ports, hosts, protocols and revisions can
    also be selected by service name. Defaults to all.
    """
    since_s: int = 3600
    """Start of the range, in seconds before now."""
    step_s: int = 60
    """Seconds between points. Must be a multiple of 5. Values of 60 or more must be a multiple of
    60, and values of 900 or more a multiple of 900. Ranges longer than one hour require at least
    900. A query with more than 250,000 points, or that reads too many samples, gets a longer step.
    """
    allow_stale: bool = False
    average: bool = False
    """Return one point for the whole range: the mean of the points that exist, or the quantile of
    all latencies.
    """


class Series(Struct, frozen=True, kw_only=True):
    """A time series for one metric of one object."""

    name: str
    measure: str
    """See `MEASURES`. Requests have "p50" and "p99", in seconds, instead of latency buckets."""
    points: tuple[float, ...]
    """Points without samples are NaN. A router that had no requests reports a rate of 0."""


class Annotation(Struct, frozen=True, kw_only=True):
    """An event that may explain a change in a time series."""

    at_s: int
    kind: str
    """The kind of event, such as a rollout, a crash or a drain."""
    text: Text
    service: str = ""
    """Name of the affected service."""
    node: str = ""
    """Name of the affected node."""
    revision: int = 0
    """For a rollout or rollback, the service's new revision."""


class GetHistoryResponse(Struct, frozen=True, kw_only=True):
    """Time series and their annotations. The series start at `first_at_s`, in Unix seconds."""

    first_at_s: int
    step_s: int
    """Seconds between points. It is longer than requested if the query was downsampled."""
    series: tuple[Series, ...] = ()
    annotations: tuple[Annotation, ...] = ()
