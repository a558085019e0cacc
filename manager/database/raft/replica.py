"""A running Raft node: its components, and the step loop that drives them.

A frame or the timer wakes the replica. Everything that has accumulated by then is handled in one
step: the engine ticks, new entries are sent, and the journal starts writing. Work that a caller is
waiting for runs immediately, because on a busy manager the next event loop iteration may be tens of
milliseconds away. The replica has no thread or clock of its own, so it runs unchanged in the
simulator.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable

from skep.errors import Fatal
from skep.manager.database.raft.adapters.engine import Engine, EngineHooks
from skep.manager.database.raft.consensus.disk_quota import DiskQuota
from skep.manager.database.raft.consensus.elections import Elections
from skep.manager.database.raft.consensus.leader import Leader
from skep.manager.database.raft.consensus.links import LinkHooks, Links, PeerCheck
from skep.manager.database.raft.consensus.membership import Membership
from skep.manager.database.raft.consensus.reads import Reads
from skep.manager.database.raft.consensus.receiver import Receiver
from skep.manager.database.raft.consensus.snapshots import Snapshots
from skep.manager.database.raft.context import Context
from skep.manager.database.raft.core.codec import AnyFrame
from skep.manager.database.raft.core.log import COMMAND, MEMBERS, LogEntry
from skep.manager.database.raft.core.members import NO_MEMBERS, Members
from skep.manager.database.raft.core.model import Leadership, RemovedFromCluster
from skep.manager.database.raft.storage.journal import Journal
from skep.manager.database.raft.storage.snapshot_store import SnapshotStore
from skep.runtime.env import Timer, Transport

# The engine uses strict time comparisons, so a timer must not fire exactly at its deadline.
TIMER_SLACK_S = 0.001
# Followers apply an entry only after learning that it is committed, but no caller waits for that.
# Delaying the notification lets it piggyback on the next entries, which halves the number of
# frames.
COMMIT_NOTIFY_DELAY_S = 0.01
NEVER = float("inf")

logger = logging.getLogger(__name__)


class StateFailed(Fatal):
    """The state machine raised an exception while applying a committed command."""


class Replica:
    """A running Raft node, from recovery until shutdown.

    All errors are fatal and are passed to `halt`.
    """

    def __init__(  # noqa: PLR0913 - assembles the node's components
        self,
        context: Context,
        journal: Journal,
        snapshots: SnapshotStore,
        transport: Transport,
        *,
        on_leadership: Callable[[Leadership], None],
        on_members: Callable[[Members], None],
        rejection_reason: PeerCheck,
        halt: Callable[[BaseException], None],
    ) -> None:
        self._env = context.env
        self._journal = journal
        self._state = snapshots.state
        self._on_leadership = on_leadership
        self._on_members = on_members
        self._halt = halt
        self.links = Links(
            context,
            transport,
            journal,
            LinkHooks(
                ready=self._link_ready,
                blocked=lambda peer: self.engine.disconnected(peer),
                lost=self._link_lost,
                received=self._on_frame,
                evicted=lambda reason: halt(RemovedFromCluster(reason)),
                rejection_reason=rejection_reason,
            ),
        )
        send = self.links.send
        hooks = EngineHooks(
            send=send,
            snapshot_needed=lambda peer: self._snapshots.send_to(peer),
            apply=lambda entry: self._apply(entry),
            candidate=lambda term: self._elections.on_candidate(term),
        )
        self.engine = Engine(context, journal, hooks, snapshots.index)
        self._elections = Elections(context, self.engine, journal, send)
        self._reads = Reads(context, self.engine, journal, send)
        self.quota = DiskQuota(context, self.engine, journal)
        self.leader = Leader(context, self.engine, self._reads, self.quota, self)
        self.membership = Membership(context, self.engine, journal, self.links, self.leader)
        self._snapshots = Snapshots(context, self.engine, journal, snapshots, self.links)
        self._receiver = Receiver(
            self.engine, journal, self._elections, self._reads, self._snapshots, send
        )
        self._is_terminated = False
        self._woken = asyncio.Event()
        self._timer: Timer | None = None
        self._timer_at = 0.0
        self._announced = Leadership(0, None, is_leader=False)
        self._members = self._committed_members = NO_MEMBERS
        self._sent_index = self._sent_commit = 0
        self._send_commit_at = NEVER

    def wake(self) -> None:
        """Schedule the next step."""
        self._woken.set()

    def send_now(self) -> None:
        """Send new commands to the followers and start writing them to disk. Leader only.

        This skips the rest of a step, which new commands do not need and which would account for a
        sixth of the cost of a single write.
        """
        self._run_now(self._replicate)
        self._journal.kick()

    def on_synced(self) -> None:
        """Advance the commit index, if possible, after the journal has synced a batch."""
        if self.engine.can_commit:
            self._run_now(self._step)

    def terminate(self, reason: str) -> None:
        """Stop all activity and fail pending requests. The caller must cancel the tasks."""
        self._is_terminated = True
        if self._timer is not None:
            self._timer.cancel()
        self.leader.terminate(reason)

    # ---------------------------------------------------------------------------------- events

    def _link_ready(self, peer: int) -> None:
        self.engine.connected(peer)
        self._receiver.is_resend_due = True
        self.wake()

    def _link_lost(self, peer: int) -> None:
        self.engine.disconnected(peer)
        self._snapshots.link_lost(peer)

    def _on_frame(self, peer: int, frame: AnyFrame) -> None:
        if self._is_terminated:
            return
        try:
            self._receiver.receive(peer, frame)
        except Exception as error:
            # The caller is a link's task, which must not mistake this for a link error.
            self._halt(error)
            return
        self._journal.kick()
        if self.engine.can_commit:
            self._run_now(self._step)
        elif self._receiver.needs_step(frame):
            self.wake()

    def _apply(self, entry: LogEntry) -> None:
        if entry.command[:1] == COMMAND:
            try:
                result = self._state.apply(entry.index, entry.command[1:])
            except Exception as error:
                raise StateFailed(f"failed to apply entry {entry.index}: {error!r}") from error
            self.leader.on_applied(entry.index, result)
        elif entry.command[:1] == MEMBERS:
            self.leader.on_applied(entry.index, None)
        else:
            self.leader.on_first_applied(entry.term)

    # ----------------------------------------------------------------------------------- steps

    async def run(self) -> None:
        """Run steps until canceled. Any exception is fatal."""
        while True:
            await self._woken.wait()
            await self._env.turn()
            if self._woken.is_set():
                self._step()

    def _run_now(self, work: Callable[[], None]) -> None:
        if not self._is_terminated:
            try:
                work()
            except Exception as error:
                # The caller must not mistake this for its own error.
                self._halt(error)

    def _step(self) -> None:
        self._woken.clear()
        engine, leader = self.engine, self.leader
        leader.check_term()
        engine.tick(may_campaign=self._elections.may_campaign())
        self._elections.after_tick()
        leader.check_term()
        if leader.may_change_members:
            self.membership.advance()
        self._sync_members()
        if engine.is_leader:
            self._replicate()
            if leader.is_ready:
                self._reads.pump()
        else:
            self._send_commit_at = NEVER
        self._journal.kick()
        self._announce()
        self._snapshots.take_if_due()
        self._set_timer(min(engine.next_deadline, self._send_commit_at))

    def _replicate(self) -> None:
        """Send the followers new entries, or the commit index when it is due."""
        engine, now, last_index = self.engine, self._env.now(), self._journal.log.last_index
        if engine.commit_index != self._sent_commit and self._send_commit_at == NEVER:
            self._send_commit_at = now + COMMIT_NOTIFY_DELAY_S
        is_new = last_index != self._sent_index or now >= self._send_commit_at
        if is_new or self._receiver.is_resend_due:
            engine.replicate()
            self._sent_index, self._sent_commit = last_index, engine.commit_index
            self._send_commit_at = NEVER
        self._receiver.is_resend_due = False

    def _sync_members(self) -> None:
        """Dial the latest members, and evict removed members once their removal is committed."""
        log = self._journal.log
        if log.members is not self._members:
            self._members = log.members
            self.links.dial_new_members()
            self._on_members(self._members)
        committed = log.members_at(self.engine.commit_index)
        if committed is not self._committed_members:
            self._committed_members = committed
            self.links.evict(committed.removed)

    def _announce(self) -> None:
        leadership = Leadership(self.engine.term, self.engine.leader, self.leader.is_ready)
        if leadership != self._announced:
            self._announced = leadership
            logger.info(
                "leadership node=%s term=%d leader=%s is_leader=%s",
                self._env.node,
                leadership.term,
                leadership.leader,
                leadership.is_leader,
            )
            self._on_leadership(leadership)

    def _set_timer(self, deadline: float) -> None:
        """Arm the replica's single timer. Firing too early is harmless."""
        fire_at = max(deadline, self._env.now()) + TIMER_SLACK_S
        if self._timer is not None and self._env.now() < self._timer_at <= fire_at:
            return
        if self._timer is not None:
            self._timer.cancel()
        self._timer_at = fire_at
        self._timer = self._env.clock.call_at(fire_at, self.wake)
