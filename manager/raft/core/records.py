"""The journal's format: checksummed records in segments, and what a crash may leave of the last.

Each segment is a file that begins with the node and journal that it belongs to, the term, the vote,
and the entry that the log continues from. So a journal can be read from any segment on, and is
shortened by removing the oldest ones.

A record is a header and a body. The header says where its batch began. A batch is written only when
the one before is durable: a damaged record that is followed by a sound one of a later batch was
durable once, and is corruption. Damage within the last batch is an unfinished write and is cut off,
since nothing was promised. So that damage to a last batch is noticed as well, the journal soon
writes `Synced` after it. The first batch of a segment is put into place as a whole, and a segment
begun only when the one before is durable: no crash damages these. The newest segment may end in
zeros, which were written ahead of the records.

The checksum covers the place in the file, so that a record within another's data (a journal that is
stored as a config, say) isn't taken for one.

All records but the first of a segment are encrypted; the first names the data key. Checksums are of
the encrypted bytes, which distinguishes damage from a wrong key.

Format 2 was not encrypted. Format 1 was a single file, and reads as a first segment.
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import msgspec

from skep.errors import Fatal
from skep.manager.raft.core.encryption import Cipher, WrongKey
from skep.manager.raft.core.log import Base, Log, LogEntry
from skep.manager.raft.core.members import NO_MEMBERS, Members
from skep.manager.raft.core.model import REJOIN

FORMAT = 3
OLDEST_FORMAT = 1

_MAGIC = b"\xf5SKj"
# Magic, checksum of all that follows and of the record's place, length of the body, batch start.
_HEADER = struct.Struct("<4sIIQ")
_CHECKED = struct.Struct("<QIQ")
# Where a record and its batch begin.
_PLACE = struct.Struct("<QQ")
# More than a command of 1.5 MiB and its field names; a longer length is damage.
_BODY_LIMIT_BYTES = 8 * 1024 * 1024

Ciphers = Callable[["Opened"], Cipher | None]
"""Finds the cipher of a segment; None for one that isn't encrypted."""


class JournalCorrupt(Fatal):
    """The journal is damaged where it was durable, or another node's. Nothing was changed."""


class Record(msgspec.Struct, frozen=True, tag_field="kind", gc=False):
    """Base of all records."""


class Opened(Record, frozen=True, tag="opened"):
    """First in every segment. `journal` is the journal's own random id.

    `key` is the id of the data key that the segment is encrypted with, `salt` the file's own salt.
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
    """The next entry."""

    index: int
    term: int
    command: bytes


class Truncated(Record, frozen=True, tag="truncated"):
    """Format 1 only: the entry at `index` and all after it are removed."""

    index: int


class Reset(Record, frozen=True, tag="reset"):
    """The log goes on after this entry; later ones are removed.

    If the log doesn't hold the entry itself, a snapshot replaces all entries.
    """

    index: int
    term: int
    members: Members = NO_MEMBERS


class Synced(Record, frozen=True, tag="synced"):
    """All before it is durable."""


AnyRecord = Opened | HardState | Appended | Truncated | Reset | Synced

_encoder = msgspec.msgpack.Encoder()
_decoder: msgspec.msgpack.Decoder[Any] = msgspec.msgpack.Decoder(AnyRecord)


def encode_body(record: Record) -> bytes:
    """A record's body; its header is known only when it is written."""
    return _encoder.encode(record)


def batch(bodies: Iterable[bytes], start: int, cipher: Cipher | None = None) -> Iterator[bytes]:
    """The parts of one batch, to be written at offset `start` of the file.

    Another thread may take them. The first nonce is drawn here; see `Cipher.nonces`.
    """
    return _parts(bodies, start, cipher, cipher.nonces() if cipher is not None else iter(()))


def _parts(
    bodies: Iterable[bytes], start: int, cipher: Cipher | None, nonces: Iterator[bytes]
) -> Iterator[bytes]:
    offset = start
    for body in bodies:
        # The first record of a file is readable: it says how to decrypt the others.
        if cipher is not None and offset > 0:
            body = cipher.encrypt(body, next(nonces), _PLACE.pack(offset, start))
        assert len(body) <= _BODY_LIMIT_BYTES, len(body)
        yield _HEADER.pack(_MAGIC, _checksum(offset, body, start), len(body), start)
        yield body
        offset += _HEADER.size + len(body)


def reset(base: Base) -> Reset:
    """The record for a log that continues from `base`."""
    return Reset(base.index, base.term, base.members)


def segment(opened: Opened, bodies: Iterable[bytes], cipher: Cipher | None = None) -> bytes:
    """A segment with these records, to be put into place as a whole."""
    return seal(b"".join(batch((encode_body(opened), *bodies), 0, cipher)), cipher)


def label(opened: Opened) -> bytes:
    """A journal that names only its format, for releases that know just format 1."""
    return b"".join(batch((encode_body(opened),), 0))


