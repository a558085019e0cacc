"""Tests for disk pressure levels and the disk conditions that a node reports."""

from __future__ import annotations

import pytest

from skep.runtime.pressure import DiskUsage, Pressure, pressure_of
from skep.worker.core.diskspace import DiskAlarms, DiskCondition

MIB, GIB, TIB = 1 << 20, 1 << 30, 1 << 40


def usage(
    percent: float, size: int = 20 * GIB, *, inodes: float = 1, path: str = "/state"
) -> DiskUsage:
    used, used_inodes = int(size * percent / 100), int(100_000 * inodes)
    return DiskUsage(path, len(path), used, size - used, used_inodes, 10_000_000 - used_inodes)


@pytest.mark.parametrize(
    ("measured", "expected"),
    [
        (usage(84), Pressure.NONE),
        (usage(86), Pressure.HIGH),
        (usage(96), Pressure.CRITICAL),
        (usage(49, 200 * MIB), Pressure.NONE),
        (usage(51, 200 * MIB), Pressure.HIGH),
        (usage(97, 200 * MIB), Pressure.CRITICAL),
        (usage(97, 10 * TIB), Pressure.MILD),
        (usage(99.95, 10 * TIB), Pressure.HIGH),
        (usage(99.99, 10 * TIB), Pressure.CRITICAL),
        (usage(1, inodes=86), Pressure.HIGH),
        (usage(1, 10 * TIB, inodes=96), Pressure.CRITICAL),
        (usage(1, inodes=84), Pressure.NONE),
        (DiskUsage("/few-inodes", 1, GIB, 9 * GIB, 30_000, 20_000), Pressure.HIGH),
        (DiskUsage("/btrfs", 1, GIB, 9 * GIB), Pressure.NONE),
        (DiskUsage("/ramfs", 1, 0, 0), Pressure.NONE),
    ],
)
def test_pressure(measured: DiskUsage, expected: Pressure) -> None:
    assert pressure_of(measured, 85) is expected
    assert pressure_of(measured, 0) is Pressure.NONE


def test_warnings_start_before_the_limit_and_do_not_flap() -> None:
    alarms = DiskAlarms(85)
    warnings = [alarms.update([usage(p)]).warning for p in (79, 80.1, 78.5, 77, 91, 89, 87, 97)]
    steps = (0, 80, 80, 0, 90, 90, 85, 95)
    assert warnings == [f"the disk containing /state is over {s}% full" if s else "" for s in steps]


def test_inode_usage_is_reported_even_when_reclaiming_is_disabled() -> None:
    alarms = DiskAlarms(0)
    assert alarms.update([usage(1, inodes=91)]).warning.endswith("uses over 90% of its inodes")
    assert "is out of inodes" in alarms.update([usage(1, inodes=100)]).problem


def test_disk_full_condition_clears_with_hysteresis() -> None:
    alarms = DiskAlarms(85)
    problems = [
        alarms.update([DiskUsage("/state", 1, GIB, free * MIB)]).problem for free in (8, 7, 9, 11)
    ]
    full = "the disk containing /state is full"
    assert problems == ["", full, full, ""]


def test_a_full_engine_disk_blocks_only_containers_unless_the_agent_shares_it() -> None:
    docker = usage(100, path="/docker")
    assert DiskAlarms(85).update([usage(1)], [docker]) == DiskCondition(
        warning="the disk containing /docker is full", is_engine_disk_full=True
    )
    assert DiskAlarms(85).update([docker], [docker]) == DiskCondition(
        problem="the disk containing /docker is full", is_engine_disk_full=True
    )
