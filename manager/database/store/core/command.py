"""Commands, which are the entries of the Raft log, and the logic that applies them to the tables.

A command is a list of whole objects to write and IDs to remove, with the wall time at which the
leader proposed it. Applying a command is deterministic and cannot fail, because it was validated
beforehand. The commit index becomes the version of each written object.
"""

from __future__ import annotations

import zlib
from collections import Counter
from collections.abc import Sequence

import msgspec
from msgspec.structs import force_setattr

from skep.domain.base import SECOND_NS, Struct
from skep.domain.compatibility import FEATURE_LEVEL
from skep.domain.messages.control import WatchAction
from skep.domain.rows.objects import IdempotencyRecord, Object, Task
from skep.domain.rows.releases import Release
from skep.domain.rows.stacks import StackRevision
from skep.domain.rows.users import AuditEntry
from skep.domain.tasktext import drop_task_text, may_contain_task_text
from skep.errors import Fatal
from skep.manager.database import conversions
from skep.manager.database.store.core.tables import KINDS, TABLES, Tables

# A larger command would delay subsequent heartbeats. Callers must split larger writes.
COMMAND_CHANGES_LIMIT = 1100
# Raft's own limit is 1.5 MiB; the rest is for the command's other fields.
COMMAND_BYTES_LIMIT = 1535 * 1024

# These rows hold the specs of a whole stack, and a deploy or rollback may write many of them.
# Larger ones are therefore stored as a compressed byte string, instead of a map.
_HISTORY_KINDS = (Release, StackRevision)
PLAIN_HISTORY_LIMIT_BYTES = 16 * 1024
_BYTE_STRING_MARKERS = b"\xc4\xc5\xc6"

# COMMAND_CHANGES_LIMIT tasks fit into a command if their status text has at most this many
# characters (including multibyte characters) and they are attached to fewer than this many
# networks.
TYPICAL_TEXT_LENGTH = 256
TYPICAL_NETWORKS = 8

# Responses retained for client retries, for much longer than any client retries.
REQUESTS_LIMIT = 10_000
REQUESTS_AGE_LIMIT_NS = 3600 * SECOND_NS
# This many are retained regardless of age, because clients may still retry after a leader's clock
# jumps ahead.
REQUESTS_FLOOR = 1_000
# Total size of retained responses, which every manager holds in memory. A single response can be a
# megabyte. This fits everything that one user may write in a minute.
REQUESTS_BYTES_LIMIT = 64 * 1024 * 1024

# The audit log holds several days of a team's work. Entries are trimmed in bulk, because a dict is
# slow to find its first entry after deletions at the front. The oldest entries of the busiest
# callers go first, so that one user cannot push out the entries of others.
AUDIT_LIMIT = 10_000
AUDIT_TRIM = 500


class WrittenByNewer(Fatal):
    """The data was written by a newer release."""

    def __init__(self) -> None:
        super().__init__(
            "the data was written by a newer release of Skep: use that release or a later one"
        )


class WireChange(Struct, frozen=True, kw_only=True):
    """An object to write, or to remove if `data` is empty."""

    kind: str
    id: str
    data: msgspec.Raw = msgspec.Raw()


# Overhead of a change in addition to its ID and data: three field names, the kind, and lengths.
CHANGE_FRAME_BYTES = 48


class Command(Struct, frozen=True, kw_only=True):
    """The content of one log entry."""

    format: int
    """The feature level in whose form the rows are."""
    wall_ns: int
    changes: tuple[WireChange, ...]


class Change(Struct, frozen=True):
    """A committed change to one object. `row` is the new object, or the removed one."""

    version: int
    action: WatchAction
    row: Object
    old: Object | None


_command_decoder = msgspec.msgpack.Decoder(Command)
_encoder = msgspec.msgpack.Encoder()
_row_decoders = {name: msgspec.msgpack.Decoder(kind) for name, kind in TABLES.items()}


def check_format(actual: int, supported: int) -> None:
    """Raise WrittenByNewer if a format is newer than the supported one."""
    if actual > supported:
        raise WrittenByNewer


def decode_row(wire: WireChange, level: int) -> Object:
    """Decode a row that was stored at a level. Raises WrittenByNewer if its kind is unknown."""
    decoder = _row_decoders.get(wire.kind)
    if decoder is None:
        raise WrittenByNewer
    data = wire.data
    if decoder.type in _HISTORY_KINDS and memoryview(data)[0] in _BYTE_STRING_MARKERS:
        data = msgspec.Raw(zlib.decompress(msgspec.msgpack.decode(data, type=bytes)))
    if level < FEATURE_LEVEL:
        return decoder.decode(conversions.upgrade(wire.kind, data, level))
    return decoder.decode(data)


def encode_row(row: Object, level: int = FEATURE_LEVEL) -> WireChange:
    """Return the change that writes `row` in the form of a feature level.

    If a plain string field holds task text, the row is written with summaries only. No manager
    could decode it otherwise, and the type checker cannot see such a mistake in `replace`.
    """
    kind, data = KINDS[type(row)], _encoder.encode(row)
    if may_contain_task_text(data):
        try:
            _row_decoders[kind].decode(data)
        except msgspec.ValidationError:
            data = _encoder.encode(drop_task_text(row))
    raw = msgspec.Raw(data)
    if level < FEATURE_LEVEL:
        raw = conversions.downgrade(kind, raw)
    elif type(row) in _HISTORY_KINDS and len(data) > PLAIN_HISTORY_LIMIT_BYTES:
        raw = msgspec.Raw(_encoder.encode(zlib.compress(data, level=1)))
    return WireChange(kind=kind, id=row.id, data=raw)


