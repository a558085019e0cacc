"""Fast path program fragments that select tasks and track TCP state; see `notrack`.

Registers are used as in `packets`. The fragments use stack offsets -88 to -200. Side 0 is the
client and side 1 is the task.
"""

from __future__ import annotations

from skep.netproxy.kernel.bpf.core import IF_NEW, Assembler, Helper, Register
from skep.netproxy.kernel.ingress.core import notrack, packets
from skep.netproxy.kernel.ingress.core.notrack import (
    AFTER_FIN,
    AFTER_SYN,
    FINS,
    STAGE,
    TO_CLIENT,
    TO_TASK,
    Fin,
    Stage,
)
from skep.netproxy.kernel.ingress.core.packets import ACK, FIN, RST, SYN
from skep.netproxy.kernel.ingress.core.table import NEW_PRIORITY
from skep.netproxy.kernel.links.core.names import MAC_PREFIX

R0, R1, R2, R3, R4, R5, R6, R7, R8, R9, FP = Register

CLIENT, TASK = 0, 1
# Stack offsets: the connection key, the client key, a key for other maps, the time and a new value.
_ENDS, _CLIENT, _NUMBER, _NOW, _VALUE = -88, -100, -104, -112, -200
# The acknowledgment of a SYN may also cover up to this many bytes of data.
_FIRST_BYTES = 1 << 16
# A client's reset is accepted if it is at most this many bytes ahead of the task's last
# acknowledgment.
_WINDOW_BYTES = 1 << 20
# After a client sends IP fragments, its connections go through the nftables rules for this long, in
# units of 2^30 ns.
_BARRED_FOR = 600


def follow(a: Assembler, side: int, send: str) -> None:
    """Emit code that handles a packet arriving from `side`.

    If the connection is or becomes untracked, the code jumps to `send` with r8 pointing to the
    forwarding entry. Otherwise it falls through.
    """
    _find_connection(a, side, "no connection", "tracked")
    a.load(R9, R7, packets.TCP_FLAGS, 1)
    if side == CLIENT:
        _follow_client(a)
    else:
        _follow_task(a)
    a.label("matched")
    direction = TO_TASK if side == CLIENT else TO_CLIENT
    # Copy the entry, because this packet may close the connection.
    _copy(a, (R8, direction), (FP, _VALUE), packets.FORWARDING_ENTRY_BYTES)
    _follow_end(a, side)
    a.label("untracked")
    a.compute(R8, "=", FP)
    a.compute(R8, "+=", _VALUE)
    a.jump(send)
    a.label("no connection")
    if side == CLIENT:
        _select_task(a)
        a.compute(R8, "=", FP)
        a.compute(R8, "+=", _VALUE + TO_TASK)
        a.jump(send)
    a.label("tracked")


def _find_connection(a: Assembler, side: int, not_found: str, mismatch: str) -> None:
    """Set r8 to the packet's connection.

    Jumps to `not_found` if the client's port has no connection, and to `mismatch` if its connection
    has a different destination.
    """
    source, destination = (packets.SOURCE, packets.PORTS), (packets.DESTINATION, packets.PORTS + 2)
    client, server = (source, destination) if side == CLIENT else (destination, source)
    for at, offset, size in ((0, client[0], 4), (4, client[1], 2)):
        a.load(R1, R7, offset, size)
        a.store(FP, _ENDS + at, R1, 4)
    a.lookup("skep_untracked", _ENDS)
    a.jump_if(R0, "==", 0, not_found)
    a.compute(R8, "=", R0)
    # The reverse forwarding entry holds the expected address and port.
    back = TO_CLIENT if side == CLIENT else TO_TASK
    port = packets.TO_PORTS + (0 if side == CLIENT else 2)
    for at, offset, size in ((packets.TO_ADDRESS, server[0], 4), (port, server[1], 2)):
        a.load(R1, R8, back + at, size)
        a.load(R2, R7, offset, size)
        a.jump_if(R1, "!=", R2, mismatch)


