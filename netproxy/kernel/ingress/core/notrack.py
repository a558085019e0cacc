"""Policy and maps for connections that BPF load balances without conntrack.

Tracking a short connection costs more than forwarding it. However, only the kernel can evaluate the
host's firewall, which may match on connection state or the original port. BPF therefore selects the
task only for clients that open many connections, such as load balancers, and only while that cannot
change the outcome:

- Within the current third of a second, the kernel has accepted `BUSY_THRESHOLD` new connections
  from this client to this address and port, and a reply has left through the same interface.
- No rule, such as a rate limit, treats some of these connections differently from the rest.
  netproxy checks this twice a second and renews a permit, which expires if netproxy stops.

Most of these connections close before the next scan. netproxy hands the rest over to conntrack,
which handles idle connections, fragments and ICMP messages. Until then, such packets are dropped
and TCP retransmits them. Entries are never evicted from the map. When it is full, new connections
go through the rules.
"""

from __future__ import annotations

import enum
import struct
from collections.abc import Mapping
from dataclasses import dataclass
from ipaddress import IPv4Address

from skep.netproxy.kernel.bpf.core import NO_PREALLOC, MapSpec, MapType
from skep.netproxy.kernel.ingress.core.table import IngressPort

BUSY_THRESHOLD = 16
SCAN_PERIOD_S = 0.5
PERMIT_NS = 1_500_000_000
# Younger connections are likely to close before the next scan.
TRACKED_AFTER_NS = 250_000_000
# How long netproxy waits for handshakes before detaching the programs.
STOP_NS = 1_000_000_000
# Matches the kernel's handshake timeout (nf_conntrack_tcp_timeout_syn_recv).
HANDSHAKE_NS = 60_000_000_000
# Handing a connection over to conntrack costs more than tracking it from the start. If one scan
# exceeds this limit, BPF load balancing is paused and all connections go through the nftables
# rules.
HANDOVERS_LIMIT, PAUSE_NS = 200, 30_000_000_000
# Ports with more tasks than this are load balanced by the rules. Must be a power of two.
TASKS_LIMIT = 256

# Offsets in a connection: its forwarding entries (see `packets`); the sequence numbers after the
# SYN and after the FIN, each for the client and then the task; its `Stage`; each side's `Fin`; the
# last sequence number that the task acknowledged; and the time it was opened.
TO_TASK, TO_CLIENT, AFTER_SYN, AFTER_FIN, STAGE, FINS = 0, 28, 56, 64, 72, 73
RECEIVED, OPENED = 76, 80
_CONNECTION = struct.Struct("<4s2x2s20x 4s2s22x 16x 3B5x Q")
CONNECTION_BYTES = _CONNECTION.size
# Offsets in a client: its lease expiration, its count of new connections, its interface, the MACs
# for replies, the node's interface and address on the ingress network, and whether a reply has been
# seen.
UNTIL, COUNT, LINK, ANSWER_MACS, INGRESS_LINK, INGRESS_ADDRESS = 0, 8, 12, 16, 28, 32
IS_ANSWERED, CLIENT_BYTES = 36, 40
# Offsets in a port: the round-robin counter, the task count, the target port and the task
# addresses.
TURN, TASK_COUNT, TARGET, ADDRESSES = 0, 8, 12, 16
_PORT = struct.Struct(f"<QI2s2x{4 * TASKS_LIMIT}s")

MAPS: Mapping[str, MapSpec] = {
    # client address and port, zero-padded -> connection
    "skep_untracked": MapSpec(MapType.HASH, 8, CONNECTION_BYTES, 8192),
    # client address, node address and published port, zero-padded -> client
    "skep_clients": MapSpec(MapType.LRU_HASH, 12, CLIENT_BYTES, 4096),
    # published TCP port, zero-padded -> port
    "skep_ports": MapSpec(MapType.HASH, 4, _PORT.size, 65536, NO_PREALLOC),
    # 0 -> expiration time of the permit, in nanoseconds of the monotonic clock
    "skep_permit": MapSpec(MapType.ARRAY, 4, 8, 1),
}


class Stage(enum.IntEnum):
    """The state of a connection's TCP handshake."""

    ASKED = 0
    ANSWERED = 1
    ESTABLISHED = 2


class Fin(enum.IntEnum):
    """The shutdown state of one side of a connection."""

    NONE = 0
    SENT = 1
    ACKNOWLEDGED = 2


@dataclass(frozen=True, slots=True)
class Connection:
    """An untracked connection. `closed_sides` is the number of sides that have sent a FIN."""

    client: tuple[str, int]
    node: tuple[str, int]
    task: tuple[str, int]
    stage: Stage
    closed_sides: int
    opened_at_ns: int

    def is_due(self, now_ns: int) -> bool:
        """Return whether the connection should be handed over to conntrack."""
        return self.stage is Stage.ESTABLISHED and now_ns - self.opened_at_ns >= TRACKED_AFTER_NS

    def is_live(self, now_ns: int) -> bool:
        """Return whether the connection is established or may still complete its handshake."""
        return self.stage is Stage.ESTABLISHED or now_ns - self.opened_at_ns < STOP_NS

    def is_abandoned(self, now_ns: int) -> bool:
        """Return whether the handshake has timed out.

        Incomplete handshakes are never handed over, because an attacker could spoof one with the
        tuple of a tracked connection.
        """
        return self.stage is not Stage.ESTABLISHED and now_ns - self.opened_at_ns >= HANDSHAKE_NS


def read_connection(key: bytes, value: bytes) -> Connection:
    """Decode an entry of `skep_untracked`."""
    task, target, node, published, stage, *fins, opened_ns = _CONNECTION.unpack(value)
    return Connection(
        client=(str(IPv4Address(key[:4])), int.from_bytes(key[4:6])),
        node=(str(IPv4Address(node)), int.from_bytes(published)),
        task=(str(IPv4Address(task)), int.from_bytes(target)),
        stage=Stage(stage),
        closed_sides=sum(fin != Fin.NONE for fin in fins),
        opened_at_ns=opened_ns,
    )


def is_eligible(port: IngressPort) -> bool:
    """Return whether a port is eligible for BPF load balancing (the `skep_ports` map)."""
    return port.protocol == "tcp" and 0 < len(port.backends) <= TASKS_LIMIT


def port_key(published: int) -> bytes:
    """Encode a key of `skep_ports`."""
    return struct.pack("!H2x", published)


def port_value(port: IngressPort) -> bytes:
    """Encode a value of `skep_ports`.

    Values are replaced atomically, so programs never see a partial update.
    """
    tasks = sorted(set(port.backends))
    addresses = b"".join(IPv4Address(task).packed for task in tasks)
    return _PORT.pack(0, len(tasks), port.target.to_bytes(2), addresses)


def permit_entry(until_ns: int) -> tuple[bytes, bytes]:
    """Encode the key and value of the single `skep_permit` entry."""
    return bytes(4), until_ns.to_bytes(8, "little")
