"""Dispatch of received frames, which the guard validates before they reach the engine."""

from __future__ import annotations

from dataclasses import dataclass, field

from skep.manager.database.raft.adapters.engine import Engine
from skep.manager.database.raft.consensus.elections import Elections
from skep.manager.database.raft.consensus.reads import Reads
from skep.manager.database.raft.consensus.snapshots import Snapshots
from skep.manager.database.raft.core import codec, guard
from skep.manager.database.raft.storage.journal import Journal


@dataclass(slots=True)
class Receiver:
    """Routes frames from peers to the components that handle them."""

    engine: Engine
    journal: Journal
    elections: Elections
    reads: Reads
    snapshots: Snapshots
    send: codec.Send
    is_resend_due: bool = False
    """Whether to replicate immediately, because a follower reconnected or needs different
    entries.
    """
    _backtrack: guard.Backtrack = field(default_factory=guard.Backtrack)

    def receive(self, peer: int, frame: codec.AnyFrame) -> None:
        """Handle one frame. Raises LogBroken if the frame reveals a violated Raft invariant."""
        match frame:
            case codec.VoteRequest():
                self.elections.receive_request(peer, frame)
            case codec.VoteResponse():
                self.elections.receive_vote(peer, frame)
            case codec.HigherTerm():
                if frame.term > self.engine.term:
                    self.engine.receive_term(peer, frame.term)
            case codec.Append() | codec.Heartbeat() | codec.SnapshotChunk() | codec.ReadProbe():
                self._from_leader(peer, frame)
            case codec.TimeoutNow():
                if frame.term == self.engine.term:
                    self.engine.receive_timeout_now(peer, frame.term)
            case codec.AppendResponse() | codec.SnapshotResponse() | codec.ReadResponse():
                self._to_leader(peer, frame)
            case codec.Hello() | codec.Refused() | codec.Ping():
                """These frames are handled by `Links`."""

    def needs_step(self, frame: codec.AnyFrame) -> bool:
        """Return whether a frame creates non-urgent work for the replica's next step."""
        return (
            not isinstance(frame, codec.AppendResponse)
            or not self.engine.is_leader
            or self.is_resend_due
        )

    def _from_leader(
        self,
        peer: int,
        frame: codec.Append | codec.Heartbeat | codec.SnapshotChunk | codec.ReadProbe,
    ) -> None:
        if frame.term < self.engine.term:
            self.send(peer, codec.HigherTerm(self.engine.term))
            return
        if frame.term == self.engine.term and self.engine.is_leader:
            raise guard.LogBroken(
                f"node {peer} and this node are both leaders of term {frame.term}"
            )
        self.elections.leader_seen()
        match frame:
            case codec.Append():
                self._append(peer, frame)
            case codec.Heartbeat():
                self.engine.receive_heartbeat(peer, frame.term, 0)
                self._respond(peer, 0, matched=False, reset=False)
            case codec.SnapshotChunk():
                self.engine.receive_heartbeat(peer, frame.term, 0)
                self.snapshots.receive_chunk(peer, frame)
            case codec.ReadProbe():
                self.send(peer, codec.ReadResponse(frame.term, frame.round))

    def _append(self, peer: int, frame: codec.Append) -> None:
        engine = self.engine
        match guard.check_append(self.journal.log, engine.commit_index, frame):
            case guard.Accept(prev_index, prev_term, entries, commit):
                self._backtrack.match()
                engine.receive_append(peer, frame.term, commit, (prev_index, prev_term), entries)
            case guard.Present(matched, commit):
                self._backtrack.match()
                engine.receive_heartbeat(peer, frame.term, commit)
                self._respond(peer, matched + 1, matched=True, reset=False)
            case guard.Mismatch(next_index):
                next_index = self._backtrack.mismatch(frame.term, next_index)
                engine.receive_heartbeat(peer, frame.term, 0)
                self._respond(peer, next_index, matched=False, reset=True)
        if not frame.entries and self.journal.durable < self.journal.sequence:
            # The real response is waiting for the disk. Without a sign of life, the leader would
            # step down, and if all disks are slow, so would its successor.
            self._respond(peer, 0, matched=False, reset=False)

    def _respond(self, peer: int, next_index: int, *, matched: bool, reset: bool) -> None:
        self.send(peer, codec.AppendResponse(self.engine.term, next_index, matched, reset))

    def _to_leader(
        self, peer: int, frame: codec.AppendResponse | codec.SnapshotResponse | codec.ReadResponse
    ) -> None:
        if frame.term > self.engine.term:
            self.engine.receive_term(peer, frame.term)
            return
        if frame.term < self.engine.term or not self.engine.is_leader:
            return
        match frame:
            case codec.AppendResponse():
                response = guard.check_append_response(self.journal.log.last_index, frame)
                self.engine.receive_append_response(
                    peer, response.next_index, matched=response.matched, reset=response.reset
                )
                self.is_resend_due |= response.reset
            case codec.SnapshotResponse():
                self.snapshots.receive_response(peer, frame)
            case codec.ReadResponse():
                self.reads.receive_response(peer, frame)
