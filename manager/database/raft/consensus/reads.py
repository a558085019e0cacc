"""Linearizable reads using ReadIndex (Ongaro's thesis, section 6.4).

A read records the commit index and waits until a majority confirms that it has not seen a newer
leader, in a round that started after the read arrived. Reads that arrive during a round share the
next round.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field

from skep.manager.database.raft.adapters.engine import Engine
from skep.manager.database.raft.context import Context
from skep.manager.database.raft.core import codec
from skep.manager.database.raft.core.guard import is_majority
from skep.manager.database.raft.core.model import NotLeader
from skep.manager.database.raft.storage.journal import Journal

# Pending reads only cost memory. If this many are waiting, no majority is responding.
READS_LIMIT = 65_536


@dataclass(slots=True)
class _Round:
    """One round of probes to the other voters, and the reads that are waiting for it."""

    number: int
    index: int
    reads: list[asyncio.Future[int]]
    confirmed_by: set[int] = field(default_factory=set)


class Reads:
    """The pending reads on a leader."""

    def __init__(
        self, context: Context, engine: Engine, journal: Journal, send: codec.Send
    ) -> None:
        self._env = context.env
        self._me = context.me
        self._repeat_s = context.settings.heartbeat_s
        self._engine = engine
        self._journal = journal
        self._send = send
        self._waiting: list[asyncio.Future[int]] = []
        self._round: _Round | None = None
        self._last_round = 0
        self._sent_at = 0.0

    def add(self) -> asyncio.Future[int]:
        """Start a read, and return a future for its read index."""
        if len(self._waiting) >= READS_LIMIT:
            raise NotLeader(None, f"{READS_LIMIT} reads are waiting for a majority to respond")
        read: asyncio.Future[int] = asyncio.Future()
        self._waiting.append(read)
        return read

    def pump(self) -> None:
        """Start the next probe round, or resend an unconfirmed round.

        All committed entries must already be applied.
        """
        if self._round is None and self._waiting:
            self._last_round += 1
            self._round = _Round(self._last_round, self._engine.applied_index, self._waiting)
            self._waiting = []
        elif self._round is None or self._env.now() - self._sent_at < self._repeat_s:
            return
        self._sent_at = self._env.now()
        for peer in self._other_voters():
            self._send(peer, codec.ReadProbe(self._engine.term, self._round.number))
        self._settle(self._round)

    def receive_response(self, peer: int, response: codec.ReadResponse) -> None:
        """Count a peer's confirmation."""
        if self._round is not None and self._round.number == response.round:
            self._round.confirmed_by.add(peer)
            self._settle(self._round)

    def fail_all(self, leader: int | None) -> None:
        """Fail all pending reads because leadership was lost."""
        for read in (*(self._round.reads if self._round else ()), *self._waiting):
            if not read.done():
                read.set_exception(NotLeader(leader))
        self._round, self._waiting = None, []

    def _other_voters(self) -> tuple[int, ...]:
        return self._journal.log.members.other_voters(self._me)

    def _settle(self, current: _Round) -> None:
        if self._is_confirmed(current):
            self._round = None
            for read in current.reads:
                if not read.done():
                    read.set_result(current.index)

    def _is_confirmed(self, current: _Round) -> bool:
        """Return whether this node and the confirming peers form a quorum."""
        voters = self._other_voters()
        return is_majority(len(current.confirmed_by.intersection(voters)), len(voters))
