"""A wrapper that hides PySyncObj behind a Skep interface.

Skep uses PySyncObj's elections, replication, and commit rule, and replaces everything around them:
the journal, transport, snapshots, clock, and random numbers. This relies on private names, so the
exact version is pinned. `pinned` lists those names.
"""

# Overridden and stubbed members must use the engine's names.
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

from skep.manager.database.raft.adapters.engine_stubs import (
    JournalStub,
    MemberNodes,
    NodeStub,
    PickleStub,
    PollerStub,
    SerializerStub,
)
from skep.manager.database.raft.adapters.engine_transport import EngineTransport
from skep.manager.database.raft.adapters.pinned import (
    PRIVATE_ATTRIBUTES,
    EngineMismatch,
    load_private_copy,
    self_check,
)
from skep.manager.database.raft.context import Context
from skep.manager.database.raft.core import guard
from skep.manager.database.raft.core.codec import Send
from skep.manager.database.raft.core.log import LogEntry
from skep.manager.database.raft.core.model import Settings
from skep.manager.database.raft.storage.journal import Journal

# Larger than the largest command, so that the engine never splits one, which it would do using
# pickle.
APPEND_BYTES = 2 * 1024 * 1024

_NEVER = 10**9


@dataclass(frozen=True, slots=True)
class EngineHooks:
    """Callbacks invoked by the engine."""

    send: Send
    snapshot_needed: Callable[[int], None]
    """Called when a peer needs entries that are no longer in the log."""
    apply: Callable[[LogEntry], None]
    """Called to apply the next committed entry."""
    candidate: Callable[[int], None]
    """Called with the term when this node becomes a candidate."""


