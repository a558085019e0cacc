"""The in-memory log, shared by the guard, the engine, and the journal."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

import msgspec

from skep.manager.database.raft.core import members as configurations
from skep.manager.database.raft.core.members import NO_MEMBERS, Members

# The first byte of an entry is its kind, using PySyncObj's numbering.
COMMAND = b"\x00"
NOTHING = b"\x01"
MEMBERS = b"\x02"


class LogEntry(NamedTuple):
    """A log entry, with fields in the order that PySyncObj uses."""

    command: bytes
    index: int  # type: ignore[assignment]  # shadows the unused tuple.index
    term: int


class Base(msgspec.Struct, frozen=True):
    """The starting entry of a log, and the membership as of that entry."""

    index: int = 1
    term: int = 0
    members: Members = NO_MEMBERS


class Log:
    """A contiguous sequence of entries. The first is committed and represents all earlier entries.

    Every log starts with the same entry (index 1, term 0), so even an empty log has a last entry.
    After compaction, the first entry is the last one that was removed.
    """

    def __init__(self, base: Base | None = None) -> None:
        self._configurations = [(0, NO_MEMBERS)]
        self.reset(base or Base())

    def __len__(self) -> int:
        return len(self._entries)

    @property
    def first_index(self) -> int:
        """The index of the first entry, which represents all earlier entries."""
        return self._entries[0].index

    @property
    def first_term(self) -> int:
        """The term of the first entry."""
        return self._entries[0].term

    @property
    def last_index(self) -> int:
        """The index of the last entry."""
        return self._entries[-1].index

    @property
    def last_term(self) -> int:
        """The term of the last entry."""
        return self._entries[-1].term

    @property
    def entries(self) -> list[LogEntry]:
        """All entries, including the first. The list must not be modified."""
        return self._entries

    @property
    def members(self) -> Members:
        """The latest membership in this log, whether or not it is committed."""
        return self._configurations[-1][1]

    @property
    def members_index(self) -> int:
        """The index of the latest membership entry."""
        return self._configurations[-1][0]

    def members_at(self, index: int) -> Members:
        """Return the membership as of `index`, which must still be in the log."""
        return next(
            members for changed_at, members in reversed(self._configurations) if changed_at <= index
        )

    def set_initial_members(self, members: Members) -> None:
        """Set the cluster's initial members, unless the log already has a membership."""
        if self._configurations[0][1] == NO_MEMBERS:
            self._configurations[0] = (self.first_index, members)

    def term_at(self, index: int) -> int | None:
        """Return the term of the entry at `index`, or None if it is not in the log."""
        offset = index - self._entries[0].index
        return self._entries[offset].term if 0 <= offset < len(self._entries) else None

    def base_at(self, index: int) -> Base:
        """Return the base for a log that continues from the entry at `index`."""
        term = self.term_at(index)
        assert term is not None, (index, self.first_index, self.last_index)
        return Base(index, term, self.members_at(index))

    def size_through(self, index: int) -> int:
        """Return the number of bytes that `drop_before(index)` would remove."""
        count = max(index - self.first_index, 0)
        return sum(len(entry.command) for entry in self._entries[1 : count + 1])

    def add(self, entry: LogEntry) -> None:
        """Append the next entry."""
        assert entry.index == self.last_index + 1, (entry.index, self.last_index)
        assert entry.term >= self.last_term, (entry.term, self.last_term)
        if entry.command[:1] == MEMBERS:
            members = configurations.decode(entry.command[1:])
            self._configurations.append((entry.index, members))
        self._entries.append(entry)
        self.size_bytes += len(entry.command)

    def truncate(self, index: int) -> None:
        """Remove the entry at `index` and all later entries."""
        assert index > self.first_index, (index, self.first_index)
        offset = index - self.first_index
        self._subtract_size(self._entries[offset:])
        del self._entries[offset:]
        while self.members_index >= index:
            self._configurations.pop()

    def drop_before(self, index: int) -> None:
        """Remove all entries before `index`, which becomes the first one."""
        offset = index - self.first_index
        assert 0 <= offset < len(self._entries), (index, self.first_index, self.last_index)
        later = [
            (changed_at, members)
            for changed_at, members in self._configurations
            if changed_at > index
        ]
        self._configurations = [(index, self.members_at(index)), *later]
        self._subtract_size(self._entries[1 : offset + 1])
        self._entries[: offset + 1] = [LogEntry(NOTHING, index, self._entries[offset].term)]

    def reset(self, base: Base) -> None:
        """Replace all entries with `base`, which a snapshot covers.

        A snapshot without members predates all membership changes, so the current members are
        retained.
        """
        members = self.members if base.members == NO_MEMBERS else base.members
        # Memberships by entry index, starting with the membership as of the first entry.
        self._configurations = [(base.index, members)]
        self._entries = [LogEntry(NOTHING, base.index, base.term)]
        self.size_bytes = 0

    def continue_from(self, base: Base) -> None:
        """Remove the entries after `base`, or all entries if `base` is not in the log."""
        if self.term_at(base.index) != base.term:
            self.reset(base)
            return
        if base.index < self.last_index:
            self.truncate(base.index + 1)
        # The journal's first record provides the initial members.
        self.set_initial_members(base.members)

    def check_invariants(self) -> None:
        """Assert the log's invariants. Used by tests and the simulator."""
        for earlier, later in zip(self._entries, self._entries[1:], strict=False):
            assert later.index == earlier.index + 1, (earlier, later)
            assert later.term >= earlier.term, (earlier, later)
        assert self.size_bytes == sum(len(entry.command) for entry in self._entries[1:])

    def _subtract_size(self, entries: Iterable[LogEntry]) -> None:
        self.size_bytes -= sum(len(entry.command) for entry in entries)
