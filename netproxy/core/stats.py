"""Kernel counters for the services on a node."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field


@dataclass(frozen=True, slots=True)
class VipStats:
    """Connections and UDP flows from this node's tasks to a service's virtual IPs."""

    connections: int = 0
    refused: int = 0
    flows: int = 0


@dataclass(frozen=True, slots=True)
class TrafficStats:
    """Statistics for TCP connections to a service's virtual IPs.

    `round_trip_s` is the sum over all `established` connections. The byte counts cover closed
    connections only.
    """

    established: int = 0
    round_trip_s: float = 0.0
    from_client_bytes: int = 0
    from_task_bytes: int = 0


@dataclass(frozen=True, slots=True)
class PortStats:
    """Counters for one published port on this node.

    For UDP, `connections` counts flows. Packets and bytes are counted in both directions.
    """

    service_name: str
    port: str  # "8080/tcp"
    connections: int
    packets: int
    bytes: int


@dataclass(frozen=True)
class Stats:
    """All kernel counters of a node, keyed by service name."""

    vips: Mapping[str, VipStats] = field(default_factory=dict)
    traffic: Mapping[str, TrafficStats] = field(default_factory=dict)
    ports: tuple[PortStats, ...] = ()
    strays: int = 0
    """Packets dropped because their address was not translated."""
