"""The interface between a manager and its Raft node."""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from functools import partial

from skep.errors import Rejected
from skep.manager.database.raft.consensus.links import PeerCheck
from skep.manager.database.raft.context import Context, Tasks
from skep.manager.database.raft.core.members import Member, Members
from skep.manager.database.raft.core.model import (
    Leadership,
    Progress,
    Settings,
    StateMachine,
    Stats,
)
from skep.manager.database.raft.replica import Replica
from skep.manager.database.raft.storage.journal import Journal
from skep.manager.database.raft.storage.keystore import KeyStore
from skep.manager.database.raft.storage.snapshot_store import SnapshotStore
from skep.runtime.env import Env, Transport

logger = logging.getLogger(__name__)


class RaftNode:
    """One manager's Raft node.

    `initial_members` applies until the journal records a different membership. A joining manager
    starts with only itself as a learner, and learns its peers' addresses once the leader has added
    it.

    `on_leadership` is called on the event loop when the term, the leader, or readiness changes, and
    `on_members` when the membership changes. `on_fatal` is called at most once; the node is then
    halted and the process must exit. `rejection_reason` checks the certificates of peers.
    """

    def __init__(  # noqa: PLR0913 - dependencies are injected once by main()
        self,
        env: Env,
        links: Transport,
        me: int,
        initial_members: Members,
        state: StateMachine,
        *,
        cluster: str,
        listen: str,
        settings: Settings | None = None,
        keys: KeyStore | None = None,
        on_leadership: Callable[[Leadership], None],
        on_members: Callable[[Members], None] = lambda members: None,
        on_fatal: Callable[[BaseException], None],
        rejection_reason: PeerCheck = lambda caller, raft_id, *, is_member: "",
    ) -> None:
        assert initial_members.get(me) is not None, "a node must be one of its initial members"
        self.me = me
        self.stats = Stats()
        self._env = env
        self._listen = listen
        self._settings = settings if settings is not None else Settings()
        self._on_fatal = on_fatal
        self._tasks = Tasks(env, self._halt)
        context = Context(
            env, cluster, me, initial_members, self._settings, self.stats, self._tasks
        )
        keys = KeyStore(env.disk, env.rng) if keys is None else keys
        self._journal = Journal(context, keys, lambda: self._running.on_synced())
        self._snapshots = SnapshotStore(env, state, keys)
        self._new_replica = partial(
            Replica,
            context,
            self._journal,
            self._snapshots,
            links,
            on_leadership=on_leadership,
            on_members=on_members,
            rejection_reason=rejection_reason,
            halt=self._halt,
        )
        self._replica: Replica | None = None
        self._is_stopping = self._is_terminated = False

    # ------------------------------------------------------------------------------ lifecycle

    async def start(self) -> None:
        """Recover from disk, start listening, and join the Raft protocol.

        Raises:
            Fatal: The journal or snapshot cannot be used.
            OSError: The listen address cannot be bound.
        """
        await self._journal.open()
        await self._snapshots.recover(self._journal)
        replica = self._replica = self._new_replica()
        await replica.links.start(self._listen)
        self._tasks.spawn("raft-journal", self._journal.run)
        self._tasks.spawn("raft-steps", replica.run)
        self._tasks.spawn("raft-disk-quota", replica.quota.watch)
        replica.wake()

    async def stop(self) -> None:
        """Transfer leadership, flush the journal, and shut down. Each step has a deadline."""
        self._is_stopping = True
        replica, deadline_s = self._replica, self._settings.transfer_deadline_s
        if replica is not None and not self._is_terminated:
            replica.leader.close()
            if self.members.other_voters(self.me):
                await replica.leader.try_transfer(None, deadline_s)
            try:
                await self._env.clock.within(deadline_s, self._journal.finish())
            except TimeoutError:
                logger.warning("raft stop node=%s why=the disk is slow", self._env.node)
        self._terminate("this manager is stopping")
        if replica is not None:
            await replica.links.stop()
        self._journal.close()

    def _halt(self, error: BaseException) -> None:
        """Halt the node immediately, so that it acknowledges nothing after an error."""
        if not self._is_terminated and not self._is_stopping:
            logger.error("raft halt node=%s why=%s", self._env.node, error)
            self._terminate(f"this manager has failed: {error}")
            self._on_fatal(error)

    def _terminate(self, reason: str) -> None:
        self._is_terminated = True
        if self._replica is not None:
            self._replica.terminate(reason)
        self._tasks.cancel_all()

    @property
    def _running(self) -> Replica:
        assert self._replica is not None, "not started"
        return self._replica

    # ----------------------------------------------------------------------------------- state

    @property
    def address(self) -> str:
        """The address on which this node listens for other managers."""
        return self._running.links.address

    @property
    def term(self) -> int:
        """The current term."""
        return self._running.engine.term

    @property
    def leader(self) -> int | None:
        """The leader's Raft ID, if known."""
        return self._running.engine.leader

    @property
    def is_leader(self) -> bool:
        """Whether this node is the leader and has applied its first entry of the term."""
        return self._running.leader.is_ready

    @property
    def commit_index(self) -> int:
        """The index of the last committed entry."""
        return self._running.engine.commit_index

    @property
    def applied_index(self) -> int:
        """The index of the last applied entry."""
        return self._running.engine.applied_index

    @property
    def has_caught_up(self) -> bool:
        """Whether this node has applied an entry from the current leader's term.

        This implies that it has applied all earlier entries.
        """
        engine = self._running.engine
        term = self._journal.log.term_at(engine.applied_index)
        return engine.leader is not None and term == engine.term

    @property
    def last_index(self) -> int:
        """The index of the last entry, whether or not it is committed."""
        return self._journal.log.last_index

    @property
    def entries(self) -> int:
        """The number of entries in the log."""
        return self.last_index - self._journal.log.first_index

    @property
    def members(self) -> Members:
        """The latest membership in the log, whether or not it is committed."""
        return self._journal.log.members

    def progress(self) -> Mapping[int, Progress]:
        """Return each peer's progress by Raft ID. Only the leader knows matched indexes."""
        return self._running.membership.progress()

    # -------------------------------------------------------------------------------- requests

    async def propose(
        self, command: bytes, *, term: int, deadline_s: float, is_shared: bool = False
    ) -> object:
        """Commit a command, apply it locally, and return the state machine's result.

        Args:
            command: The encoded command.
            term: The term in which the command must be committed.
            deadline_s: How long to wait for the commit.
            is_shared: Whether the command combines several writers, so that more commands are
                likely to arrive while it is synced.

        Raises:
            NotLeader: This node is not the leader of `term`. The request had no effect.
            DiskNearlyFull: The disk reserve was reached. The request had no effect.
            ProposalsFull: Too many commands are pending. The request had no effect.
            ProposalUnknown: The command may or may not be applied.
            Rejected: The command is too large.
        """
        if is_shared:
            self._journal.expect_more()
        return await self._running.leader.propose(command, term, deadline_s)

    async def read_index(self, *, deadline_s: float) -> int:
        """Wait until all acknowledged writes are applied locally, and return the read index.

        Raises:
            NotLeader: This node is not the leader, or no majority responded within `deadline_s`.
        """
        return await self._running.leader.read_index(deadline_s)

    async def transfer_leadership(self, to: int | None, *, deadline_s: float) -> None:
        """Transfer leadership to the voter `to`, or to the most up-to-date voter if it is None.

        Raises:
            NotLeader: This node is not the leader.
            Rejected: There is no such voter.
            Retryable: The target did not take over in time.
        """
        voters = self.members.other_voters(self.me)
        if not voters:
            raise Rejected("there is no other voting manager")
        if to is not None and to not in voters:
            raise Rejected(f"Raft ID {to} does not belong to another voting manager")
        await self._running.leader.transfer(to, deadline_s)

    async def add_member(self, member: Member, *, deadline_s: float) -> None:
        """Add a manager as a learner. The leader promotes it to a voter once it has caught up.

        Returns once the change is committed, or immediately if it already was. The manager may be
        started before or after this call.

        Raises:
            NotLeader: This node is not the leader. The request had no effect.
            ChangePending: A previous change is not committed yet. The request had no effect.
            ProposalUnknown: The change may or may not be applied.
            Rejected: The manager was removed, or conflicts with an existing member.
        """
        await self._running.membership.add(member, deadline_s)

    async def remove_member(self, raft_id: int, *, deadline_s: float) -> None:
        """Remove a manager permanently. Its Raft ID is never accepted or reused again.

        Raises:
            NotLeader: This node is not the leader. A leader that is asked to remove itself
                transfers leadership and raises this too.
            ChangePending: A previous change is not committed yet. The request had no effect.
            ProposalUnknown: The change may or may not be applied.
            Rejected: The manager is unknown, or the reachable remaining voters would not form a
                majority.
        """
        await self._running.membership.remove(raft_id, deadline_s)