def _follow_client(a: Assembler) -> None:
    """Advance the handshake state for a packet from the client.

    Only a client that has seen the task's SYN-ACK can complete the handshake. Until then, other
    packets go through the rules, because the SYN may have been spoofed with the tuple of an
    existing connection.
    """
    # The packet has bypassed both the rules and the kernel's source validation.
    a.load(R1, R8, TO_CLIENT + packets.OUTPUT_IFINDEX, 4)
    a.load(R2, R6, packets.INTERFACE, 4)
    a.jump_if(R1, "!=", R2, "tracked")
    a.load(R3, R8, STAGE, 1)
    a.jump_if(R9, "&", SYN, "another SYN")
    a.jump_if(R3, "==", Stage.ESTABLISHED, "matched")
    a.jump_if(R3, "==", Stage.ASKED, "tracked")
    a.jump_if(R9, "&", RST, "aborted")
    _require_ack(a, TASK)
    a.store(R8, STAGE, Stage.ESTABLISHED, 1)
    a.jump("matched")

    a.label("aborted")
    packets.load_number(a, R1, packets.SEQUENCES)
    a.load(R2, R8, AFTER_SYN, 4)
    a.jump_if(R1, "==", R2, "matched")
    a.jump("tracked")

    # If the task has already responded, forward the SYN to it. Otherwise, the task may have exited.
    a.label("another SYN")
    a.jump_if(R3, "==", Stage.ASKED, "restart")
    a.jump_if(R3, "==", Stage.ANSWERED, "SYN-ACK lost")
    for side in (CLIENT, TASK):
        a.load(R1, R8, FINS + side, 1)
        a.jump_if(R1, "!=", Fin.NONE, "restart")
    a.jump("matched")
    a.label("SYN-ACK lost")
    _load_after_syn(a, R1)
    a.load(R2, R8, AFTER_SYN, 4)
    a.jump_if(R1, "==", R2, "matched", bits=32)
    a.label("restart")
    a.remove("skep_untracked", _ENDS)
    a.jump("tracked")


def _follow_task(a: Assembler) -> None:
    """Advance the handshake state for a packet from the task.

    Packets that precede the task's SYN-ACK belong to another connection with the same tuple.
    """
    a.load(R3, R8, STAGE, 1)
    a.jump_if(R3, "==", Stage.ESTABLISHED, "matched")
    a.jump_if(R9, "&", SYN | RST, "answer")
    a.jump_if(R3, "==", Stage.ANSWERED, "matched")
    a.jump("tracked")
    a.label("answer")
    a.jump_if(R3, "==", Stage.ANSWERED, "answered")
    _require_ack(a, CLIENT)
    a.label("answered")
    _load_after_syn(a, R1)
    a.store(R8, AFTER_SYN + 4 * TASK, R1, 4)
    a.store(R8, STAGE, Stage.ANSWERED, 1)


def _require_ack(a: Assembler, side: int) -> None:
    """Jump to "tracked" unless the packet acknowledges the SYN of `side`."""
    a.compute(R1, "=", R9)
    a.compute(R1, "&=", ACK)
    a.jump_if(R1, "==", 0, "tracked")
    packets.load_number(a, R1, packets.ACKNOWLEDGED)
    a.load(R2, R8, AFTER_SYN + 4 * side, 4)
    a.compute(R1, "-=", R2)
    a.jump_if(R1, ">=", _FIRST_BYTES, "tracked", bits=32)


def _load_after_syn(a: Assembler, number: Register) -> None:
    packets.load_number(a, number, packets.SEQUENCES)
    a.compute(number, "+=", 1)


def _follow_end(a: Assembler, side: int) -> None:
    """Delete the connection on a reset, or once both FINs have been acknowledged."""
    other_side = 1 - side
    a.jump_if(R9, "&", RST, "reset" if side == CLIENT else "over")
    if side == TASK:
        packets.load_number(a, R1, packets.ACKNOWLEDGED)
        a.store(R8, notrack.RECEIVED, R1, 4)
    a.load(R1, R8, FINS + side, 1)
    a.jump_if(R1, "!=", Fin.NONE, "acknowledges")
    a.compute(R9, "&=", FIN)
    a.jump_if(R9, "==", 0, "acknowledges")
    packets.load_end(a, R1, R2)
    a.compute(R1, "+=", 1)
    a.store(R8, AFTER_FIN + 4 * side, R1, 4)
    a.store(R8, FINS + side, Fin.SENT, 1)

    a.label("acknowledges")
    a.load(R1, R8, FINS + other_side, 1)
    a.jump_if(R1, "==", Fin.NONE, "untracked")
    packets.load_number(a, R1, packets.ACKNOWLEDGED)
    a.load(R2, R8, AFTER_FIN + 4 * other_side, 4)
    a.jump_if(R1, "!=", R2, "untracked")
    a.store(R8, FINS + other_side, Fin.ACKNOWLEDGED, 1)
    a.load(R1, R8, FINS + side, 1)
    a.jump_if(R1, "!=", Fin.ACKNOWLEDGED, "untracked")
    if side == CLIENT:
        a.jump("over")
        a.label("reset")
        packets.load_number(a, R1, packets.SEQUENCES)
        a.load(R2, R8, notrack.RECEIVED, 4)
        a.compute(R1, "-=", R2)
        a.jump_if(R1, ">", _WINDOW_BYTES, "untracked", bits=32)
    a.label("over")
    a.remove("skep_untracked", _ENDS)


