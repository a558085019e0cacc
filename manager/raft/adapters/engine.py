"""PySyncObj behind an interface of Skep's own.

Skep uses its elections, replication and commit rule, and replaces what surrounds them: journal,
transport, snapshots, clock, random numbers. That needs private names, so the version is pinned
exactly; see `pinned`, which lists them.
"""

# Overridden and stubbed members have the engine's names.
# ruff: noqa: N802

from __future__ import annotations

import functools
import types
from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from pysyncobj.config import SERIALIZER_STATE, SyncObjConf
from pysyncobj.node import Node

from skep.manager.raft.adapters.engine_stubs import (
    JournalStub,
    MemberNodes,
    NodeStub,
    PickleStub,
    PollerStub,
    SerializerStub,
)
from skep.manager.raft.adapters.engine_transport import EngineTransport
from skep.manager.raft.adapters.pinned import (
    PRIVATE_ATTRIBUTES,
    EngineMismatch,
    private_copy,
    self_check,
)
from skep.manager.raft.context import Context
from skep.manager.raft.core import guard
from skep.manager.raft.core.codec import Send
from skep.manager.raft.core.log import LogEntry
from skep.manager.raft.core.model import Settings
from skep.manager.raft.storage.journal import Journal

# More than the largest command, so that the engine never splits one, which it does by pickle.
APPEND_BYTES = 2 * 1024 * 1024

_NEVER = 10**9


@dataclass(frozen=True, slots=True)
class EngineHooks:
    """Functions that the engine calls."""

    send: Send
    snapshot_wanted: Callable[[int], None]
    """A peer needs entries that this log no longer holds."""
    apply: Callable[[LogEntry], None]
    """Apply the next committed entry."""
    candidate: Callable[[int], None]
    """This node has become a candidate in a term."""


def _engine_class(
    module: types.ModuleType, journal: Journal, hooks: EngineHooks, nodes: MemberNodes
) -> type[Any]:
    """A subclass of this copy's SyncObj, with Skep's overrides."""

    class Overridden(module.SyncObj):  # type: ignore[misc, name-defined]
        _commit_index = 1

        @property
        def _SyncObj__raftCommitIndex(self) -> int:
            return self._commit_index

        @_SyncObj__raftCommitIndex.setter
        def _SyncObj__raftCommitIndex(self, proposed: int) -> None:
            if self._isLeader():
                proposed = guard.own_entries_counted(
                    journal.log,
                    proposed=proposed,
                    current=self._commit_index,
                    durable=journal.durable_index,
                    term=self.raftCurrentTerm,
                )
            self._commit_index = proposed

        @property
        def _SyncObj__otherNodes(self) -> frozenset[Node]:
            return nodes.voters()

        @_SyncObj__otherNodes.setter
        def _SyncObj__otherNodes(self, _none: set[Node]) -> None:
            """Ignore what the constructor sets: the log has the members."""

        @property
        def _SyncObj__readonlyNodes(self) -> frozenset[Node]:
            return nodes.learners()

        @_SyncObj__readonlyNodes.setter
        def _SyncObj__readonlyNodes(self, _none: set[Node]) -> None:
            """Likewise."""

        def _SyncObj__doApplyCommand(self, _command: bytes) -> None:
            place = self.raftLastApplied + 1 - journal.log.first_index
            hooks.apply(journal.log.entries[place])

    return Overridden


