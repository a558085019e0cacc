"""The agent's on-disk state: one file of checksummed records, with one sync per change.

The first record is the header, and each later record is one change. A record is synced before the
next is written, so a crash can tear only the last record, which was never reported. A file that is
otherwise corrupt, or was written by a newer version, is quarantined. The agent then recovers its
tasks from the engines, and their assignments from the leader's first complete set. Only the highest
term is salvaged from the readable records, so that a former leader is never accepted. The file is
compacted on the first save after startup, after a failed write, and when it grows too large.
"""

from __future__ import annotations

import contextlib
import logging
import struct
import zlib

import msgspec

from skep.domain.base import ClusterId, NodeId, decoder, encode
from skep.domain.compatibility import EarlierRelease
from skep.errors import Rejected
from skep.runtime import quarantine
from skep.runtime.env import Disk, File
from skep.worker.core.state import (
    OLDEST_STATE_FORMAT,
    STATE_FORMAT,
    AgentState,
    Change,
    StateHeader,
)

log = logging.getLogger(__name__)

PATH = "state"
# Record length, record checksum, and a checksum over both. Without the last, a corrupt length would
# make the rest of the file look like a single torn record.
_FRAME = struct.Struct("<III")
_CHECKED_BYTES = 8
# Below this size, compaction is not worth its two syncs.
COMPACT_ABOVE_BYTES = 256 * 1024
# The file may grow to this multiple of its compacted size.
COMPACT_FACTOR = 4

_decode_header = decoder(StateHeader)
_decode_change = decoder(Change)


class StateStore:
    """The persisted state of one node.

    Call `open` each time the actor starts. Calls to `save` must not overlap.
    """

    def __init__(self, disk: Disk, header: StateHeader) -> None:
        self._disk = disk
        self._header = header
        self._file: File | None = None
        self._compact_size = 0
        self.state = AgentState()

    @classmethod
    def open(cls, disk: Disk, cluster_id: ClusterId, node_id: NodeId) -> StateStore:
        """Load the state without writing, so that an agent can start on a full disk.

        Raises:
            Rejected: The file belongs to a different node, or to an incompatible release.
        """
        header = StateHeader(format=STATE_FORMAT, cluster_id=cluster_id, node_id=node_id)
        store = cls(disk, header)
        data: bytes | None = None
        try:
            if (data := disk.read(PATH)) is not None:
                store._load(data)
        except (_UnreadableState, OSError) as error:
            quarantine.raise_if_transient(error)
            disk.quarantine_file(PATH, str(error))
            store.state = AgentState(term=_highest_term(data or b""))
        return store

    async def save(self, change: Change) -> None:
        """Persist a change. If this raises OSError, the entire change is considered unsaved."""
        if self._file is None:
            # This is the first save since startup, or the previous write failed. Pages left by a
            # failed sync are readable but never reach the disk, so rewrite the file instead of
            # appending to it.
            new_state = AgentState()
            new_state.apply(self.state.snapshot())
            new_state.apply(change)
            await self._replace(new_state)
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
        """Close the file. Safe to call more than once."""
        if self._file is not None:
            self._file.close()
            self._file = None

    async def _replace(self, state: AgentState) -> None:
        data = _frame(encode(self._header)) + _frame(encode(state.snapshot()))
        await self._disk.replace(PATH, data)
        self.state = state
        self._compact_size = len(data)
        self._file = self._disk.open(PATH)

    def _load(self, data: bytes) -> None:
        records, end = _split_records(data)
        if not records:
            raise _UnreadableState("missing header")
        try:
            header = _decode_header(records[0])
            if header.format < OLDEST_STATE_FORMAT:
                raise EarlierRelease("the agent's state was written by")
            changes = [_decode_change(record) for record in records[1:]]
        except msgspec.DecodeError as error:
            raise _UnreadableState(str(error)) from None
        if header.format > STATE_FORMAT:
            raise _UnreadableState(
                f"unsupported format {header.format}: this version supports up to {STATE_FORMAT}"
            )
        if (header.cluster_id, header.node_id) != (self._header.cluster_id, self._header.node_id):
            raise Rejected(
                f"the directory belongs to node {header.node_id} of cluster {header.cluster_id}; "
                "each node needs a separate directory"
            )
        for change in changes:
            self.state.apply(change)
        if end < len(data):
            log.warning("state torn=%d trailing bytes ignored", len(data) - end)


class _UnreadableState(Exception):
    """The state file is corrupt or was written by a newer version."""


def _frame(payload: bytes) -> bytes:
    head = _FRAME.pack(len(payload), zlib.crc32(payload), 0)[:_CHECKED_BYTES]
    return head + zlib.crc32(head).to_bytes(4, "little") + payload


def _split_records(data: bytes) -> tuple[list[bytes], int]:
    """Return the intact records and the offset where they end.

    Raises _UnreadableState if the remaining data is anything other than a torn record.
    """
    records: list[bytes] = []
    offset = 0
    # If the file was extended before its data was written, only zeros follow.
    while any(data[offset : offset + _FRAME.size]) and offset + _FRAME.size <= len(data):
        length, checksum, head_checksum = _FRAME.unpack_from(data, offset)
        start = offset + _FRAME.size
        end = start + length
        if zlib.crc32(data[offset : offset + _CHECKED_BYTES]) != head_checksum:
            end = start  # The length is invalid, so no data may follow the header.
        elif zlib.crc32(data[start:end]) == checksum and end <= len(data):
            records.append(data[start:end])
            offset = end
            continue
        if any(data[end:]):
            raise _UnreadableState(f"corrupt record at byte {offset}, followed by more data")
        return records, offset
    if any(data[offset + _FRAME.size :]):
        raise _UnreadableState(f"missing record at byte {offset}, followed by more data")
    return records, offset


def _highest_term(data: bytes) -> int:
    """Return the highest term in the intact records of a corrupt file."""
    term = offset = 0
    while offset + _FRAME.size <= len(data):
        length, checksum, head_checksum = _FRAME.unpack_from(data, offset)
        start = offset + _FRAME.size
        if zlib.crc32(data[offset : offset + _CHECKED_BYTES]) != head_checksum:
            # The next record may start at any offset.
            offset += 1
            continue
        offset = start + length
        if zlib.crc32(data[start:offset]) == checksum:
            with contextlib.suppress(msgspec.DecodeError):
                term = max(term, _decode_change(data[start:offset]).term or 0)
    return term
