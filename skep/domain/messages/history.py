"""The history of what tasks, nodes and ports use and do, as nodes report it and clients read it."""

from __future__ import annotations

import enum
from collections.abc import Mapping

from skep.domain.base import Struct

STEP_S = 5
"""Nodes take their readings at multiples of this time."""
REPORT_READINGS_LIMIT = 10_000
"""The most readings in all moments of one report. Managers drop the rest."""
LATENCY_BOUNDS_S = (0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0)
"""Answers are counted by these times. Those that take longer have a count of their own."""
VIRTUAL_IP_SERIES = "virtual address"
"""The port name under which traffic to a service's virtual IP is recorded."""


class Subject(enum.Enum):
    """The kinds of readings. A host is a name by which requests reach services."""

    TASK = "task"
    NODE = "node"
    PORT = "port"
    HOST = "host"


MEASURES: Mapping[Subject, tuple[str, ...]] = {
    Subject.TASK: ("cpu", "memory", "received", "sent", "read", "written", "throttled"),
    Subject.NODE: ("cpu", "memory", "received", "sent", "read", "written", "disk"),
    Subject.PORT: ("connections", "refused", "bytes"),
    Subject.HOST: ("requests", "errors", *(f"le{each:g}" for each in LATENCY_BOUNDS_S), "slower"),
}
"""The values of each reading. Processors in use, and the part of the time in which a task was kept
from using more; bytes in use, of memory and of the disk with the tasks' data; all others are rates
per second: bytes, connections, requests, and answers by their time."""


class Reading(Struct, frozen=True, kw_only=True):
    """The use or traffic of one thing since the reading before. `name` is a task's slot, a port, or
    a host."""

    subject: Subject
    values: tuple[float, ...]
    service: str = ""
    name: str = ""


class Moment(Struct, frozen=True, kw_only=True):
    """The readings of one node at one time, in whole seconds of wall time."""

    at_s: int
    readings: tuple[Reading, ...] = ()


class HistoryReport(Struct, frozen=True, kw_only=True):
    """The moments of a node since its last report. `now_s` is its wall time, by which managers
    correct a clock that is wrong."""

    now_s: int
    moments: tuple[Moment, ...] = ()


class HistoryReportResponse(Struct, frozen=True, kw_only=True):
    """Acknowledges a `HistoryReport`."""


class PackedReport(Struct, frozen=True, kw_only=True):
    """The `HistoryReport` of a node (by its id) as msgpack, compressed by zlib, with times by a
    manager's clock. `source` identifies that manager's process, and `number` counts its reports
    from 1."""

    source: str
    number: int
    node: str
    data: bytes


class HistoryPosition(Struct, frozen=True, kw_only=True):
    """The number of the last report of a source that a manager has."""

    source: str
    number: int


class FollowHistoryRequest(Struct, frozen=True, kw_only=True):
    """Asks another manager for the reports after these positions, and all of other sources."""

    positions: tuple[HistoryPosition, ...] = ()


class FollowHistoryResponse(Struct, frozen=True, kw_only=True):
    """The next reports, those of each source in their order. With `has_more`, ask again."""

    reports: tuple[PackedReport, ...] = ()
    has_more: bool = False


class HistoryOf(enum.Enum):
    """The kinds of things that have curves."""

    STACKS = "stacks"
    SERVICES = "services"
    TASKS = "tasks"
    NODES = "nodes"
    PORTS = "ports"
    HOSTS = "hosts"


class GetHistoryRequest(Struct, frozen=True, kw_only=True):
    """Requests curves of all stacks, services, tasks (such as "shop_web.1"), nodes, ports or hosts,
    or of those with these `names`; of ports and hosts also by the names of their services. They
    begin `since_s` seconds ago, and have a point for each `step_s`: a multiple of 5 in the last
    hour, and of 900 in the last 14 days."""

    of: HistoryOf
    names: tuple[str, ...] = ()
    since_s: int = 3600
    step_s: int = 60
    is_stale: bool = False


class Curve(Struct, frozen=True, kw_only=True):
    """One measure of one thing; see `MEASURES`. Hosts have the measures "p50" and "p99" in seconds
    instead of counts by time. Points without readings are not a number."""

    name: str
    measure: str
    points: tuple[float, ...]


class Mark(Struct, frozen=True, kw_only=True):
    """Something that may explain a curve: a release, a crash, a drain ("what"). `service` and
    `node` are names."""

    at_s: int
    what: str
    text: str
    service: str = ""
    node: str = ""


class GetHistoryResponse(Struct, frozen=True, kw_only=True):
    """Curves that begin at `first_s`, in seconds of wall time, and the marks on them."""

    first_s: int
    step_s: int
    curves: tuple[Curve, ...] = ()
    marks: tuple[Mark, ...] = ()
