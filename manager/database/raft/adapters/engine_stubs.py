"""Replacements for PySyncObj's journal, node sets, poller, serializer, and pickle module."""

# Stubs must use the engine's names.
# ruff: noqa: N802

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from pysyncobj.node import Node

from skep.manager.database.raft.core.log import LogEntry
from skep.manager.database.raft.core.members import NO_MEMBERS
from skep.manager.database.raft.storage.journal import Journal


class NodeStub(int, Node):  # type: ignore[misc]
    """A node represented by its Raft ID.

    The engine hashes nodes 40 times per command, and its own node class hashes in Python. In
    addition, the iteration order of a set of integers does not depend on the hash seed.
    """

    @property
    def id(self) -> int:
        return int(self)


class JournalStub:
    """An adapter that gives the journal the interface that the engine expects."""

    def __init__(
        self, journal: Journal, candidate: Callable[[int], None], me: int, commit_index: int
    ) -> None:
        self._journal = journal
        self._candidate = candidate
        self._me = me
        self._commit_index = commit_index

    def __len__(self) -> int:
        return len(self._journal.log)

    def __getitem__(self, offset: Any) -> Any:
        return self._journal.log.entries[offset]

    def add(self, command: bytes, index: int, term: int) -> None:
        self._journal.add(LogEntry(command, index, term))

    def deleteEntriesFrom(self, offset: int) -> None:
        self._journal.truncate(self._journal.log.first_index + offset)

    def setCurrentTerm(self, term: int, voted_for: int | None) -> None:
        # A node votes for itself exactly when it becomes a candidate.
        if voted_for == self._me:
            self._candidate(term)
        self._journal.set_hard_state(term, voted_for)

    def getCurrentTerm(self) -> int:
        return self._journal.term

    def getVotedForNodeId(self) -> int | None:
        return self._journal.voted_for

    def setRaftCommitIndex(self, index: int) -> None:
        """Do nothing. After a restart, the commit index is recovered through Raft."""

    def getRaftCommitIndex(self) -> int:
        return self._commit_index

    def onOneSecondTimer(self) -> None: ...


class MemberNodes:
    """Presents the other Raft members as the node sets that the engine expects.

    The sets are derived from the log on every access, so the engine never misses a membership
    change or its rollback.
    """

    def __init__(self, journal: Journal, me: int) -> None:
        self._journal = journal
        self._me = me
        self._members = NO_MEMBERS
        self._voters: frozenset[Any] = frozenset()
        self._learners: frozenset[Any] = frozenset()

    def voters(self) -> frozenset[Any]:
        if self._journal.log.members is not self._members:
            self._update()
        return self._voters

    def learners(self) -> frozenset[Any]:
        if self._journal.log.members is not self._members:
            self._update()
        return self._learners

    def _update(self) -> None:
        members = self._members = self._journal.log.members
        self._voters = frozenset(map(NodeStub, members.other_voters(self._me)))
        learners = (learner for learner in members.learners() if learner != self._me)
        self._learners = frozenset(map(NodeStub, learners))


class PollerStub:
    """A poller that returns immediately, because the engine has no sockets."""

    def poll(self, _timeout: float) -> None: ...


class SerializerStub:
    """A serializer that never creates or sends snapshots, because Skep handles them itself."""

    def __init__(self, busy: int) -> None:
        self._busy = busy

    def checkSerializing(self) -> tuple[int, None]:
        """Always report busy, so that the engine never starts a snapshot."""
        return self._busy, None

    def getTransmissionData(self, _node: object) -> None:
        """Return no data, so that the engine sends a heartbeat instead.

        That heartbeat identifies the peers that need a snapshot.
        """
        return

    def cancelTransmisstion(self, _node: object) -> None: ...


class PickleStub:
    """A pickle replacement that fails on any use."""

    def __getattr__(self, name: str) -> Any:
        raise AssertionError(f"pickle.{name} must never be called")
