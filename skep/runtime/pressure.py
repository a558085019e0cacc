"""The thresholds at which a file system counts as short of space."""

from __future__ import annotations

import enum
import math
from dataclasses import dataclass

FULL_BYTES = 8 << 20
"""A disk with less free space than this is considered full.

This is enough for the agent's and netproxy's state files in a large cluster, or for a container.
"""
DEFAULT_DISK_PERCENT = 85
# On a small disk, a single task can easily fill the last 15%. Keep half of such a disk free, up to
# this amount. This also leaves a manager on the same disk well above its minimum of 128 MiB of free
# space.
MIN_HEADROOM_BYTES = 1 << 30
MIN_HEADROOM_INODES = 100_000
# With this much free space on a large disk, keeping logs is preferred over freeing space.
AMPLE_BYTES = 10 << 30
CRITICAL_PERCENT = 95
CRITICAL_BYTES = 2 << 30
FULL_INODES = 128
# To prevent flapping, a full disk accepts tasks again only once its free space exceeds the limit by
# this factor.
RECOVERY_FACTOR = 1.25


class Pressure(enum.IntEnum):
    """How urgently a file system needs space."""

    NONE = 0
    MILD = 1
    """Above `disk_percent`, but the disk is so large that plenty of space remains."""
    HIGH = 2
    CRITICAL = 3


@dataclass(frozen=True, slots=True)
class DiskUsage:
    """Usage of the file system that contains `path`, as `df` reports it.

    Free amounts exclude what is reserved for root. Both inode counts are 0 on file systems without
    an inode limit, such as btrfs.
    """

    path: str
    device: int
    used_bytes: int
    free_bytes: int
    used_inodes: int = 0
    free_inodes: int = 0

    @property
    def size_bytes(self) -> int:
        """The usable size."""
        return self.used_bytes + self.free_bytes

    @property
    def bytes_percent(self) -> float:
        """The percentage of space in use."""
        return 100 * self.used_bytes / max(self.size_bytes, 1)

    @property
    def inodes_percent(self) -> float:
        """The percentage of inodes in use."""
        return 100 * self.used_inodes / max(self.used_inodes + self.free_inodes, 1)


def pressure_of(usage: DiskUsage, disk_percent: int) -> Pressure:
    """Return a file system's pressure level. A `disk_percent` of 0 disables pressure."""
    if not disk_percent or not usage.size_bytes:
        return Pressure.NONE
    is_critical = usage.bytes_percent >= CRITICAL_PERCENT and usage.free_bytes < CRITICAL_BYTES
    if (
        is_critical
        or usage.inodes_percent >= CRITICAL_PERCENT
        or describe_shortage(usage, RECOVERY_FACTOR)
    ):
        return Pressure.CRITICAL
    headroom_bytes = min(MIN_HEADROOM_BYTES, usage.size_bytes // 2)
    headroom_inodes = min(MIN_HEADROOM_INODES, (usage.used_inodes + usage.free_inodes) // 2)
    has_headroom = usage.free_bytes >= headroom_bytes and usage.free_inodes >= headroom_inodes
    if usage.inodes_percent > disk_percent or not has_headroom:
        return Pressure.HIGH
    if usage.bytes_percent > disk_percent:
        return Pressure.HIGH if usage.free_bytes < AMPLE_BYTES else Pressure.MILD
    return Pressure.NONE


def reserve_of(
    usage: DiskUsage, level: Pressure, disk_percent: int = DEFAULT_DISK_PERCENT
) -> tuple[int, int]:
    """Return the bytes and inodes that must stay free for pressure to stay below `level`.

    `level` is HIGH or CRITICAL.
    """
    size, inodes = usage.size_bytes, usage.used_inodes + usage.free_inodes
    share = (100 - CRITICAL_PERCENT) / 100
    kept_bytes = [min(size * share, CRITICAL_BYTES), FULL_BYTES * RECOVERY_FACTOR]
    kept_inodes = [inodes * share, FULL_INODES * RECOVERY_FACTOR]
    if level is Pressure.HIGH:
        share = (100 - disk_percent) / 100
        kept_bytes += min(size * share, AMPLE_BYTES), min(MIN_HEADROOM_BYTES, size // 2)
        kept_inodes += inodes * share, min(MIN_HEADROOM_INODES, inodes // 2)
    return math.floor(max(kept_bytes)) + 1, math.floor(max(kept_inodes)) + 1


def describe_shortage(usage: DiskUsage, factor: float) -> str:
    """Describe a file system's space or inode exhaustion, or return "" if there is none."""
    if usage.size_bytes and usage.free_bytes < FULL_BYTES * factor:
        return "is full"
    if usage.used_inodes and usage.free_inodes < FULL_INODES * factor:
        return "is out of inodes"
    return ""
