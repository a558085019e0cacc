"""One manager's Raft node, as the rest of the manager uses it."""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from functools import partial

from skep.errors import Rejected
from skep.manager.raft.consensus.links import PeerCheck
from skep.manager.raft.context import Context, Tasks
from skep.manager.raft.core.members import Member, Members
from skep.manager.raft.core.model import Leadership, Progress, Settings, StateMachine, Stats
from skep.manager.raft.replica import Replica
from skep.manager.raft.storage.journal import Journal
from skep.manager.raft.storage.keystore import KeyStore
from skep.manager.raft.storage.snapshot_store import SnapshotStore
from skep.runtime.env import Env, Transport

logger = logging.getLogger(__name__)


class RaftNode:
    """A manager of the cluster `cluster`, which began with the members `founding`.

    Those count until the journal names others. A manager that joins begins with itself alone, as a
    learner, and gets the others' addresses once the leader has added it.

    `on_leadership` is called on the loop when term, leader or readiness change, `on_members` when
    the members change. `on_fatal` is called at most once; after that the node does nothing, and the
    process must end. `why_refused` checks the certificates of peers.
    """

    def __init__(  # noqa: PLR0913 - all that a node needs, given once by main()
        self,
        env: Env,
        links: Transport,
        me: int,
        founding: Members,
        state: StateMachine,
        *,
        cluster: str,
        listen: str,
        settings: Settings | None = None,
        keys: KeyStore | None = None,
        on_leadership: Callable[[Leadership], None],
        on_members: Callable[[Members], None] = lambda members: None,
        on_fatal: Callable[[BaseException], None],
        why_refused: PeerCheck = lambda caller, raft_id, *, is_member: "",
    ) -> None:
        assert founding.get(me) is not None, "a node is one of its founding members"
        self.me = me
        self.stats = Stats()
        self._env = env
        self._listen = listen
        self._settings = settings if settings is not None else Settings()
        self._on_fatal = on_fatal
        self._tasks = Tasks(env, self._halt)
        context = Context(env, cluster, me, founding, self._settings, self.stats, self._tasks)
        keys = KeyStore(env.disk, env.rng) if keys is None else keys
        self._journal = Journal(context, keys, lambda: self._running.synced())
        self._snapshots = SnapshotStore(env, state, keys)
        self._new_replica = partial(
            Replica,
            context,
            self._journal,
            self._snapshots,
            links,
            on_leadership=on_leadership,
            on_members=on_members,
            why_refused=why_refused,
            halt=self._halt,
        )
        self._replica: Replica | None = None
        self._is_stopping = self._is_ended = False

    # ------------------------------------------------------------------------------ life cycle

    async def start(self) -> None:
        """Recover from disk, listen, and take part. Raises Fatal errors and OSError."""
        await self._journal.open()
        await self._snapshots.recover(self._journal)
        replica = self._replica = self._new_replica()
        await replica.links.start(self._listen)
        self._tasks.spawn("raft-journal", self._journal.run)
        self._tasks.spawn("raft-steps", replica.run)
        self._tasks.spawn("raft-disk-quota", replica.quota.watch)
        replica.wake()

    async def stop(self) -> None:
        """Transfer leadership, make what was recorded durable, and end; all within deadlines."""
        self._is_stopping = True
        replica, deadline_s = self._replica, self._settings.transfer_deadline_s
        if replica is not None and not self._is_ended:
            replica.leader.close()
            if self.members.other_voters(self.me):
                await replica.leader.try_transfer(None, deadline_s)
            try:
                await self._env.clock.within(deadline_s, self._journal.finish())
            except TimeoutError:
                logger.warning("raft stop node=%s why=the disk is slow", self._env.node)
        self._end("this manager is stopping")
        if replica is not None:
            await replica.links.stop()
        self._journal.close()

    def _halt(self, error: BaseException) -> None:
        """End at once: after an error, nothing more may be promised to other nodes."""
        if not self._is_ended and not self._is_stopping:
            logger.error("raft halt node=%s why=%s", self._env.node, error)
            self._end(f"this manager has failed: {error}")
            self._on_fatal(error)

    def _end(self, why: str) -> None:
        self._is_ended = True
        if self._replica is not None:
            self._replica.end(why)
        self._tasks.cancel_all()

    @property
    def _running(self) -> Replica:
        assert self._replica is not None, "not started"
        return self._replica

    # ----------------------------------------------------------------------------------- state

    @property
    def address(self) -> str:
        """The address that it listens on for other managers."""
        return self._running.links.address

    @property
    def term(self) -> int:
        """The current term."""
        return self._running.engine.term

    @property
    def leader(self) -> int | None:
        """The raft id of the leader, where known."""
        return self._running.engine.leader

    @property
    def is_leader(self) -> bool:
        """Whether this node leads and has applied its own first entry."""
        return self._running.leader.is_ready

    @property
    def commit_index(self) -> int:
        """The last committed entry."""
        return self._running.engine.commit_index

    @property
    def applied_index(self) -> int:
        """The last applied entry."""
        return self._running.engine.applied_index

    @property
    def has_caught_up(self) -> bool:
        """Whether there is a leader, and this node has applied an entry of its term, and so all
        that was committed before."""
        engine = self._running.engine
        term = self._journal.log.term_at(engine.applied_index)
        return engine.leader is not None and term == engine.term

    @property
    def last_index(self) -> int:
        """The newest entry, committed or not."""
        return self._journal.log.last_index

    @property
    def entries(self) -> int:
        """How many entries the log holds."""
        return self.last_index - self._journal.log.first_index

    @property
    def members(self) -> Members:
        """The newest members that the log has, committed or not."""
        return self._journal.log.members

    def progress(self) -> Mapping[int, Progress]:
        """The other members' state, by raft id. Only the leader knows their last entries."""
        return self._running.membership.progress()

    # -------------------------------------------------------------------------------- requests

    async def propose(
        self, command: bytes, *, term: int, deadline_s: float, is_shared: bool = False
    ) -> object:
        """Commit a command in exactly `term`, apply it here, and return what applying returns.
        `is_shared` says that it is of several writers, so that more may come while it is synced.

        Raises NotLeader, DiskNearlyFull and ProposalsFull (nothing was done), ProposalUnknown,
        Rejected.
        """
        if is_shared:
            self._journal.expect_more()
        return await self._running.leader.propose(command, term, deadline_s)

    async def read_index(self, *, deadline_s: float) -> int:
        """Wait until all that was acknowledged before the call is applied here; returns its index.

        Raises NotLeader, also when no majority has answered within `deadline_s`.
        """
        return await self._running.leader.read_index(deadline_s)

    async def transfer_leadership(self, to: int | None, *, deadline_s: float) -> None:
        """Make another voter the leader: `to`, or the one with most of the log.

        Raises NotLeader, Rejected, and Retryable when it hasn't taken over in time.
        """
        others = self.members.other_voters(self.me)
        if not others:
            raise Rejected("there is no other manager that votes")
        if to is not None and to not in others:
            raise Rejected(f"the raft id {to} is that of no other manager that votes")
        await self._running.leader.transfer(to, deadline_s)

    async def add_member(self, member: Member, *, deadline_s: float) -> None:
        """Add a manager as a learner; the leader makes it a voter once it has caught up.

        Returns when that is committed, or was before. The manager may be started before or
        afterwards. Raises NotLeader and ChangePending (nothing was done), ProposalUnknown, and
        Rejected.
        """
        await self._running.membership.add(member, deadline_s)

    async def remove_member(self, raft_id: int, *, deadline_s: float) -> None:
        """Remove a manager for good: it is refused from then on, and its raft id never used again.

        Raises as `add_member`; also Rejected if the reachable ones among the rest would be no
        majority. A leader that is asked to remove itself transfers leadership and raises NotLeader.
        """
        await self._running.membership.remove(raft_id, deadline_s)
