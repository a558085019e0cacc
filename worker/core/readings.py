"""Converts the counters of a node and its tasks into rates for the time-series store."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from typing import NamedTuple

from skep.domain.messages.execution import TaskUsage
from skep.domain.messages.history import REQUEST_SUBJECTS, Sample, Subject
from skep.worker.core.machine import MachineCounts


class TaskCounts(NamedTuple):
    """A task's cumulative resource usage."""

    service: str
    slot: str
    usage: TaskUsage


class NodeCounts(NamedTuple):
    """A snapshot of the counters of a node and its tasks."""

    at_s: float
    """Monotonic time of the snapshot, in seconds."""
    machine: MachineCounts
    memory: int
    """Memory in use, in bytes."""
    disk: int
    """Disk space in use, in bytes."""
    tasks: Mapping[str, TaskCounts]
    """Cumulative usage by task ID."""
    traffic: Mapping[tuple[Subject, str, str], tuple[float, ...]]
    """Counters of ports and hosts, keyed by subject, service and name."""
    new_traffic: frozenset[tuple[Subject, str, str]] = frozenset()
    """The keys of the counters that were zero at the previous snapshot."""


def compute_samples(previous: NodeCounts, current: NodeCounts) -> Iterable[Sample]:
    """Yield the usage of the node and of each slot between two snapshots.

    For a task that started in between, all of its usage is attributed to this interval.
    """
    span_s = current.at_s - previous.at_s
    machine = [
        max(0.0, b - a) / span_s for a, b in zip(previous.machine, current.machine, strict=True)
    ]
    cpu, *rates = machine
    values = (cpu, float(current.memory), *rates, float(current.disk))
    yield Sample(subject=Subject.NODE, values=values)
    # A slot has two tasks while one replaces the other.
    slots: dict[tuple[str, str], tuple[float, ...]] = {}
    for id_, task in current.tasks.items():
        old = previous.tasks.get(id_)
        used = _values(TaskUsage() if old is None else old.usage, task.usage, span_s)
        if (slot_total := slots.get((task.service, task.slot))) is not None:
            used = tuple(a + b for a, b in zip(slot_total, used, strict=True))
        slots[task.service, task.slot] = used
    for (service, slot), sums in slots.items():
        yield Sample(subject=Subject.TASK, service=service, name=slot, values=sums)
    for key, counts in current.traffic.items():
        subject, service, name = key
        is_new = key in current.new_traffic
        previous_counts = (0.0,) * len(counts) if is_new else previous.traffic.get(key)
        if previous_counts is None:
            continue
        # The process that holds the counters may have restarted.
        per_s = tuple(
            max(0.0, b - a) / span_s for a, b in zip(previous_counts, counts, strict=True)
        )
        # A zero distinguishes a host without requests from a router that does not report.
        if any(per_s) or subject in REQUEST_SUBJECTS:
            yield Sample(subject=subject, service=service, name=name, values=per_s)


def _values(old: TaskUsage, new: TaskUsage, span_s: float) -> tuple[float, ...]:
    def rate(previous: int | None, current: int | None) -> float:
        return math.nan if current is None else max(0, current - (previous or 0)) / span_s

    return (
        rate(old.cpu_ns, new.cpu_ns or 0) / 1e9,
        float(new.working_set_bytes or new.memory_bytes or 0),
        rate(old.received_bytes, new.received_bytes),
        rate(old.sent_bytes, new.sent_bytes),
        rate(old.read_bytes, new.read_bytes),
        rate(old.written_bytes, new.written_bytes),
        rate(old.throttled_ns, new.throttled_ns or 0) / 1e9,
    )