def _select_task(a: Assembler) -> None:
    """Select a task for a SYN from a high-volume client, and create the connection entry.

    The entry is stored on the stack and in the map. Jumps to "tracked" for any other packet.
    """
    a.load(R1, R7, packets.TCP_FLAGS, 1)
    a.compute(R1, "&=", SYN | ACK | FIN | RST)
    a.jump_if(R1, "!=", SYN, "tracked")
    _store_client(a, (R7, packets.SOURCE), (R7, packets.DESTINATION), (R7, packets.PORTS + 2))
    _find_client(a, "tracked")
    a.load(R1, R9, notrack.COUNT, 4)
    a.jump_if(R1, "<", notrack.BUSY_THRESHOLD, "tracked")
    a.load(R1, R9, notrack.IS_ANSWERED, 4)
    a.jump_if(R1, "==", 0, "tracked")
    a.load(R1, R9, notrack.LINK, 4)
    a.load(R2, R6, packets.INTERFACE, 4)
    a.jump_if(R1, "!=", R2, "tracked")
    a.store(FP, _NUMBER, 0, 4)
    a.lookup("skep_permit", _NUMBER)
    a.jump_if(R0, "==", 0, "tracked")
    a.load(R1, R0, 0, 8)
    a.load(R2, FP, _NOW, 8)
    a.jump_if(R1, "<=", R2, "tracked")

    a.lookup("skep_ports", _CLIENT + 8)
    a.jump_if(R0, "==", 0, "tracked")
    a.compute(R1, "=", 1)
    a.fetch_add(R0, notrack.TURN, R1)
    a.load(R2, R0, notrack.TASK_COUNT, 4)
    a.compute(R1, "%=", R2)
    a.compute(R1, "&=", notrack.TASKS_LIMIT - 1)  # for the verifier
    a.compute(R1, "<<=", 2)
    a.load(R3, R0, notrack.TARGET, 2)
    a.compute(R0, "+=", R1)
    a.load(R2, R0, notrack.ADDRESSES, 4)
    _store_connection(a, R2, R3)
    a.update("skep_untracked", _ENDS, _VALUE, IF_NEW)
    a.jump_if(R0, "!=", 0, "tracked", bits=32)
    packets.find_counters(a, _CLIENT + 8)
    a.compute(R1, "=", 1)
    a.fetch_add(R0, packets.CONNECTIONS, R1)


def _store_connection(a: Assembler, address: Register, port: Register) -> None:
    """Build a connection entry for the given task on the stack.

    r9 must point to the client entry.
    """
    forward, back = _VALUE + TO_TASK, _VALUE + TO_CLIENT
    _clear(a, notrack.CONNECTION_BYTES)
    a.store(FP, forward + packets.TO_ADDRESS, address, 4)
    a.store(FP, forward + packets.TO_PORTS + 2, port, 2)
    _copy(a, (R7, packets.PORTS), (FP, forward + packets.TO_PORTS), 2)
    _store_mac(a, forward + packets.MACS, address)
    a.load(address, R9, notrack.INGRESS_ADDRESS, 4)
    _store_mac(a, forward + packets.MACS + 6, address)
    _copy(a, (R9, notrack.INGRESS_LINK), (FP, forward + packets.OUTPUT_IFINDEX), 4)

    _copy(a, (R7, packets.DESTINATION), (FP, back + packets.TO_ADDRESS), 4)
    _copy(a, (R7, packets.PORTS + 2), (FP, back + packets.TO_PORTS), 2)
    _copy(a, (R7, packets.PORTS), (FP, back + packets.TO_PORTS + 2), 2)
    _copy(a, (R9, notrack.ANSWER_MACS), (FP, back + packets.MACS), 12)
    _copy(a, (R9, notrack.LINK), (FP, back + packets.OUTPUT_IFINDEX), 4)

    for way in (forward, back):
        _copy(a, (R7, packets.PORTS + 2), (FP, way + packets.PUBLISHED), 2)
    _load_after_syn(a, R1)
    a.store(FP, _VALUE + AFTER_SYN, R1, 4)
    a.load(R1, FP, _NOW, 8)
    a.store(FP, _VALUE + notrack.OPENED, R1, 8)


def _store_mac(a: Assembler, at: int, address: Register) -> None:
    """Store the MAC for an address on the stack, in pieces because stack writes must be aligned."""
    a.store(FP, at, int.from_bytes(MAC_PREFIX, "little"), 2)
    a.store(FP, at + 2, address, 2)
    a.compute(address, ">>=", 16)
    a.store(FP, at + 4, address, 2)


