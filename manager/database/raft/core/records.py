"""The journal format: checksummed records in segments, and recovery from a torn last write.

Each segment is a file that starts with its node and journal IDs, the term, the vote, and the entry
that the log continues from. A journal can therefore be read starting at any segment, and is
compacted by deleting the oldest segments.

A record consists of a header and a body. The header contains the offset of the record's batch. A
batch is written only after the previous one is durable, so a bad record followed by a valid record
of a later batch was once durable and indicates corruption. A bad record in the last batch is a torn
write and is discarded, since it was never acknowledged. To make corruption of the last batch
detectable too, the journal soon writes `Synced` after it. The first batch of a segment is written
atomically, and a segment is started only after the previous one is durable, so a crash cannot
damage either. The latest segment may end in preallocated zeros.

The checksum covers the record's offset, so a record embedded in another record's data (for example,
a journal stored as a config) is not mistaken for a real one.

All records except the first of a segment are encrypted, and the first identifies the data key.
Checksums cover the ciphertext, which distinguishes corruption from a wrong key.
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import msgspec

from skep.domain.compatibility import EarlierRelease
from skep.errors import Fatal
from skep.manager.database.raft.core.encryption import Cipher, WrongKey
from skep.manager.database.raft.core.log import Base, Log, LogEntry
from skep.manager.database.raft.core.members import NO_MEMBERS, Members
from skep.manager.database.raft.core.model import REJOIN

FORMAT = 4
OLDEST_FORMAT = 4

_MAGIC = b"\xf5SKj"
# Magic, checksum (of the following fields, the body, and the record's offset), body length, batch
# offset.
_HEADER = struct.Struct("<4sIIQ")
_CHECKED = struct.Struct("<QIQ")
# The offsets of a record and of its batch.
_PLACE = struct.Struct("<QQ")
# Larger than a 1.5 MiB command plus its field names. A greater length indicates corruption.
_BODY_LIMIT_BYTES = 8 * 1024 * 1024

Ciphers = Callable[["Opened"], Cipher | None]
"""Returns the cipher of a segment, or None if the segment is not encrypted."""


class JournalCorrupt(Fatal):
    """The journal is corrupt or belongs to another node. Nothing was modified."""


class Record(msgspec.Struct, frozen=True, tag_field="kind", gc=False):
    """The base class of all records."""


class Opened(Record, frozen=True, tag="opened"):
    """The first record of every segment.

    `journal` is the journal's random ID, `key` is the ID of the data key that encrypts the segment,
    and `salt` is the file's salt.
    """

    format: int
    cluster: str
    raft_id: int
    journal: str = ""
    key: str = ""
    salt: bytes = b""


class HardState(Record, frozen=True, tag="hard_state"):
    """The term, and the candidate that this node voted for."""

    term: int
    voted_for: int | None


class Appended(Record, frozen=True, tag="appended"):
    """An appended log entry."""

    index: int
    term: int
    command: bytes


class Reset(Record, frozen=True, tag="reset"):
    """Marks the entry that the log continues from. All later entries are removed.

    If the entry itself is not in the log, a snapshot replaces all entries.
    """

    index: int
    term: int
    members: Members = NO_MEMBERS


class Synced(Record, frozen=True, tag="synced"):
    """A marker that all preceding records are durable."""


AnyRecord = Opened | HardState | Appended | Reset | Synced

_encoder = msgspec.msgpack.Encoder()
_decoder: msgspec.msgpack.Decoder[Any] = msgspec.msgpack.Decoder(AnyRecord)


def encode_body(record: Record) -> bytes:
    """Encode a record's body. The header is not known until the record is written."""
    return _encoder.encode(record)


def encode_batch(
    bodies: Iterable[bytes], start: int, cipher: Cipher | None = None
) -> Iterator[bytes]:
    """Return the parts of a batch that will be written at file offset `start`.

    Another thread may consume the parts. The first nonce is drawn here; see `Cipher.nonces`.
    """
    return _parts(bodies, start, cipher, cipher.nonces() if cipher is not None else iter(()))


def _parts(
    bodies: Iterable[bytes], start: int, cipher: Cipher | None, nonces: Iterator[bytes]
) -> Iterator[bytes]:
    offset = start
    for body in bodies:
        # The first record of a file is plaintext, because it describes how to decrypt the rest.
        if cipher is not None and offset > 0:
            body = cipher.encrypt(body, next(nonces), _PLACE.pack(offset, start))
        assert len(body) <= _BODY_LIMIT_BYTES, len(body)
        yield _HEADER.pack(_MAGIC, _checksum(offset, body, start), len(body), start)
        yield body
        offset += _HEADER.size + len(body)


def reset(base: Base) -> Reset:
    """Return a `Reset` record that restarts the log from `base`."""
    return Reset(base.index, base.term, base.members)


def encode_segment(opened: Opened, bodies: Iterable[bytes], cipher: Cipher | None = None) -> bytes:
    """Return a sealed segment with the given records, to be written atomically."""
    return seal(b"".join(encode_batch((encode_body(opened), *bodies), 0, cipher)), cipher)


def label(opened: Opened) -> bytes:
    """Return the contents of the file that shows that a journal has been created."""
    return b"".join(encode_batch((encode_body(opened),), 0))


