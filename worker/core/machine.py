"""Counts a machine's use of its processors, networks and disks, from the kernel's files."""

from __future__ import annotations

from collections.abc import Collection
from typing import NamedTuple

# What /proc/stat counts while a processor does nothing: it is idle, or waits for a disk. The time
# that a hypervisor has taken isn't the machine's either.
_UNUSED = (3, 4, 7)
# Guests' time is a part of that of programs.
_COLUMNS = 8
_KIB = 1024


class MachineCounts(NamedTuple):
    """Seconds of all processors together, and bytes, since the machine has started."""

    cpu_s: float
    received: int
    sent: int
    read: int
    written: int


def machine_counts(
    stat: str, net_dev: str, vmstat: str, links: Collection[str], ticks_per_s: int
) -> MachineCounts:
    """The counts in /proc/stat, /proc/net/dev and /proc/vmstat. Of networks only these links
    count."""
    ticks = [int(each) for each in stat.partition("\n")[0].split()[1 : _COLUMNS + 1]]
    busy = sum(ticks) - sum(ticks[place] for place in _UNUSED if place < len(ticks))
    received = sent = 0
    for line in net_dev.splitlines():
        name, colon, rest = line.partition(":")
        if colon and name.strip() in links:
            counts = rest.split()
            received, sent = received + int(counts[0]), sent + int(counts[8])
    read, written = _bytes(vmstat, "pgpgin "), _bytes(vmstat, "pgpgout ")
    return MachineCounts(busy / ticks_per_s, received, sent, read, written)


def used_memory(meminfo: str) -> int:
    """The bytes that programs can't have any more, by /proc/meminfo."""
    return _bytes(meminfo, "MemTotal:") - _bytes(meminfo, "MemAvailable:")


def _bytes(text: str, name: str) -> int:
    """The KiB that follow a name, as bytes; 0 without that name."""
    words = text.partition(name)[2].split(None, 1)
    return int(words[0]) * _KIB if words else 0
