"""Replacements of PySyncObj's own journal, sets of nodes, poller, serializer and pickle."""

# Stubs have the engine's names.
# ruff: noqa: N802

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from pysyncobj.node import Node

from skep.manager.raft.core.log import LogEntry
from skep.manager.raft.core.members import NO_MEMBERS
from skep.manager.raft.storage.journal import Journal


class NodeStub(int, Node):  # type: ignore[misc]
    """A node that is its raft id. The engine hashes nodes 40 times for each command, and its own
    class does that in Python. The order of a set of integers doesn't depend on a hash seed."""

    @property
    def id(self) -> int:
        return int(self)


class JournalStub:
    """The journal with the interface that the engine expects."""

    def __init__(
        self, journal: Journal, candidate: Callable[[int], None], me: int, commit_index: int
    ) -> None:
        self._journal = journal
        self._candidate = candidate
        self._me = me
        self._commit_index = commit_index

    def __len__(self) -> int:
        return len(self._journal.log)

    def __getitem__(self, place: Any) -> Any:
        return self._journal.log.entries[place]

    def add(self, command: bytes, index: int, term: int) -> None:
        self._journal.add(LogEntry(command, index, term))

    def deleteEntriesFrom(self, place: int) -> None:
        self._journal.truncate(self._journal.log.first_index + place)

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
        """Not stored: after a restart the node learns it from the leader, or by winning."""

    def getRaftCommitIndex(self) -> int:
        return self._commit_index

    def onOneSecondTimer(self) -> None: ...


class MemberNodes:
    """The other members as the engine's sets of nodes.

    The engine reads them from the log each time, so that it never misses a change, nor one that was
    taken back.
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
    """Returns at once: the engine has no sockets."""

    def poll(self, _timeout: float) -> None: ...


class SerializerStub:
    """Takes and sends no snapshots; Skep does that itself."""

    def __init__(self, busy: int) -> None:
        self._busy = busy

    def checkSerializing(self) -> tuple[int, None]:
        """Always busy, so that the engine never begins a snapshot."""
        return self._busy, None

    def getTransmissionData(self, _node: object) -> None:
        """No data: the engine then sends a heartbeat, which shows who needs a snapshot."""
        return

    def cancelTransmisstion(self, _node: object) -> None: ...


class PickleStub:
    """Fails on any use."""

    def __getattr__(self, name: str) -> Any:
        raise AssertionError(f"pickle.{name} must never be reached")
