"""The agent's state on disk: one file of checksummed records, one sync per change.

The first record is the header, and each change is one record. A record is synced before the next
one is written, so a crash can tear only the last one, which was never reported. A file with other
damage, or of a newer release, is set aside. The agent then knows its tasks from its engines, and
their assignments from the leader's first complete set. Only the highest term is taken from what can
still be read, so that no former leader is accepted. The file is compacted at the first save after a
start, after a failed write, and when it has grown."""

from __future__ import annotations

import contextlib
import logging
import struct
import zlib

import msgspec

from skep.domain.base import ClusterId, NodeId, decoder, encode
from skep.errors import Rejected
from skep.runtime import quarantine
from skep.runtime.env import Disk, File
from skep.worker.core.state import (
    STATE_FORMAT,
    AgentState,
    Change,
    StateHeader,
)

log = logging.getLogger(__name__)

# Earlier releases have given the file its name.
PATH = "ledger"
# The record's length, its checksum, and a checksum of these two: a damaged length would make all
# that follows look like one torn record.
_FRAME = struct.Struct("<III")
_CHECKED_BYTES = 8
# Below this, compaction isn't worth its two syncs.
COMPACT_ABOVE_BYTES = 256 * 1024
# The file may grow to this many times its compact size.
COMPACT_FACTOR = 4

_decode_header = decoder(StateHeader)
_decode_change = decoder(Change)


class StateStore:
    """The saved state of one node. `open` it once per incarnation; one `save` at a time."""

    def __init__(self, disk: Disk, header: StateHeader) -> None:
        self._disk = disk
        self._header = header
        self._file: File | None = None
        self._compact_size = 0
        self.state = AgentState()

    @classmethod
    def open(cls, disk: Disk, cluster_id: ClusterId, node_id: NodeId) -> StateStore:
        """Read the state. Writes nothing, so that an agent can start on a full disk.

        Raises Rejected for the file of another node.
        """
        header = StateHeader(format=STATE_FORMAT, cluster_id=cluster_id, node_id=node_id)
        store = cls(disk, header)
        data: bytes | None = None
        try:
            if (data := disk.read(PATH)) is not None:
                store._load(data)
        except (_Unreadable, OSError) as error:
            quarantine.raise_passing(error)
            disk.set_aside(PATH, str(error))
            store.state = AgentState(term=_highest_term(data or b""))
        return store

    async def save(self, change: Change) -> None:
        """Make a change durable. After an OSError none of it counts as saved."""
        if self._file is None:
            # This is the first save since the start, or the last write failed. Pages that a failed
            # sync left behind read well but are never written, so don't append to such a file.
            after = AgentState()
            after.apply(self.state.whole())
            after.apply(change)
            await self._replace(after)
            return
        try:
            self._file.append(_frame(encode(change)))
            await self._file.sync()
        except OSError:
            self.close()
            raise
        self.state.apply(change)
        limit = max(COMPACT_ABOVE_BYTES, COMPACT_FACTOR * self._compact_size)
        if self._file is not None and self._file.size() > limit:
            self.close()
            await self._replace(self.state)

    def close(self) -> None:
        """Close the file; idempotent."""
        if self._file is not None:
            self._file.close()
            self._file = None

    async def _replace(self, state: AgentState) -> None:
        data = _frame(encode(self._header)) + _frame(encode(state.whole()))
        await self._disk.replace(PATH, data)
        self.state = state
        self._compact_size = len(data)
        self._file = self._disk.open(PATH)

    def _load(self, data: bytes) -> None:
        records, end = _split(data)
        if not records:
            raise _Unreadable("it has no header")
        try:
            header = _decode_header(records[0])
            changes = [_decode_change(record) for record in records[1:]]
        except msgspec.DecodeError as error:
            raise _Unreadable(str(error)) from None
        if not 1 <= header.format <= STATE_FORMAT:
            raise _Unreadable(f"it has format {header.format}, this release reads {STATE_FORMAT}")
        if (header.cluster_id, header.node_id) != (self._header.cluster_id, self._header.node_id):
            raise Rejected(
                f"the folder belongs to node {header.node_id} of cluster {header.cluster_id}; "
                "every node needs a folder of its own"
            )
        for change in changes:
            self.state.apply(change)
        if end < len(data):
            log.warning("state torn=%d bytes are ignored", len(data) - end)


class _Unreadable(Exception):
    """The file is damaged, or of a newer release."""


def _frame(payload: bytes) -> bytes:
    head = _FRAME.pack(len(payload), zlib.crc32(payload), 0)[:_CHECKED_BYTES]
    return head + zlib.crc32(head).to_bytes(4, "little") + payload


def _split(data: bytes) -> tuple[list[bytes], int]:
    """The intact records, and their end. Raises _Unreadable unless the rest is a torn record."""
    records: list[bytes] = []
    at = 0
    # Only zeros may follow where the file had grown before its data was written.
    while any(data[at : at + _FRAME.size]) and at + _FRAME.size <= len(data):
        length, checksum, head_checksum = _FRAME.unpack_from(data, at)
        begin = at + _FRAME.size
        end = begin + length
        if zlib.crc32(data[at : at + _CHECKED_BYTES]) != head_checksum:
            end = begin  # The length is invalid, and nothing may follow.
        elif zlib.crc32(data[begin:end]) == checksum and end <= len(data):
            records.append(data[begin:end])
            at = end
            continue
        if any(data[end:]):
            raise _Unreadable(f"the record at byte {at} is broken, and others follow")
        return records, at
    if any(data[at + _FRAME.size :]):
        raise _Unreadable(f"there is no record at byte {at}, and others follow")
    return records, at


def _highest_term(data: bytes) -> int:
    """The highest term in the intact records of a damaged file."""
    term = at = 0
    while at + _FRAME.size <= len(data):
        length, checksum, head_checksum = _FRAME.unpack_from(data, at)
        begin = at + _FRAME.size
        if zlib.crc32(data[at : at + _CHECKED_BYTES]) != head_checksum:
            # The next record may begin at any byte.
            at += 1
            continue
        at = begin + length
        if zlib.crc32(data[begin:at]) == checksum:
            with contextlib.suppress(msgspec.DecodeError):
                term = max(term, _decode_change(data[begin:at]).term or 0)
    return term