def seal(data: bytes, cipher: Cipher | None = None) -> bytes:
    """Return the segment with a durability marker appended. It must be written atomically."""
    return data + b"".join(synced(len(data), cipher))


def synced(start: int, cipher: Cipher | None = None) -> Iterator[bytes]:
    """Return a batch that marks all preceding records as durable."""
    return encode_batch((encode_body(Synced()),), start, cipher)


class Replay:
    """A reader that replays the segments of `owner`'s journal, oldest first."""

    def __init__(self, owner: Opened, ciphers: Ciphers = lambda opened: None) -> None:
        self._owner = owner
        self._ciphers = ciphers
        self._cipher: Cipher | None = None
        self.log = Log()
        self.term = 0
        self.voted_for: int | None = None
        self.opened: Opened | None = None
        self.base_index = 1
        """The index that the most recently read segment continues from."""
        self.bodies: list[bytes] = []
        """The decrypted records of the most recently read segment, excluding the first."""

    def read(self, data: bytes, *, is_last: bool = True) -> int:
        """Replay a segment, and return its size excluding any torn write.

        Raises:
            JournalCorrupt: The segment has damage that a crash cannot explain, or belongs to
                another node.
        """
        offset = batch_start = 0
        self._cipher, self.bodies = None, []
        while offset < len(data):
            record = _record_at(data, offset)
            if record is None:
                _check_torn_write(data, offset, is_last=is_last)
                break
            body, batch_start, end = record
            try:
                if self._cipher is not None:
                    body = self._cipher.decrypt(body, _PLACE.pack(offset, batch_start))
                self._apply(body, is_first=offset == 0)
            except (msgspec.DecodeError, AssertionError, WrongKey) as error:
                raise JournalCorrupt(
                    f"invalid record at byte {offset}: {error}. {REJOIN}"
                ) from error
            offset = end
        if batch_start == 0:
            raise JournalCorrupt(
                f"its first batch is truncated at byte {offset}, which a crash cannot cause. "
                f"{REJOIN}"
            )
        return offset

    def _apply(self, body: bytes, *, is_first: bool) -> None:
        record: AnyRecord = _decoder.decode(body)
        assert isinstance(record, Opened) is is_first, (
            "a segment must have exactly one Opened record, at its start"
        )
        if not isinstance(record, Opened | Synced):
            self.bodies.append(body)
        match record:
            case Opened():
                _check_owner(record, self._owner)
                self._cipher = self._ciphers(record)
                self.opened = record
                self.base_index = 0
            case HardState(term, voted_for):
                assert term >= self.term, f"term {term} after {self.term}"
                self.term, self.voted_for = term, voted_for
            case Appended(index, term, command):
                self.log.add(LogEntry(command, index, term))
            case Reset(index, term, members):
                self.log.continue_from(Base(index, term, members))
                self.base_index = self.base_index or index
            case Synced():
                """Only its position matters."""


def _check_owner(opened: Opened, owner: Opened) -> None:
    """Raise JournalCorrupt or EarlierRelease unless this node and release can use the journal."""
    if opened.format < OLDEST_FORMAT:
        raise EarlierRelease("the database was written by")
    if opened.format > FORMAT:
        raise JournalCorrupt(
            f"unsupported format {opened.format}; this release supports up to {FORMAT}"
        )
    if (opened.cluster, opened.raft_id) != (owner.cluster, owner.raft_id):
        raise JournalCorrupt(
            f"it belongs to node {opened.raft_id} of cluster {opened.cluster!r},"
            f" not to node {owner.raft_id} of cluster {owner.cluster!r}"
        )


def _checksum(offset: int, body: bytes, start: int) -> int:
    return zlib.crc32(body, zlib.crc32(_CHECKED.pack(offset, len(body), start)))


def _record_at(data: bytes, offset: int) -> tuple[bytes, int, int] | None:
    """Return the body, batch offset, and end of the record at `offset`, or None if invalid."""
    if offset + _HEADER.size > len(data):
        return None
    magic, checksum, length, start = _HEADER.unpack_from(data, offset)
    end = offset + _HEADER.size + length
    if magic != _MAGIC or length > _BODY_LIMIT_BYTES or end > len(data):
        return None
    body = data[offset + _HEADER.size : end]
    return (body, start, end) if _checksum(offset, body, start) == checksum else None


def _check_torn_write(data: bytes, bad_offset: int, *, is_last: bool) -> None:
    """Raise JournalCorrupt unless a crash could have caused the invalid record.

    A crash is ruled out if another segment follows, or if a valid record belongs to a batch that
    starts after the invalid one.
    """
    evidence = "another segment follows" if not is_last else ""
    offset = data.find(_MAGIC, bad_offset + 1)
    while offset >= 0 and not evidence:
        record = _record_at(data, offset)
        if record is not None and record[1] > bad_offset:
            evidence = f"a valid record follows at byte {offset}"
        offset = data.find(_MAGIC, offset + 1)
    if evidence:
        raise JournalCorrupt(
            f"it is corrupt at byte {bad_offset}, and {evidence}: a crash cannot cause this, so "
            f"entries that other managers rely on may be missing. {REJOIN}"
        )