def _engine_class(
    module: types.ModuleType, journal: Journal, hooks: EngineHooks, nodes: MemberNodes
) -> type[Any]:
    """Return a subclass of the module copy's SyncObj with Skep's overrides."""

    class Overridden(module.SyncObj):  # type: ignore[misc, name-defined]
        _commit_index = 1

        @property
        def _SyncObj__raftCommitIndex(self) -> int:
            return self._commit_index

        @_SyncObj__raftCommitIndex.setter
        def _SyncObj__raftCommitIndex(self, proposed: int) -> None:
            if self._isLeader():
                proposed = guard.durable_commit_index(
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
            """Ignore the constructor's value: membership is read from the log."""

        @property
        def _SyncObj__readonlyNodes(self) -> frozenset[Node]:
            return nodes.learners()

        @_SyncObj__readonlyNodes.setter
        def _SyncObj__readonlyNodes(self, _none: set[Node]) -> None:
            """Ignore the constructor's value: membership is read from the log."""

        def _SyncObj__doApplyCommand(self, _command: bytes) -> None:
            offset = self.raftLastApplied + 1 - journal.log.first_index
            hooks.apply(journal.log.entries[offset])

    return Overridden


class Engine:
    """The election, replication, and commit logic of one node, driven by calls to `tick`."""

    def __init__(
        self, context: Context, journal: Journal, hooks: EngineHooks, applied_index: int
    ) -> None:
        self_check()
        module: Any = load_private_copy()
        module.monotonicTime = self._clock = context.env.clock.now
        module.random = context.env.fork_rng("raft.engine")
        module.pickle = PickleStub()
        module.Serializer = lambda *_: SerializerStub(SERIALIZER_STATE.SERIALIZING)
        module.createPoller = lambda _kind: PollerStub()
        stub = JournalStub(journal, hooks.candidate, context.me, applied_index)
        module.createJournal = lambda _file: stub
        self._journal = journal
        self._transport = EngineTransport(hooks.send, hooks.snapshot_needed, lambda: self.term)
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
            raise EngineMismatch(f"PySyncObj is missing {', '.join(missing)}")
        self._raft._SyncObj__raftLastApplied = applied_index
        self._reset_follower_progress()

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

    def _reset_follower_progress(self) -> None:
        """Reset follower progress, since logs may have been truncated in an earlier term."""
        raft, journal = self._raft, self._journal
        raft._SyncObj__raftNextIndex = defaultdict(lambda: journal.log.last_index + 1)
        raft._SyncObj__raftMatchIndex = defaultdict(int)
        raft._SyncObj__lastResponseTime = defaultdict(self._clock)

    def _state_changed(self, old: int, new: int) -> None:
        if new == self._states.LEADER:
            self._reset_follower_progress()
        if old == self._states.LEADER:
            # The deadline predates this node's leadership and would trigger an immediate election.
            self.postpone_election()

    # ----------------------------------------------------------------------------------- state

    @property
    def term(self) -> int:
        """The current term."""
        return int(self._raft._SyncObj__raftCurrentTerm)

    @property
    def leader(self) -> int | None:
        """The leader of the current term, if known."""
        node = self._raft._getLeader()
        return None if node is None else int(node.id)

    @property
    def is_leader(self) -> bool:
        """Whether this node is the leader, even if it is not ready yet."""
        return bool(self._raft._SyncObj__raftState == self._states.LEADER)

    @property
    def commit_index(self) -> int:
        """The index of the last committed entry."""
        return int(self._raft._commit_index)

    @property
    def applied_index(self) -> int:
        """The index of the last applied entry."""
        return int(self._raft.raftLastApplied)

    @property
    def can_commit(self) -> bool:
        """Whether this node is the leader and can commit the next entry.

        The entry must be durable both on this node and on a majority.
        """
        index = self.commit_index + 1
        if not self.is_leader or self._journal.durable_index < index:
            return False
        others = self._raft._SyncObj__otherNodes
        matched = self._raft._SyncObj__raftMatchIndex
        return guard.is_majority(sum(matched[node] >= index for node in others), len(others))

    @property
    def next_deadline(self) -> float:
        """The time at which `tick` must next be called, unless an event occurs first."""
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
        """Return the last index known to be durable on `peer`, or 0. Leader only."""
        return int(self._raft._SyncObj__raftMatchIndex[self._node(peer)])

    def last_response_at(self, peer: int) -> float:
        """Return when `peer` last responded, or when it was first contacted. Leader only."""
        return float(self._raft._SyncObj__lastResponseTime[self._node(peer)])

    # --------------------------------------------------------------------------------- actions

    def tick(self, *, may_campaign: bool) -> None:
        """Run pending elections (if `may_campaign`), commits, applies, and heartbeats."""
        deadline = self._raft._SyncObj__raftElectionDeadline
        if not may_campaign:
            self._raft._SyncObj__raftElectionDeadline = float("inf")
        self._raft.doTick(0.0)
        if self._raft._SyncObj__raftElectionDeadline == float("inf"):
            self._raft._SyncObj__raftElectionDeadline = deadline
        self._transport.finish_sending()

    def replicate(self) -> None:
        """Send each peer the entries that it is missing."""
        self._raft._SyncObj__sendAppendEntries()
        self._transport.finish_sending()

    def append(self, command: bytes) -> int:
        """Append an entry and return its index. The first byte is the entry's kind. Leader only."""
        assert self.is_leader
        index = self._journal.log.last_index + 1
        self._journal.add(LogEntry(command, index, self.term))
        return index

    def postpone_election(self) -> None:
        """Restart the election timeout."""
        timeout_s = self._raft._SyncObj__generateRaftTimeout()
        self._raft._SyncObj__raftElectionDeadline = self._clock() + timeout_s

    def campaign(self) -> None:
        """Make this node a candidate on the next `tick`."""
        self._raft._SyncObj__raftElectionDeadline = float("-inf")

    def transfer(self, to: int | None) -> bool:
        """Transfer leadership to `to`, or to the best successor if unspecified.

        Return False if the target's log is not up to date.
        """
        results: list[int] = []
        node = self._best_successor() if to is None else self._node(to)
        if node is None:
            return False
        self._raft.transferLeadership(node, lambda _result, error: results.append(error))
        return results == [0]

    def _best_successor(self) -> Node | None:
        """Return the most up-to-date voter, preferring the one that responded most recently."""
        # The engine itself would choose by ID.
        matched = self._raft._SyncObj__raftMatchIndex
        responded_at = self._raft._SyncObj__lastResponseTime
        voters = self._raft._SyncObj__otherNodes
        return max(voters, key=lambda node: (matched[node], responded_at[node]), default=None)

    def connected(self, peer: int) -> None:
        """Allow messages to `peer`."""
        self._transport.connected(self._node(peer))

    def disconnected(self, peer: int) -> None:
        """Stop sending messages to `peer`."""
        self._transport.disconnected(self._node(peer))

    def install(self, index: int) -> None:
        """Resume from an installed snapshot whose last entry is `index`."""
        self._raft._commit_index = index
        self._raft._SyncObj__raftLastApplied = index

    # -------------------------------------------------------------------------------- messages

    def receive_append(
        self, peer: int, term: int, commit: int, prev: tuple[int, int], entries: Sequence[LogEntry]
    ) -> None:
        """Append validated entries after `prev`, given as (index, term)."""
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
        """Process a heartbeat from the leader. `commit` is 0 if unknown."""
        self._receive(peer, type="append_entries", term=term, commit_index=commit)

    def receive_append_response(
        self, peer: int, next_index: int, *, matched: bool, reset: bool
    ) -> None:
        """Process a follower's append response from the current term."""
        next_indexes, node = self._raft._SyncObj__raftNextIndex, self._node(peer)
        sent = next_indexes[node]
        self._receive(
            peer, type="next_node_idx", next_node_idx=next_index, success=matched, reset=reset
        )
        # The engine rewinds to the acknowledged entry, and would resend all later entries that are
        # still in flight.
        if matched and not reset and self.is_leader:
            next_indexes[node] = max(next_indexes[node], sent)

    def receive_vote_request(self, peer: int, term: int, last: tuple[int, int]) -> None:
        """Grant or deny a vote to a candidate whose last entry is `last` (index, term)."""
        self._receive(
            peer, type="request_vote", term=term, last_log_index=last[0], last_log_term=last[1]
        )

    def receive_vote(self, peer: int, term: int) -> None:
        """Count a vote. The caller must filter out duplicates."""
        self._receive(peer, type="response_vote", term=term)

    def receive_term(self, peer: int, term: int) -> None:
        """Adopt a higher term, and step down."""
        # Simulate a vote request from a candidate with an empty log: its term is adopted, but the
        # vote is denied.
        self.receive_vote_request(peer, term, (-1, -1))

    def receive_timeout_now(self, peer: int, term: int) -> None:
        """Take over leadership from `peer`."""
        self._receive(peer, type="timeout_now", term=term)

    def _receive(self, peer: int, **message: Any) -> None:
        self._transport._onMessageReceived(self._node(peer), message)