def seal(data: bytes, cipher: Cipher | None = None) -> bytes:
    """The same segment, marked as durable: it is put into place as a whole."""
    return data + b"".join(synced(len(data), cipher))


def synced(start: int, cipher: Cipher | None = None) -> Iterator[bytes]:
    """The batch that records that all before it is durable."""
    return batch((encode_body(Synced()),), start, cipher)


class Replay:
    """Reads the segments of `owner`'s journal one by one, the oldest first."""

    def __init__(self, owner: Opened, ciphers: Ciphers = lambda opened: None) -> None:
        self._owner = owner
        self._ciphers = ciphers
        self._cipher: Cipher | None = None
        self.log = Log()
        self.term = 0
        self.voted_for: int | None = None
        self.opened: Opened | None = None
        self.begins_at = 1
        """The entry that the last segment read continues from."""
        self.bodies: list[bytes] = []
        """The records of that segment, decrypted, without the first one."""

    def read(self, data: bytes, *, is_last: bool = True) -> int:
        """Read a segment; returns its size without an unfinished write. Raises JournalCorrupt."""
        offset = batch_start = 0
        self._cipher, self.bodies = None, []
        while offset < len(data):
            found = _record_at(data, offset)
            if found is None:
                _check_unfinished(data, offset, is_last=is_last)
                break
            body, batch_start, end = found
            try:
                if self._cipher is not None:
                    body = self._cipher.decrypt(body, _PLACE.pack(offset, batch_start))
                self._apply(body, is_first=offset == 0)
            except (msgspec.DecodeError, AssertionError, WrongKey) as error:
                raise JournalCorrupt(
                    f"the record at byte {offset} makes no sense: {error}. {REJOIN}"
                ) from error
            offset = end
        if batch_start == 0:
            raise JournalCorrupt(
                f"its beginning breaks off at byte {offset}, which no crash causes. {REJOIN}"
            )
        return offset

    def _apply(self, body: bytes, *, is_first: bool) -> None:
        record: AnyRecord = _decoder.decode(body)
        assert isinstance(record, Opened) is is_first, "a segment has one beginning"
        if not isinstance(record, Opened | Synced):
            self.bodies.append(body)
        match record:
            case Opened():
                _check_owner(record, self._owner)
                self._cipher = self._ciphers(record)
                self.opened = record
                self.begins_at = 0
            case HardState(term, voted_for):
                assert term >= self.term, f"term {term} after {self.term}"
                self.term, self.voted_for = term, voted_for
            case Appended(index, term, command):
                self.log.add(LogEntry(command, index, term))
            case Truncated(index):
                self.log.truncate(index)
            case Reset(index, term, members):
                self.log.go_on_from(Base(index, term, members))
                self.begins_at = self.begins_at or index
            case Synced():
                """Only its place matters."""


def _check_owner(opened: Opened, owner: Opened) -> None:
    """Raise JournalCorrupt for another node's journal, or one of a newer release."""
    if not OLDEST_FORMAT <= opened.format <= FORMAT:
        raise JournalCorrupt(f"it has format {opened.format}; this release reads {FORMAT}")
    if (opened.cluster, opened.raft_id) != (owner.cluster, owner.raft_id):
        raise JournalCorrupt(
            f"it belongs to node {opened.raft_id} of cluster {opened.cluster!r},"
            f" not to node {owner.raft_id} of cluster {owner.cluster!r}"
        )


def _checksum(offset: int, body: bytes, start: int) -> int:
    return zlib.crc32(body, zlib.crc32(_CHECKED.pack(offset, len(body), start)))


def _record_at(data: bytes, offset: int) -> tuple[bytes, int, int] | None:
    """The body, batch start and end of the record at `offset`; None if there is no sound one."""
    if offset + _HEADER.size > len(data):
        return None
    magic, checksum, length, start = _HEADER.unpack_from(data, offset)
    end = offset + _HEADER.size + length
    if magic != _MAGIC or length > _BODY_LIMIT_BYTES or end > len(data):
        return None
    body = data[offset + _HEADER.size : end]
    return (body, start, end) if _checksum(offset, body, start) == checksum else None


def _check_unfinished(data: bytes, damaged: int, *, is_last: bool) -> None:
    """Raise JournalCorrupt unless a crash can have caused the damage.

    It can't if another segment follows, or a sound record whose batch began after the damage.
    """
    after = "another segment follows" if not is_last else ""
    offset = data.find(_MAGIC, damaged + 1)
    while offset >= 0 and not after:
        found = _record_at(data, offset)
        if found is not None and found[1] > damaged:
            after = f"it is sound again at byte {offset}"
        offset = data.find(_MAGIC, offset + 1)
    if after:
        raise JournalCorrupt(
            f"it is damaged at byte {damaged}, and {after}: no crash causes that, so entries that"
            f" others rely on may be missing. {REJOIN}"
        )
