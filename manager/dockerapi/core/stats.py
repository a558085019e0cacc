"""The resources that tasks use, as `docker stats` and web pages read it.

Clients work out a container's share of the processors from two reports: by how much its own time
has grown, and by how much that of all processors, whether busy or not.
"""

from __future__ import annotations

from typing import Any

from skep.domain.messages.execution import TaskUsage, UsageReport
from skep.domain.rows.objects import Task
from skep.listing.docker import timestamp
from skep.manager.dockerapi.core.tasks import container_id

NEVER = "0001-01-01T00:00:00Z"


def stats_object(
    task: Task, now: UsageReport | None = None, before: UsageReport | None = None
) -> dict[str, Any]:
    """One report, with the one before it. A container that doesn't run has none."""
    usage = TaskUsage() if now is None else now.usage
    return {
        "id": container_id(task),
        "name": f"/{task.full_name}",
        "read": NEVER if now is None else timestamp(now.wall_ns),
        "preread": NEVER if before is None else timestamp(before.wall_ns),
        "cpu_stats": _processor(now),
        "precpu_stats": _processor(before),
        "memory_stats": _memory(usage),
        "pids_stats": {} if usage.pids is None else {"current": usage.pids},
        "blkio_stats": {
            "io_service_bytes_recursive": [
                {"major": 0, "minor": 0, "op": operation, "value": count}
                for operation, count in (("read", usage.read_bytes), ("write", usage.written_bytes))
                if count is not None
            ]
        },
        "networks": _networks(usage),
        "num_procs": 0,
        "storage_stats": {},
    }


def _processor(report: UsageReport | None) -> dict[str, Any]:
    used_ns = 0 if report is None else report.usage.cpu_ns or 0
    found: dict[str, Any] = {
        "cpu_usage": {
            "total_usage": used_ns,
            "usage_in_kernelmode": 0,
            "usage_in_usermode": used_ns,
        },
        "throttling_data": {"periods": 0, "throttled_periods": 0, "throttled_time": 0},
    }
    if report is not None:
        found["system_cpu_usage"] = report.time_ns * report.processors
        found["online_cpus"] = report.processors
    return found


def _memory(usage: TaskUsage) -> dict[str, Any]:
    if usage.memory_bytes is None:
        return {}
    used = usage.memory_bytes
    found: dict[str, Any] = {"usage": used, "stats": {}}
    if usage.working_set_bytes is not None:
        # Clients subtract it.
        found["stats"]["inactive_file"] = used - usage.working_set_bytes
    if usage.memory_limit_bytes is not None:
        found["limit"] = usage.memory_limit_bytes
    return found


def _networks(usage: TaskUsage) -> dict[str, Any]:
    """All networks as one device: nodes count them together."""
    if usage.received_bytes is None or usage.sent_bytes is None:
        return {}
    others = ("rx_packets", "rx_errors", "rx_dropped", "tx_packets", "tx_errors", "tx_dropped")
    counts = {"rx_bytes": usage.received_bytes, "tx_bytes": usage.sent_bytes}
    return {"eth0": {**counts, **dict.fromkeys(others, 0)}}
