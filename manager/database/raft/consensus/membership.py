"""Membership changes, which the leader makes one at a time as log entries.

A new member starts as a learner and becomes a voter once it has caught up, because a lagging voter
would delay commits. The leader promotes learners automatically, so promotion survives a change of
leader. It also automatically records each member's journal ID and its own addresses: a machine's
address may change, and a sole manager could not be replaced.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

from skep.errors import Rejected
from skep.manager.database.raft.adapters.engine import Engine
from skep.manager.database.raft.consensus.leader import POLL_S, Leader
from skep.manager.database.raft.consensus.links import Links
from skep.manager.database.raft.context import Context
from skep.manager.database.raft.core import members
from skep.manager.database.raft.core.log import MEMBERS
from skep.manager.database.raft.core.members import NO_MEMBERS, Member, Members
from skep.manager.database.raft.core.model import ChangePending, NotLeader, Progress
from skep.manager.database.raft.storage.journal import Journal


class Membership:
    """The membership change logic of one node."""

    def __init__(
        self, context: Context, engine: Engine, journal: Journal, links: Links, leader: Leader
    ) -> None:
        self._env = context.env
        self._me = context.me
        self._initial_members = context.initial_members
        self._settings = context.settings
        self._engine = engine
        self._journal = journal
        self._links = links
        self._leader = leader
        self._complete = NO_MEMBERS

    async def add(self, member: Member, deadline_s: float) -> None:
        """Add a learner; see `RaftNode.add_member`."""
        await self._change(lambda current: members.with_learner(current, member), deadline_s)

    async def remove(self, raft_id: int, deadline_s: float) -> None:
        """Remove a member; see `RaftNode.remove_member`."""

        def without_member(now: Members) -> Members:
            new = members.without(now, raft_id)
            if missing := members.unreachable_majority(now, raft_id, self._reachable()):
                raise Rejected(
                    "cannot remove the manager: the remaining managers would lose quorum "
                    f"(unreachable: {', '.join(missing)}). Restore the unreachable managers "
                    "first, or remove them if they are permanently lost"
                )
            return new

        if raft_id == self._me:
            self._leader.check(self._engine.term)
            without_member(self._journal.log.members)
            await self._leader.transfer(None, deadline_s)
            leader = self._engine.leader
            raise NotLeader(
                leader, "a leader cannot remove itself; leadership was transferred, try again"
            )
        await self._change(without_member, deadline_s)

    def advance(self) -> None:
        """Apply any pending automatic membership changes. Leader only; cheap if there are none."""
        current = self._journal.log.members
        if current is self._complete or not self._may_change():
            return
        new = self._with_own_addresses(current)
        for member in current.members:
            if not member.journal and (journal := self._journal_of(member.raft_id)):
                new = members.with_changes(new, member.raft_id, journal=journal)
        for member in new.members:
            # The journal ID must be known first. Otherwise, its vote could come from a wiped disk.
            if not member.is_voter and member.journal and self._has_caught_up(member.raft_id):
                new = members.with_changes(new, member.raft_id, is_voter=True)
                break
        if new != current:
            self._engine.append(_entry(current, new))
        elif not current.learners() and all(member.journal for member in current.members):
            self._complete = current

    def _with_own_addresses(self, current: Members) -> Members:
        own = self._initial_members.get(self._me)
        assert own is not None
        addresses = {"address": own.address, "control_address": own.control_address}
        return members.with_changes(current, self._me, **addresses)

    def progress(self) -> Mapping[int, Progress]:
        """Return the progress of the other members; see `RaftNode.progress`."""
        reachable = self._reachable()
        return {
            peer: Progress(
                self._engine.matched_index(peer) if self._engine.is_leader else 0,
                peer in reachable,
            )
            for peer in self._peers()
        }

    def _peers(self) -> list[int]:
        all_members = self._journal.log.members.members
        return [member.raft_id for member in all_members if member.raft_id != self._me]

    def _reachable(self) -> frozenset[int]:
        """Return this node and its connected peers.

        On the leader, peers must also have responded recently.
        """
        cutoff, engine = self._env.now() - self._settings.leader_fallback_s, self._engine
        return frozenset(
            peer
            for peer in self._peers()
            if self._links.is_up(peer)
            and (not engine.is_leader or engine.last_response_at(peer) > cutoff)
        ) | {self._me}

    def _journal_of(self, peer: int) -> str:
        return self._journal.identity if peer == self._me else self._links.journal_of(peer)

    def _has_caught_up(self, peer: int) -> bool:
        """Return whether `peer` has the entry that added it and nearly all committed entries."""
        matched, log = self._engine.matched_index(peer), self._journal.log
        lag = self._engine.commit_index - matched
        is_current = matched >= log.members_index and lag <= self._settings.caught_up_entries
        return is_current and peer in self._reachable()

    # -------------------------------------------------------------------------------- changes

    def _may_change(self) -> bool:
        return members.may_change(self._journal.log.members_index, self._engine.commit_index)

    async def _change(self, transform: Callable[[Members], Members], deadline_s: float) -> None:
        """Wait for any pending change, then commit `transform` applied to the members."""
        deadline, term = self._env.now() + deadline_s, self._engine.term
        self._leader.check(term)
        while not self._may_change():
            if self._env.now() >= deadline:
                raise ChangePending(
                    "a previous manager membership change has not been committed yet"
                )
            await self._env.clock.sleep(POLL_S)
            self._leader.check(term)
        current = self._journal.log.members
        new = transform(current)
        if new != current:
            await self._leader.commit(_entry(current, new), deadline - self._env.now())


def _entry(current: Members, new: Members) -> bytes:
    assert members.is_one_step(current, new), (current, new)
    return MEMBERS + members.encode(new)
