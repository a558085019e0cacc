"""Table fields, a summary and the production checklist for `skep cluster status`."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

from skep.cli.terminal import output
from skep.domain.logs import LogRetention
from skep.domain.messages.checklist import ChecklistResult, ChecklistTopic, ClusterStatus
from skep.domain.messages.failover import FailoverEstimate
from skep.domain.messages.managers import ListManagersResponse, ManagerRole, ManagerView
from skep.domain.rows.objects import PortAccess
from skep.explain.failover import build_failover_table
from skep.explain.text import (
    ago,
    data_size,
    format_duration,
    format_time,
    megabytes,
    pluralize,
    to_seconds,
)
from skep.listing.fields import Field, Fields

MS_NS = 1_000_000


def _metric(name: str) -> Callable[[ManagerView], Any]:
    """Return a getter for a manager's metric, which is None while the manager is unreachable."""
    return lambda view: getattr(view.metrics, name, None)


def _sync_ms(name: str) -> Callable[[ManagerView], float | None]:
    """Return a getter for an fsync latency in ms, which is None before the first fsync."""

    def read(view: ManagerView) -> float | None:
        metrics = view.metrics
        return getattr(metrics, name) / MS_NS if metrics is not None and metrics.syncs else None

    return read


def _election(view: ManagerView) -> dict[str, Any] | None:
    last = view.metrics and view.metrics.election
    return {"term": last.term, "at": to_seconds(last.at_ns), "why": last.reason} if last else None


_ROLE = Field[ManagerView]("role", "ROLE", lambda view: view.role.value, str.capitalize)
_REACHABLE = Field[ManagerView](
    "reachable",
    "STATUS",
    lambda view: view.is_reachable,
    lambda value: "Reachable" if value else "Unreachable",
)
_ADDRESS = Field[ManagerView]("address", "ADDRESS", lambda view: view.control_address)
_METRIC_FIELDS: Fields[ManagerView] = (
    Field("term", "", _metric("term")),
    Field("log_entries", "", _metric("log_entries")),
    Field("log_bytes", "", _metric("log_bytes")),
    Field("snapshot_bytes", "", _metric("snapshot_bytes")),
    Field("fsync_median_ms", "", _sync_ms("sync_median_ns")),
    Field("fsync_p99_ms", "", _sync_ms("sync_p99_ns")),
    Field("fsync_max_ms", "", _sync_ms("sync_max_ns")),
    Field("election", "", _election),
)


def _lag(lag: int | None) -> str:
    return "unknown" if lag is None else "0" if lag == 0 else pluralize(lag, "entry")


def _log(view: ManagerView) -> str:
    return f"{_size(view.metrics.log_bytes)} ({view.metrics.log_entries})" if view.metrics else ""


def _snapshot(view: ManagerView) -> str:
    size_bytes = view.metrics.snapshot_bytes if view.metrics else 0
    return _size(size_bytes) if size_bytes else ""


def _size(size_bytes: int) -> str:
    """Format a size, using KiB for the short logs of small clusters."""
    return megabytes(size_bytes) if size_bytes >= 1 << 20 else f"{size_bytes / 1024:.0f} KiB"


def _syncs(view: ManagerView) -> str:
    metrics = view.metrics
    if metrics is None or not metrics.syncs:
        return ""
    return (
        " / ".join(
            f"{latency_ns / MS_NS:.1f}"
            for latency_ns in (metrics.sync_median_ns, metrics.sync_p99_ns, metrics.sync_max_ns)
        )
        + " ms"
    )


# Columns of `skep cluster status`.
STATUS_FIELDS: Fields[ManagerView] = (
    Field("name", "MANAGER", lambda view: view.name),
    _ROLE,
    _REACHABLE,
    Field("lag", "LAG", lambda view: view.lag, _lag),
    Field("", "LOG (ENTRIES)", _log),
    Field("", "SNAPSHOT", _snapshot),
    Field("", "FSYNC MEDIAN / P99 / MAX", _syncs),
    _ADDRESS,
    Field("id", "", lambda view: view.node_id),
    *_METRIC_FIELDS,
)


def summary(response: ListManagersResponse) -> str:
    """Summarize the leader, its last election, and the remaining failure tolerance."""
    count = voters(response.managers)
    reachable = voters(view for view in response.managers if view.is_reachable)
    needed = count // 2 + 1
    leader = next((view for view in response.managers if view.node_id == response.leader_id), None)
    if leader is None:
        return (
            f"no leader: {reachable} of {count} voting managers are reachable, but quorum "
            f"requires {needed}; services keep running"
        )
    spare = max(0, reachable - needed)
    tolerance = (
        "no further failures can be tolerated"
        if spare == 0
        else f"{spare} more can fail without losing quorum"
    )
    election = leader.metrics and leader.metrics.election
    since = ""
    if election and election.term == response.term:
        elected_at = format_time(election.at_ns)
        since = f" since {elected_at} ({ago(election.at_ns / 1e9)}), because {election.reason}"
    return (
        f"{leader.name} is the leader{since}; term {response.term}\n{reachable} of {count} voting "
        f"managers are reachable: {tolerance}"
    )


def format_checklist(status: ClusterStatus) -> str:
    """Format the production checklist. For a local cluster, list only a lack of disk space."""
    items = status.checklist
    passed = sum(item.result is ChecklistResult.PASSED for item in items)
    lines = [f"production checklist: {passed} of {len(items)} checks passed"]
    if status.is_local:
        lines[0] += " (local cluster; '--format json' has the details)"
        urgent = ChecklistTopic.DISK, ChecklistResult.FAILED
        items = tuple(item for item in items if (item.topic, item.result) == urgent)
    width = max(len(topic.value) for topic in ChecklistTopic)
    for item in items:
        prefix = f"  {item.topic.value:{width}}   {item.result.value:7}   "
        lines.append(prefix + item.message)
        if item.command:
            where = f" on {item.node}" if item.node else ""
            lines.append(f"{' ' * len(prefix)}run{where}: {item.command}")
    return "\n".join(lines)


def format_failover(estimate: FailoverEstimate) -> str:
    """Format what the loss of each node would stop, followed by the remedies."""
    rows, remedies, notes = build_failover_table(estimate)
    table = output.table(("IF LOST", "STOPS", "DOWNTIME", "CAUSE"), rows)
    lines = [table, "", "remedies:", *(f"  {line}" for line in remedies)] if rows else []
    return "\n".join((*lines, *notes))


def voters(managers: Iterable[ManagerView]) -> int:
    """Return the number of voting managers."""
    return sum(view.role is not ManagerRole.LEARNER for view in managers)


def describe_port_access(access: PortAccess | None) -> str:
    """Describe who may connect to published ports, in one line."""
    who = "everyone" if access is None else ", ".join(("nodes", "tasks", *access.sources))
    rest = f"; open to everyone: {access.open_ports}" if access and access.open_ports else ""
    return f"published ports accept {who}{rest}"


def describe_log_retention(retention: LogRetention) -> str:
    """Describe the cluster's limits on retained logs in one line."""
    if not (retention.max_age_ns and retention.max_size_bytes):
        return "logs of removed tasks are not retained"
    age, size = format_duration(retention.max_age_ns), data_size(retention.max_size_bytes)
    return f"logs of removed tasks are retained for {age}, up to {size} per node"
