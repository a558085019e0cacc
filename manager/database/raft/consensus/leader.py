"""A node's behavior as leader: committing commands, serving reads, and transferring leadership.

A newly elected leader is ready once it has applied its first entry of the term, because only then
does it know everything that was committed before. When it loses leadership, all waiting callers
fail before it can become leader again.
"""

from __future__ import annotations

import asyncio
from collections import deque
from typing import Protocol

from skep.errors import Rejected, Retryable
from skep.manager.database.raft.adapters.engine import Engine
from skep.manager.database.raft.consensus.disk_quota import DiskQuota
from skep.manager.database.raft.consensus.reads import Reads
from skep.manager.database.raft.context import Context
from skep.manager.database.raft.core.log import COMMAND
from skep.manager.database.raft.core.model import NotLeader, ProposalsFull, ProposalUnknown

# Polling interval while waiting for pending commits or for a leadership transfer.
POLL_S = 0.01
# Longer than an election takes. A peer that has not taken over by then may be down, so the transfer
# is retried.
TRANSFER_RETRY_S = 0.3


class Steps(Protocol):
    """The subset of `Replica` that the leader uses to schedule work."""

    def wake(self) -> None:
        """Schedule the next step."""

    def send_now(self) -> None:
        """Send new commands to the followers and start writing them to disk."""


class Leader:
    """The leader role of one node."""

    def __init__(
        self,
        context: Context,
        engine: Engine,
        reads: Reads,
        quota: DiskQuota,
        steps: Steps,
    ) -> None:
        self._env = context.env
        self._me = context.me
        self._settings = context.settings
        self._stats = context.stats
        self._engine = engine
        self._reads = reads
        self._quota = quota
        self._steps = steps
        self._term: int | None = None
        self._ready_term: int | None = None
        self._is_transferring = False
        self._is_closed = False
        self._is_terminated = False
        # Waiting callers by entry index. A caller may time out, but its entry still counts toward
        # the limits (in _proposed, as index and size) until it is applied.
        self._callers: dict[int, asyncio.Future[object]] = {}
        self._proposed: deque[tuple[int, int]] = deque()
        self._proposed_bytes = 0

    @property
    def is_ready(self) -> bool:
        """Whether this node is the leader and has applied its first entry of the term."""
        engine = self._engine
        return not self._is_terminated and engine.is_leader and self._ready_term == engine.term

    @property
    def may_change_members(self) -> bool:
        """Whether the leader may make an automatic membership change."""
        return self.is_ready and not self._is_transferring and not self._is_closed

    def check_term(self) -> None:
        """Fail all pending requests if leadership was lost.

        This must be called before the node can become leader again.
        """
        engine = self._engine
        if self._term is not None and (not engine.is_leader or engine.term != self._term):
            self._fail_all(f"lost leadership of term {self._term}", engine.leader)
            self._term = None
        if engine.is_leader:
            self._term = engine.term

    def on_first_applied(self, term: int) -> None:
        """Record that the first entry of `term` has been applied."""
        if self._engine.is_leader and term == self._engine.term:
            self._ready_term = term

    def on_applied(self, index: int, result: object) -> None:
        """Deliver the result of the applied entry at `index` to its caller."""
        while self._proposed and self._proposed[0][0] <= index:
            self._proposed_bytes -= self._proposed.popleft()[1]
        caller = self._callers.pop(index, None)
        if caller is not None and not caller.done():
            caller.set_result(result)

    def close(self) -> None:
        """Reject new requests, but let pending requests finish."""
        self._is_closed = True

    def terminate(self, reason: str) -> None:
        """Fail all pending requests and reject all future ones."""
        self._is_closed = self._is_terminated = True
        self._fail_all(reason, None)

    def _fail_all(self, reason: str, leader: int | None) -> None:
        callers, self._callers = self._callers, {}
        self._proposed.clear()
        self._proposed_bytes = 0
        for caller in callers.values():
            if not caller.done():
                caller.set_exception(ProposalUnknown(reason))
        self._reads.fail_all(leader)

    # -------------------------------------------------------------------------------- requests

    def check(self, term: int) -> None:
        """Raise NotLeader unless this node is the leader of `term` and is ready."""
        engine = self._engine
        if self._is_closed:
            raise NotLeader(None, "this manager is stopping")
        if not engine.is_leader or engine.term != term:
            raise NotLeader(None if engine.leader == self._me else engine.leader)
        if self._ready_term != term:
            raise NotLeader(None, "this manager was just elected and is not ready yet")
        if self._is_transferring:
            raise NotLeader(None, "this manager is transferring leadership")

    async def propose(self, command: bytes, term: int, deadline_s: float) -> object:
        """Commit a command, but only in the given `term`; see `RaftNode.propose`."""
        size, settings = len(command), self._settings
        if size > settings.command_limit_bytes:
            limit = settings.command_limit_bytes
            raise Rejected(f"command is too large: {size} bytes (limit: {limit})")
        self.check(term)
        self._quota.check()
        if len(self._proposed) >= settings.proposals_limit:
            raise ProposalsFull(f"{len(self._proposed)} commands are waiting to be committed")
        if self._proposed_bytes + size > settings.proposals_limit_bytes:
            raise ProposalsFull(f"{self._proposed_bytes} bytes are waiting to be committed")
        started = self._env.now()
        result = await self.commit(COMMAND + command, deadline_s)
        self._stats.commits += 1
        self._stats.on_commit_s(self._env.now() - started)
        return result

    async def commit(self, entry: bytes, deadline_s: float) -> object:
        """Append an entry and wait until it is applied.

        Raises:
            ProposalUnknown: The deadline passed, or leadership was lost.
        """
        index = self._engine.append(entry)
        caller = self._callers[index] = asyncio.Future[object]()
        self._proposed.append((index, len(entry)))
        self._proposed_bytes += len(entry)
        # Commands that arrive while another is in flight share a frame and an fsync.
        if len(self._proposed) == 1 and entry[:1] == COMMAND:
            self._steps.send_now()
        else:
            self._steps.wake()
        try:
            return await self._env.clock.within(deadline_s, caller)
        except TimeoutError:
            raise ProposalUnknown(f"not committed within {deadline_s} s") from None

    async def read_index(self, deadline_s: float) -> int:
        self.check(self._engine.term)
        read = self._reads.add()
        self._steps.wake()
        try:
            return await self._env.clock.within(deadline_s, read)
        except TimeoutError:
            raise NotLeader(None, f"no majority responded within {deadline_s} s") from None

    # -------------------------------------------------------------------------------- transfer

    async def transfer(self, to: int | None, deadline_s: float) -> None:
        """Transfer leadership and continue as a follower; see `RaftNode.transfer_leadership`."""
        self.check(self._engine.term)
        self._is_transferring = True
        try:
            if not await self.try_transfer(to, deadline_s):
                raise Retryable(f"no other manager took over within {deadline_s} s")
        finally:
            self._is_transferring = False

    async def try_transfer(self, to: int | None, deadline_s: float) -> bool:
        """Transfer leadership once all commands are applied. Return False on timeout."""
        engine, retry_at = self._engine, float(self._env.now())
        deadline = retry_at + deadline_s
        while engine.is_leader and self._env.now() < deadline and not self._is_terminated:
            if self._env.now() >= retry_at and not self._proposed and engine.transfer(to):
                retry_at = self._env.now() + TRANSFER_RETRY_S
            await self._env.clock.sleep(POLL_S)
        return not engine.is_leader
