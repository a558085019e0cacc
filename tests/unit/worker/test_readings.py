"""Tests for the resource usage rates of a node and its tasks."""

from __future__ import annotations

import math

import pytest

from skep.domain.messages.execution import TaskUsage
from skep.domain.messages.history import MEASURES, Subject
from skep.worker.core.machine import MachineCounts, machine_counts
from skep.worker.core.readings import NodeCounts, TaskCounts, compute_samples


def test_machine_counters_are_parsed() -> None:
    stat = "cpu  100 0 50 1000 200 10 20 30 40 0\ncpu0 1 2 3\n"
    devices = (
        "Inter-|   Receive  |  Transmit\n face |bytes packets errs drop fifo frame compressed "
        "multicast|bytes packets\n    lo: 7 1 0 0 0 0 0 0 7 1 0 0 0 0 0 0\n"
        "  eth0: 300 1 0 0 0 0 0 0 500 1 0 0 0 0 0 0\n  veth1: 9 1 0 0 0 0 0 0 9 1 0 0 0 0 0 0\n"
    )
    vmstat = "nr_free_pages 1\npgpgin 2\npgpgout 3\n"
    counts = machine_counts(stat, devices, vmstat, ["eth0"], 100)
    assert counts == MachineCounts(1.8, 300, 500, 2048, 3072)


def test_tasks_in_one_slot_are_summed_and_new_tasks_start_from_zero() -> None:
    def counts(at_s: float, *seconds: float) -> NodeCounts:
        usages = (TaskUsage(cpu_ns=int(value * 1e9), memory_bytes=100) for value in seconds)
        tasks = {f"t{index}": TaskCounts("web", "1", value) for index, value in enumerate(usages)}
        traffic = {(Subject.PORT, "web", "80/tcp"): (at_s, 0.0, 10 * at_s)}
        return NodeCounts(at_s, MachineCounts(at_s, 0, 0, 0, 0), 10, 20, tasks, traffic)

    machine, web, port = compute_samples(counts(100.0, 7.0), counts(105.0, 8.0, 4.0))
    assert dict(zip(MEASURES[Subject.NODE], machine.values, strict=True)) == pytest.approx(
        {"cpu": 1.0, "memory": 10, "received": 0, "sent": 0, "read": 0, "written": 0, "disk": 20}
    )
    assert (web.service, web.name) == ("web", "1")
    assert web.values[:2] == pytest.approx((1.0, 200.0))
    # These processes have no network namespace of their own.
    assert math.isnan(web.values[MEASURES[Subject.TASK].index("received")])
    assert (port.subject, port.service, port.name) == (Subject.PORT, "web", "80/tcp")
    assert port.values == pytest.approx((1.0, 0.0, 10.0))


def test_an_idle_host_reports_zero_and_a_host_without_a_baseline_reports_nothing() -> None:
    idle, new, unknown = ((Subject.HOST, "web", name) for name in ("idle", "new", "unknown"))
    before = NodeCounts(0.0, MachineCounts(0, 0, 0, 0, 0), 0, 0, {}, {idle: (10.0,)})
    traffic = dict.fromkeys((idle, new, unknown), (10.0,))
    after = before._replace(at_s=5.0, traffic=traffic, new_traffic=frozenset((new,)))
    _, *samples = compute_samples(before, after)
    assert {sample.name: sample.values for sample in samples} == {"idle": (0.0,), "new": (2.0,)}
