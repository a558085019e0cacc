"""The interface through which a data plane sends path probes and collects the responses."""

from __future__ import annotations

import enum
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple, Protocol

from skep.domain.base import NodeId
from skep.domain.rows.datapaths import PathTransport


class PathKey(NamedTuple):
    """Identifies the path from this node to a peer."""

    node_id: NodeId
    transport: PathTransport


@dataclass(frozen=True, slots=True)
class ProbeTarget:
    """The far end of a path."""

    key: PathKey
    address: str
    """The peer's ingress address, which is also its address in the WireGuard tunnel."""
    peer_mtu: int = 0
    """The MTU of the peer's underlay interface. If it is 0, all probes are small."""
    fallbacks: tuple[str, ...] = ()
    """Addresses that refuse a TCP connection even if the peer's firewall drops pings."""


class PathProbe(NamedTuple):
    """One round's probe of a path.

    Normally, it is a single full-size ping. A thorough probe adds a small ping and the fallbacks.
    """

    target: ProbeTarget
    is_thorough: bool = False
    number: int = 0
    """Counts the probes of the path, so that responses can be matched with them."""
    has_fallbacks: bool = False
    """Whether the fallbacks are tried even if the probe is not thorough."""


class Response(NamedTuple):
    """The response to a probe's first full-size ping, or to its fallback."""

    source: tuple[str, PathTransport]
    """The peer's address and the transport."""
    number: int
    rtt_s: float | None
    """The round-trip time, or None if it was not measured."""
    is_fallback: bool = False


class Signal(enum.Flag):
    """What was observed on a path since the previous round."""

    NONE = 0
    FULL = enum.auto()
    """A response to the largest ping that is sent on the path."""
    SMALL = enum.auto()
    FALLBACK = enum.auto()
    HEARD = enum.auto()
    """One of the peer's own probes."""
    UNSENT = enum.auto()
    """A local error prevented the probe, so silence proves nothing."""


class Prober(Protocol):
    """Sends probes to which the peer's kernel responds. No method blocks or raises."""

    def send(self, probes: Sequence[PathProbe]) -> None:
        """Send one round of probes."""

    def collect(self) -> Mapping[tuple[str, PathTransport], Signal]:
        """Return the signals since the previous call, by the peer's address and the transport."""

    def take_responses(self) -> Sequence[Response]:
        """Return and forget the responses that `collect` has found, in order of arrival."""

    def get_port(self, transport: PathTransport) -> int:
        """Return the UDP port of a transport."""

    def retain(self, transports: Collection[PathTransport]) -> None:
        """Release the resources of all other transports."""
