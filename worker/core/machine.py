"""Parses a host's CPU, network and disk counters from /proc."""

from __future__ import annotations

from collections.abc import Collection
from typing import NamedTuple

# The /proc/stat columns that do not count as CPU usage: idle, iowait and steal.
_UNUSED = (3, 4, 7)
# The guest columns are omitted because guest time is already included in user time.
_COLUMNS = 8
_KIB = 1024


class MachineCounts(NamedTuple):
    """Cumulative counters since boot: CPU seconds across all cores, and network and disk bytes."""

    cpu_s: float
    received: int
    sent: int
    read: int
    written: int


def machine_counts(
    stat: str, net_dev: str, vmstat: str, links: Collection[str], ticks_per_s: int
) -> MachineCounts:
    """Parse the counters in /proc/stat, /proc/net/dev and /proc/vmstat.

    Only the network interfaces in `links` are counted.
    """
    ticks = [int(column) for column in stat.partition("\n")[0].split()[1 : _COLUMNS + 1]]
    busy = sum(ticks) - sum(ticks[index] for index in _UNUSED if index < len(ticks))
    received = sent = 0
    for line in net_dev.splitlines():
        name, colon, rest = line.partition(":")
        if colon and name.strip() in links:
            counts = rest.split()
            received, sent = received + int(counts[0]), sent + int(counts[8])
    read, written = _bytes(vmstat, "pgpgin "), _bytes(vmstat, "pgpgout ")
    return MachineCounts(busy / ticks_per_s, received, sent, read, written)


def used_memory(meminfo: str) -> int:
    """Return the bytes of memory in use (total minus available), according to /proc/meminfo."""
    return _bytes(meminfo, "MemTotal:") - _bytes(meminfo, "MemAvailable:")


def _bytes(text: str, name: str) -> int:
    """Return the KiB value that follows `name`, in bytes, or 0 if `name` is missing."""
    words = text.partition(name)[2].split(None, 1)
    return int(words[0]) * _KIB if words else 0
