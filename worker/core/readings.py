"""Makes rates of counters, for the history of a node and its tasks."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from typing import NamedTuple

from skep.domain.messages.execution import TaskUsage
from skep.domain.messages.history import Reading, Subject
from skep.worker.core.machine import MachineCounts


class TaskCounts(NamedTuple):
    """A task's usage so far."""

    service: str
    slot: str
    usage: TaskUsage


class NodeCounts(NamedTuple):
    """The use of a node and its tasks (by their ids) so far, at a time in seconds that never
    jumps; and its memory and disk in use. `traffic` has the counts of ports and hosts by their
    services and names."""

    at_s: float
    machine: MachineCounts
    memory: int
    disk: int
    tasks: Mapping[str, TaskCounts]
    traffic: Mapping[tuple[Subject, str, str], tuple[float, ...]]


def readings(before: NodeCounts, now: NodeCounts) -> Iterable[Reading]:
    """The use of the node and of each slot between two times. A task that has begun since then has
    used all of it."""
    span_s = now.at_s - before.at_s
    machine = [max(0.0, b - a) / span_s for a, b in zip(before.machine, now.machine, strict=True)]
    cpu, *rates = machine
    values = (cpu, float(now.memory), *rates, float(now.disk))
    yield Reading(subject=Subject.NODE, values=values)
    # While a task is replaced, its slot has two.
    slots: dict[tuple[str, str], tuple[float, ...]] = {}
    for id_, task in now.tasks.items():
        old = before.tasks.get(id_)
        used = _values(TaskUsage() if old is None else old.usage, task.usage, span_s)
        if (other := slots.get((task.service, task.slot))) is not None:
            used = tuple(a + b for a, b in zip(other, used, strict=True))
        slots[task.service, task.slot] = used
    for (service, slot), sums in slots.items():
        yield Reading(subject=Subject.TASK, service=service, name=slot, values=sums)
    for key, counts in now.traffic.items():
        # What counts them may have been started again.
        was = before.traffic.get(key, counts)
        per_s = tuple(max(0.0, b - a) / span_s for a, b in zip(was, counts, strict=True))
        if any(per_s):
            subject, service, name = key
            yield Reading(subject=subject, service=service, name=name, values=per_s)


def _values(old: TaskUsage, new: TaskUsage, span_s: float) -> tuple[float, ...]:
    def rate(was: int | None, now: int | None) -> float:
        return math.nan if now is None else max(0, now - (was or 0)) / span_s

    return (
        rate(old.cpu_ns, new.cpu_ns or 0) / 1e9,
        float(new.working_set_bytes or new.memory_bytes or 0),
        rate(old.received_bytes, new.received_bytes),
        rate(old.sent_bytes, new.sent_bytes),
        rate(old.read_bytes, new.read_bytes),
        rate(old.written_bytes, new.written_bytes),
        rate(old.throttled_ns, new.throttled_ns or 0) / 1e9,
    )