class Engine:
    """Elections, replication and commitment of one node, stepped from outside."""

    def __init__(
        self, context: Context, journal: Journal, hooks: EngineHooks, applied_index: int
    ) -> None:
        self_check()
        module: Any = private_copy()
        module.monotonicTime = self._clock = context.env.clock.now
        module.random = context.env.fork_rng("raft.engine")
        module.pickle = PickleStub()
        module.Serializer = lambda *_: SerializerStub(SERIALIZER_STATE.SERIALIZING)
        module.createPoller = lambda _kind: PollerStub()
        stub = JournalStub(journal, hooks.candidate, context.me, applied_index)
        module.createJournal = lambda _file: stub
        self._journal = journal
        self._transport = EngineTransport(hooks.send, hooks.snapshot_wanted, lambda: self.term)
        self._states = module._RAFT_STATE
        self._node = functools.cache(NodeStub)
        nodes = MemberNodes(journal, context.me)
        self._raft = _engine_class(module, journal, hooks, nodes)(
            self._node(context.me),
            [],
            self._configuration(context.settings),
            nodeClass=NodeStub,
            transport=self._transport,
        )
        assert self._raft._SyncObj__raftLog is stub
        missing = [name for name in PRIVATE_ATTRIBUTES if not hasattr(self._raft, name)]
        if missing:
            raise EngineMismatch(f"PySyncObj lacks {', '.join(missing)}")
        self._raft._SyncObj__raftLastApplied = applied_index
        self._forget_followers()

    def _configuration(self, settings: Settings) -> Any:
        return SyncObjConf(
            autoTick=False,
            commandsWaitLeader=False,
            appendEntriesUseBatch=True,
            appendEntriesPeriod=settings.heartbeat_s,
            appendEntriesBatchSizeBytes=APPEND_BYTES,
            raftMinTimeout=settings.election_min_s,
            raftMaxTimeout=settings.election_max_s,
            leaderFallbackTimeout=settings.leader_fallback_s,
            connectionTimeout=settings.election_max_s + settings.link_silence_s,
            logCompactionMinEntries=_NEVER,
            logCompactionMinTime=_NEVER,
            useFork=False,
            dynamicMembershipChange=False,
            onStateChanged=self._state_changed,
        )

    def _forget_followers(self) -> None:
        """Forget the progress of an earlier term: followers may have truncated their logs since."""
        raft, journal = self._raft, self._journal
        raft._SyncObj__raftNextIndex = defaultdict(lambda: journal.log.last_index + 1)
        raft._SyncObj__raftMatchIndex = defaultdict(int)
        raft._SyncObj__lastResponseTime = defaultdict(self._clock)

    def _state_changed(self, old: int, new: int) -> None:
        if new == self._states.LEADER:
            self._forget_followers()
        if old == self._states.LEADER:
            # The deadline dates from before this node led: it would be a candidate again at once.
            self.postpone_election()

    # ----------------------------------------------------------------------------------- state

    @property
    def term(self) -> int:
        """The current term."""
        return int(self._raft._SyncObj__raftCurrentTerm)

    @property
    def leader(self) -> int | None:
        """The leader of the term, where known."""
        node = self._raft._getLeader()
        return None if node is None else int(node.id)

    @property
    def is_leader(self) -> bool:
        """Whether this node leads, ready or not."""
        return bool(self._raft._SyncObj__raftState == self._states.LEADER)

    @property
    def commit_index(self) -> int:
        """The last committed entry."""
        return int(self._raft._commit_index)

    @property
    def applied_index(self) -> int:
        """The last applied entry."""
        return int(self._raft.raftLastApplied)

    @property
    def can_commit(self) -> bool:
        """Whether the next `tick` would commit an entry: as the leader, this node has one on disk,
        and so have enough others."""
        index = self.commit_index + 1
        if not self.is_leader or self._journal.durable_index < index:
            return False
        others = self._raft._SyncObj__otherNodes
        matched = self._raft._SyncObj__raftMatchIndex
        return guard.is_majority(sum(matched[node] >= index for node in others), len(others))

    @property
    def next_deadline(self) -> float:
        """When `tick` is due even if nothing happens."""
        if self.is_leader:
            return float(self._raft._SyncObj__newAppendEntriesTime)
        return float(self._raft._SyncObj__raftElectionDeadline)

    @property
    def election_is_due(self) -> bool:
        """Whether the next `tick` would make this node a candidate."""
        return not self.is_leader and self._clock() > self._raft._SyncObj__raftElectionDeadline

    @property
    def is_transfer_target(self) -> bool:
        """Whether the leader has transferred leadership to this node."""
        return bool(self._raft._SyncObj__transferInProgress)

    def matched_index(self, peer: int) -> int:
        """On the leader: the last entry known to be durable at `peer`, or 0."""
        return int(self._raft._SyncObj__raftMatchIndex[self._node(peer)])

    def last_answer_at(self, peer: int) -> float:
        """On the leader: when `peer` last answered, or when it was first asked."""
        return float(self._raft._SyncObj__lastResponseTime[self._node(peer)])

    # --------------------------------------------------------------------------------- actions

    def tick(self, *, may_stand: bool) -> None:
        """Do what is due: an election (if `may_stand`), committing, applying, heartbeats."""
        deadline = self._raft._SyncObj__raftElectionDeadline
        if not may_stand:
            self._raft._SyncObj__raftElectionDeadline = float("inf")
        self._raft.doTick(0.0)
        if self._raft._SyncObj__raftElectionDeadline == float("inf"):
            self._raft._SyncObj__raftElectionDeadline = deadline
        self._transport.sent_all()

    def replicate(self) -> None:
        """Send every peer the entries that it lacks."""
        self._raft._SyncObj__sendAppendEntries()
        self._transport.sent_all()

    def append(self, command: bytes) -> int:
        """As the leader, append an entry, whose first byte is its kind; returns its index."""
        assert self.is_leader
        index = self._journal.log.last_index + 1
        self._journal.add(LogEntry(command, index, self.term))
        return index

    def postpone_election(self) -> None:
        """Restart the election timeout."""
        timeout_s = self._raft._SyncObj__generateRaftTimeout()
        self._raft._SyncObj__raftElectionDeadline = self._clock() + timeout_s

    def stand_for_election(self) -> None:
        """Have the next `tick` make this node a candidate."""
        self._raft._SyncObj__raftElectionDeadline = float("-inf")

    def transfer(self, to: int | None) -> bool:
        """Transfer leadership to `to`, or the best successor; False if that one lags behind."""
        answers: list[int] = []
        node = self._best_successor() if to is None else self._node(to)
        if node is None:
            return False
        self._raft.transferLeadership(node, lambda _result, error: answers.append(error))
        return answers == [0]

    def _best_successor(self) -> Node | None:
        """Of the voters with most of the log, the one that answered last."""
        # The engine itself would choose by id.
        matched = self._raft._SyncObj__raftMatchIndex
        answered = self._raft._SyncObj__lastResponseTime
        voters = self._raft._SyncObj__otherNodes
        return max(voters, key=lambda node: (matched[node], answered[node]), default=None)

    def connected(self, peer: int) -> None:
        """Allow messages to `peer`."""
        self._transport.connected(self._node(peer))

    def disconnected(self, peer: int) -> None:
        """Hold back messages to `peer`."""
        self._transport.disconnected(self._node(peer))

    def install(self, index: int) -> None:
        """Go on from a snapshot that was installed and ends with the entry `index`."""
        self._raft._commit_index = index
        self._raft._SyncObj__raftLastApplied = index

    # -------------------------------------------------------------------------------- messages

    def receive_append(
        self, peer: int, term: int, commit: int, prev: tuple[int, int], entries: Sequence[LogEntry]
    ) -> None:
        """Append entries that follow `prev` (index, term) and have passed the guard."""
        self._receive(
            peer,
            type="append_entries",
            term=term,
            commit_index=commit,
            prevLogIdx=prev[0],
            prevLogTerm=prev[1],
            entries=entries,
        )

    def receive_heartbeat(self, peer: int, term: int, commit: int) -> None:
        """Note that the leader is alive; `commit` is 0 where unknown."""
        self._receive(peer, type="append_entries", term=term, commit_index=commit)

    def receive_append_answer(
        self, peer: int, next_index: int, *, matched: bool, reset: bool
    ) -> None:
        """Note a follower's answer of this term."""
        next_indexes, node = self._raft._SyncObj__raftNextIndex, self._node(peer)
        sent = next_indexes[node]
        self._receive(
            peer, type="next_node_idx", next_node_idx=next_index, success=matched, reset=reset
        )
        # The engine goes back to the acknowledged entry, and would send again all that is on its
        # way after it.
        if matched and not reset and self.is_leader:
            next_indexes[node] = max(next_indexes[node], sent)

    def receive_vote_request(self, peer: int, term: int, last: tuple[int, int]) -> None:
        """Vote, or not, for a candidate whose last entry is `last` (index, term)."""
        self._receive(
            peer, type="request_vote", term=term, last_log_index=last[0], last_log_term=last[1]
        )

    def receive_vote(self, peer: int, term: int) -> None:
        """Count a vote, which must not have been counted before."""
        self._receive(peer, type="response_vote", term=term)

    def receive_term(self, peer: int, term: int) -> None:
        """Adopt a higher term, and step down."""
        # A vote request of a candidate with an empty log: its term is adopted, its vote refused.
        self.receive_vote_request(peer, term, (-1, -1))

    def receive_timeout_now(self, peer: int, term: int) -> None:
        """Take over leadership from `peer`."""
        self._receive(peer, type="timeout_now", term=term)

    def _receive(self, peer: int, **message: Any) -> None:
        self._transport._onMessageReceived(self._node(peer), message)