def count_attempt(a: Assembler, key_at: int) -> None:
    """Increment a client's connection count if the nftables rules accepted its SYN.

    The packet's untranslated key must be on the stack at `key_at`. The emitted code exits the
    program.
    """
    a.load(R1, R6, packets.PRIORITY, 4)
    a.jump_if(R1, "!=", NEW_PRIORITY, "next")
    _store_client(a, (FP, key_at), (FP, key_at + 4), (FP, key_at + 10))
    _find_client(a, "new lease")
    a.load(R1, R9, notrack.LINK, 4)
    a.load(R2, R6, packets.INGRESS_IFINDEX, 4)
    a.jump_if(R1, "!=", R2, "next")
    a.load(R1, R9, notrack.COUNT, 4)
    a.compute(R1, "+=", 1)
    a.store(R9, notrack.COUNT, R1, 4)
    a.jump("next")

    a.label("new lease")
    _clear(a, notrack.CLIENT_BYTES)
    a.store(FP, _VALUE + notrack.COUNT, 1, 4)
    _copy(a, (R6, packets.INGRESS_IFINDEX), (FP, _VALUE + notrack.LINK), 4)
    _copy(a, (R6, packets.INTERFACE), (FP, _VALUE + notrack.INGRESS_LINK), 4)
    _copy(a, (R7, packets.ADDRESS_IN_MAC), (FP, _VALUE + notrack.INGRESS_ADDRESS), 4)
    a.compute(R1, "=", packets.LEASE_NS)
    _lease(a, R1)
    a.jump("next")


def record_reply(a: Assembler) -> None:
    """Learn the return path from a task's SYN-ACK as it leaves a client-facing interface.

    The emitted code ends the program.
    """
    _store_client(a, (R7, packets.DESTINATION), (R7, packets.SOURCE), (R7, packets.PORTS))
    _find_client(a, "next")
    for at, field in (
        (notrack.LINK, packets.INTERFACE),
        (notrack.INGRESS_LINK, packets.INGRESS_IFINDEX),
    ):
        a.load(R1, R9, at, 4)
        a.load(R2, R6, field, 4)
        a.jump_if(R1, "!=", R2, "next")
    _copy(a, (R7, 0), (R9, notrack.ANSWER_MACS), 12)
    a.store(R9, notrack.IS_ANSWERED, 1, 4)
    a.jump("next")


def reject_fragment(a: Assembler) -> None:
    """Handle the first fragment of a client's packet, dropping it if the connection is untracked.

    Otherwise the kernel would treat the connection as new, and a different task would reset it. The
    emitted code ends the program.
    """
    a.load(R1, R7, packets.FRAGMENT, 2)
    a.jump_if(R1, "&", packets.FRAGMENT_OFFSET, "next")
    _store_client(a, (R7, packets.SOURCE), (R7, packets.DESTINATION), (R7, packets.PORTS + 2))
    _clear(a, notrack.CLIENT_BYTES)
    a.call(Helper.GET_COARSE_TIME)
    a.store(FP, _NOW, R0, 8)
    a.compute(R1, "=", _BARRED_FOR)
    a.compute(R1, "<<=", 30)
    _lease(a, R1)
    _find_connection(a, CLIENT, "next", "next")
    a.load(R1, R8, STAGE, 1)
    a.jump_if(R1, "==", Stage.ASKED, "next")
    packets.drop(a)


Field = tuple[Register, int]


def _store_client(a: Assembler, address: Field, node: Field, port: Field) -> None:
    for at, (base, offset), size in ((0, address, 4), (4, node, 4), (8, port, 2)):
        a.load(R1, base, offset, size)
        a.store(FP, _CLIENT + at, R1, 4)


def _find_client(a: Assembler, not_found: str) -> None:
    """Set r9 to the client entry if its lease is still valid, and store the time on the stack."""
    a.call(Helper.GET_COARSE_TIME)
    a.store(FP, _NOW, R0, 8)
    a.lookup("skep_clients", _CLIENT)
    a.jump_if(R0, "==", 0, not_found)
    a.compute(R9, "=", R0)
    a.load(R1, R9, notrack.UNTIL, 8)
    a.load(R2, FP, _NOW, 8)
    a.jump_if(R1, "<=", R2, not_found)


def _lease(a: Assembler, span_ns: Register) -> None:
    """Copy the client entry from the stack to the map, with a lease of `span_ns`."""
    a.load(R2, FP, _NOW, 8)
    a.compute(R2, "+=", span_ns)
    a.store(FP, _VALUE + notrack.UNTIL, R2, 8)
    a.update("skep_clients", _CLIENT, _VALUE)


def _clear(a: Assembler, size: int) -> None:
    for at in range(0, size, 8):
        a.store(FP, _VALUE + at, 0, 8)


def _copy(a: Assembler, source: Field, target: Field, size: int) -> None:
    """Copy `size` bytes using r1. `size` must be 2 or a multiple of 4."""
    for at in range(0, size, 4):
        a.load(R1, source[0], source[1] + at, min(size, 4))
        a.store(target[0], target[1] + at, R1, min(size, 4))
