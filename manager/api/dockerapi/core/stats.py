"""Task resource usage in Docker's stats format.

Clients compute CPU usage from two samples, by dividing the container's CPU time delta by the system
CPU time delta, which includes idle time.
"""

from __future__ import annotations

from typing import Any

from skep.domain.messages.execution import TaskUsage, UsageReport
from skep.domain.rows.objects import Task
from skep.listing.docker import timestamp
from skep.manager.api.dockerapi.core.tasks import container_id

NEVER = "0001-01-01T00:00:00Z"


def stats_object(
    task: Task, current: UsageReport | None = None, previous: UsageReport | None = None
) -> dict[str, Any]:
    """Return stats from the current and previous samples. A stopped container has neither."""
    usage = TaskUsage() if current is None else current.usage
    return {
        "id": container_id(task),
        "name": f"/{task.full_name}",
        "read": NEVER if current is None else timestamp(current.wall_ns),
        "preread": NEVER if previous is None else timestamp(previous.wall_ns),
        "cpu_stats": _cpu_stats(current),
        "precpu_stats": _cpu_stats(previous),
        "memory_stats": _memory_stats(usage),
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


def _cpu_stats(report: UsageReport | None) -> dict[str, Any]:
    used_at_ns = 0 if report is None else report.usage.cpu_ns or 0
    stats: dict[str, Any] = {
        "cpu_usage": {
            "total_usage": used_at_ns,
            "usage_in_kernelmode": 0,
            "usage_in_usermode": used_at_ns,
        },
        "throttling_data": {"periods": 0, "throttled_periods": 0, "throttled_time": 0},
    }
    if report is not None:
        stats["system_cpu_usage"] = report.time_ns * report.cpus
        stats["online_cpus"] = report.cpus
    return stats


def _memory_stats(usage: TaskUsage) -> dict[str, Any]:
    if usage.memory_bytes is None:
        return {}
    used = usage.memory_bytes
    stats: dict[str, Any] = {"usage": used, "stats": {}}
    if usage.working_set_bytes is not None:
        # Clients subtract this from the usage.
        stats["stats"]["inactive_file"] = used - usage.working_set_bytes
    if usage.memory_limit_bytes is not None:
        stats["limit"] = usage.memory_limit_bytes
    return stats


def _networks(usage: TaskUsage) -> dict[str, Any]:
    """Report all networks as one device, because nodes only track the total."""
    if usage.received_bytes is None or usage.sent_bytes is None:
        return {}
    unmeasured = ("rx_packets", "rx_errors", "rx_dropped", "tx_packets", "tx_errors", "tx_dropped")
    counts = {"rx_bytes": usage.received_bytes, "tx_bytes": usage.sent_bytes}
    return {"eth0": {**counts, **dict.fromkeys(unmeasured, 0)}}