def wire_size(change: WireChange) -> int:
    """Return an upper bound on the bytes that a change adds to a command."""
    id_size = len(change.id) if change.id.isascii() else len(change.id.encode())
    return id_size + len(memoryview(change.data)) + CHANGE_FRAME_BYTES


def is_too_big(changes: int, size_bytes: int) -> bool:
    """Return whether this number or total size of changes exceeds the limits of a command."""
    return changes > COMMAND_CHANGES_LIMIT or size_bytes > COMMAND_BYTES_LIMIT


def task_weight(task: Task) -> int:
    """Return a task's size in a command, as a multiple of a typical task's size."""
    length = len(task.status.error) + len(task.status.message) + len(task.stop_cause)
    return 1 + length // TYPICAL_TEXT_LENGTH + len(task.attachments) // TYPICAL_NETWORKS


def encode_command(
    wall_ns: int, changes: Sequence[WireChange], level: int = FEATURE_LEVEL
) -> bytes:
    """Encode a command whose changes were encoded for a feature level."""
    return _encoder.encode(Command(format=level, wall_ns=wall_ns, changes=tuple(changes)))


def _audit_entry(request: IdempotencyRecord) -> AuditEntry:
    """Return the audit log entry for a request.

    Each manager derives the entry locally, because replicating another row would make writes 10%
    slower. A request ID can be reused after it expires, so the entry's ID includes the version.
    """
    return AuditEntry(
        id=f"{request.version}.{request.id}",
        version=request.version,
        created_at_ns=request.created_at_ns,
        caller=request.caller,
        call=request.method,
        subject=request.subject,
        address=request.address,
    )


class Database:
    """The tables, with the index and wall time of the last applied commit."""

    def __init__(self) -> None:
        self.tables = Tables()
        self.version = 0
        self.wall_ns = 0

    def apply(self, index: int, data: bytes) -> list[Change]:
        """Apply the command committed at `index`, and return its changes in order."""
        assert index > self.version, (index, self.version)
        command = _command_decoder.decode(data)
        check_format(command.format, FEATURE_LEVEL)
        self.version = index
        # Timestamps never decrease, even if a new leader's clock is behind the old leader's.
        self.wall_ns = max(self.wall_ns, command.wall_ns)
        changes = []
        for wire in command.changes:
            change = self._write(wire, command.format) if wire.data else self._remove(wire)
            if change is not None:
                changes.append(change)
        self._trim_requests()
        self._trim_audit()
        return changes

    def _write(self, wire: WireChange, level: int) -> Change:
        row = decode_row(wire, level)
        old = self.tables.get(type(row), row.id)
        # Nothing else has seen the new object yet, so there is no need for a copy.
        force_setattr(row, "version", self.version)
        force_setattr(row, "created_at_ns", self.wall_ns if old is None else old.created_at_ns)
        force_setattr(row, "updated_at_ns", self.wall_ns)
        self.tables.put(row)
        if type(row) is IdempotencyRecord and row.caller:
            self.tables.log(_audit_entry(row))
        action = WatchAction.CREATE if old is None else WatchAction.UPDATE
        return Change(self.version, action, row, old)

    def _remove(self, wire: WireChange) -> Change | None:
        kind = TABLES[wire.kind]
        old = self.tables.get(kind, wire.id)
        if old is None:
            return None
        self.tables.remove(kind, wire.id)
        return Change(self.version, WatchAction.REMOVE, old, old)

    def _trim_audit(self) -> None:
        excess = self.tables.count(AuditEntry) - AUDIT_LIMIT
        if excess >= AUDIT_TRIM:
            rows = tuple(self.tables.all(AuditEntry))
            retained = Counter(row.caller for row in rows)
            removed: Counter[str] = Counter()
            for _ in range(excess):
                busiest = max(retained, key=retained.__getitem__)
                retained[busiest] -= 1
                removed[busiest] += 1
            for row in rows:
                if removed[row.caller]:
                    removed[row.caller] -= 1
                    self.tables.remove(AuditEntry, row.id)

    def _trim_requests(self) -> None:
        count, size = self.tables.count(IdempotencyRecord), self.tables.responses_bytes
        expired = []
        # Use a single pass, because a dict is slow to find its first entry after deletions at the
        # front.
        for oldest in self.tables.all(IdempotencyRecord):
            is_old = oldest.created_at_ns < self.wall_ns - REQUESTS_AGE_LIMIT_NS
            is_over_limit = count > REQUESTS_LIMIT or size > REQUESTS_BYTES_LIMIT
            if not is_over_limit and (count <= REQUESTS_FLOOR or not is_old):
                break
            expired.append(oldest.id)
            count -= 1
            size -= len(oldest.response)
        for id_ in expired:
            self.tables.remove(IdempotencyRecord, id_)
