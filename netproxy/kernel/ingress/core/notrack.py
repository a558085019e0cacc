"""Connections whose task BPF has chosen, and that the kernel doesn't track: the rules and the maps.

To track a short connection costs more than to forward it. But only the kernel can check it against
the owner's firewall, which may ask for its state or its original port. So BPF chooses for clients
that open many connections, such as a load balancer, and only while it can't make a difference:

- The kernel has let `BUSY_FROM` new connections of this client through to this address and port
  within the present third of a second, and an answer back by the same interface.
- No rule treats some of such connections differently from others, as a limit of their rate does.
  netproxy looks twice a second, and renews a permit; without netproxy it runs out.

Most of these connections end before netproxy looks. It hands the others to the kernel's tracking,
which knows what to do with idle ones, fragments and messages of ICMP. Until then such packets are
lost, and TCP repeats them. Nothing is ever dropped from the map to make room: when it is full, new
connections go by the rules.
"""

from __future__ import annotations

import enum
import struct
from collections.abc import Mapping
from dataclasses import dataclass
from ipaddress import IPv4Address

from skep.netproxy.kernel.bpf.core import NO_PREALLOC, MapSpec, MapType
from skep.netproxy.kernel.ingress.core.table import IngressPort

BUSY_FROM = 16
LOOK_PERIOD_S = 0.5
PERMIT_NS = 1_500_000_000
# Younger connections may well end before the next look.
TRACKED_AFTER_NS = 250_000_000
# How long netproxy waits for handshakes before the programs go.
STOP_NS = 1_000_000_000
# As long as the kernel waits for a handshake (nf_conntrack_tcp_timeout_syn_recv).
HANDSHAKE_NS = 60_000_000_000
# To hand a connection over costs more than to track it from the start. After so many at one look,
# all go by the rules for a while.
HANDOVERS_LIMIT, PAUSE_NS = 200, 30_000_000_000
# Ports with more tasks go by the rules. It is a power of two.
TASKS_LIMIT = 256

# Offsets in a connection: how its packets are sent on (see `packets`); for the client and then for
# the task, the sequence numbers after the SYN and after the FIN; its `Stage`; each side's `Fin`;
# the last number that the task has acknowledged; and when it was opened.
TO_TASK, TO_CLIENT, AFTER_SYN, AFTER_FIN, STAGE, FINS = 0, 28, 56, 64, 72, 73
RECEIVED, OPENED = 76, 80
_CONNECTION = struct.Struct("<4s2x2s20x 4s2s22x 16x 3B5x Q")
CONNECTION_BYTES = _CONNECTION.size
# Offsets in a client: the end of its lease, the number of its new connections, its interface, the
# MACs of the answers, the node's interface and address on the ingress network, and whether an
# answer has passed.
UNTIL, COUNT, LINK, ANSWER_MACS, INGRESS_LINK, INGRESS_ADDRESS = 0, 8, 12, 16, 28, 32
IS_ANSWERED, CLIENT_BYTES = 36, 40
# Offsets in a port: the number of choices so far, that of its tasks, their port, their addresses.
TURN, TASK_COUNT, TARGET, ADDRESSES = 0, 8, 12, 16
_PORT = struct.Struct(f"<QI2s2x{4 * TASKS_LIMIT}s")

MAPS: Mapping[str, MapSpec] = {
    # a client's address and port, and two zeros -> its connection
    "skep_untracked": MapSpec(MapType.HASH, 8, CONNECTION_BYTES, 8192),
    # a client's address, the node's, the published port and two zeros -> the client
    "skep_clients": MapSpec(MapType.LRU_HASH, 12, CLIENT_BYTES, 4096),
    # a published TCP port and two zeros -> the port
    "skep_ports": MapSpec(MapType.HASH, 4, _PORT.size, 65536, NO_PREALLOC),
    # 0 -> until when BPF may choose, in nanoseconds of the monotonic clock
    "skep_permit": MapSpec(MapType.ARRAY, 4, 8, 1),
}


class Stage(enum.IntEnum):
    """How far the handshake has come."""

    ASKED = 0
    ANSWERED = 1
    ESTABLISHED = 2


class Fin(enum.IntEnum):
    """How far one side has come with ending the connection."""

    NONE = 0
    SENT = 1
    ACKNOWLEDGED = 2


@dataclass(frozen=True, slots=True)
class Connection:
    """An untracked one. `ended_sides` is the number of sides that have sent a FIN."""

    client: tuple[str, int]
    node: tuple[str, int]
    task: tuple[str, int]
    stage: Stage
    ended_sides: int
    opened_ns: int

    def is_due(self, now_ns: int) -> bool:
        """Whether the kernel should track it from now on."""
        return self.stage is Stage.ESTABLISHED and now_ns - self.opened_ns >= TRACKED_AFTER_NS

    def is_wanted(self, now_ns: int) -> bool:
        """Whether it is established, or may be in a moment."""
        return self.stage is Stage.ESTABLISHED or now_ns - self.opened_ns < STOP_NS

    def is_abandoned(self, now_ns: int) -> bool:
        """Whether it is an attempt that won't be finished. The kernel never gets those: a stranger
        can send one in the name of a connection that it has."""
        return self.stage is not Stage.ESTABLISHED and now_ns - self.opened_ns >= HANDSHAKE_NS


def read_connection(key: bytes, value: bytes) -> Connection:
    """An entry of `skep_untracked`."""
    task, target, node, published, stage, *fins, opened_ns = _CONNECTION.unpack(value)
    return Connection(
        client=(str(IPv4Address(key[:4])), int.from_bytes(key[4:6])),
        node=(str(IPv4Address(node)), int.from_bytes(published)),
        task=(str(IPv4Address(task)), int.from_bytes(target)),
        stage=Stage(stage),
        ended_sides=sum(fin != Fin.NONE for fin in fins),
        opened_ns=opened_ns,
    )


def can_choose(port: IngressPort) -> bool:
    """Whether this port belongs into `skep_ports`."""
    return port.protocol == "tcp" and 0 < len(port.backends) <= TASKS_LIMIT


def port_key(published: int) -> bytes:
    """A key of `skep_ports`."""
    return struct.pack("!H2x", published)


def port_value(port: IngressPort) -> bytes:
    """A value of `skep_ports`. It is replaced as a whole, so no choice is made from half of it."""
    tasks = sorted(set(port.backends))
    addresses = b"".join(IPv4Address(task).packed for task in tasks)
    return _PORT.pack(0, len(tasks), port.target.to_bytes(2), addresses)


def permit_entry(until_ns: int) -> tuple[bytes, bytes]:
    """The entry of `skep_permit`."""
    return bytes(4), until_ns.to_bytes(8, "little")
