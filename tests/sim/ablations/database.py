"""Ablations of Raft and store safeguards."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import msgspec
import pytest

from skep.manager.database.raft.consensus.elections import Elections
from skep.manager.database.raft.consensus.reads import Reads
from skep.manager.database.raft.consensus.receiver import Receiver
from skep.manager.database.raft.core import codec, guard, members, records
from skep.manager.database.raft.core.guard import Ballot
from skep.manager.database.raft.core.members import Members
from skep.manager.database.raft.storage.journal import Journal, Segment
from skep.manager.database.store.store import Store
from tests.sim.ablations.ablation import Ablation
from tests.sim.database.raft_scenarios import only


def sync_before_send(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(codec, "requires_durability", lambda _: False)


def commit_index_limit(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(guard, "durable_commit_index", lambda _log, *, proposed, **_: proposed)


def present_entries(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(guard, "known_prefix", lambda _log, _entries: 0)


def failed_syncs(patch: pytest.MonkeyPatch) -> None:
    """Append to the latest segment instead of rewriting it, if it has the same prefix."""

    async def append_to_segment(
        self: Journal, segment: Segment, opened: records.Opened, bodies: Iterable[bytes]
    ) -> None:
        disk = self._env.disk
        existing = disk.read(segment.path)
        if self._file or not existing:
            await start_segment(self, segment, opened, bodies)
            return
        size = records.Replay(opened, self._cipher_of).read(existing)
        self._key, self._cipher = opened.key, self._cipher_of(opened)
        self._file = disk.open(segment.path)
        self._file.truncate(size)
        await self._file.sync()

    start_segment = Journal._start_segment
    patch.setattr(Journal, "_start_segment", append_to_segment)


def covered_segments(patch: pytest.MonkeyPatch) -> None:
    remove_covered = Journal._remove_covered

    async def remove_more(self: Journal) -> None:
        self._covered_index = self.log.last_index
        await remove_covered(self)

    patch.setattr(Journal, "_remove_covered", remove_more)


def padding(patch: pytest.MonkeyPatch) -> None:
    async def keep_padding(self: Journal) -> None: ...

    patch.setattr(Journal, "_remove_padding", keep_padding)


def ignore_disk_errors(patch: pytest.MonkeyPatch) -> None:
    write_batch = Journal._write_batch

    async def write_what_fits(self: Journal) -> None:
        try:
            await write_batch(self)
        except OSError:
            self._mark_durable(self.sequence, self.log.last_index)

    patch.setattr(Journal, "_write_batch", write_what_fits)


def one_change_at_a_time(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(members, "may_change", lambda *_: True)


def keep_lost_members(patch: pytest.MonkeyPatch) -> None:
    """Do not record the other members as removed when forcing a new cluster."""
    with_sole_voter = members.with_sole_voter

    def with_all(now: Members, me: int) -> Members:
        return msgspec.structs.replace(with_sole_voter(now, me), removed=())

    patch.setattr(members, "with_sole_voter", with_all)


def known_journals(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(members, "rejection_reason", lambda *_: "")


def ignore_response_terms(patch: pytest.MonkeyPatch) -> None:
    """Make the leader accept responses from any term."""
    to_leader = Receiver._to_leader

    def accept_any_term(self: Receiver, peer: int, frame: Any) -> None:
        to_leader(self, peer, msgspec.structs.replace(frame, term=self.engine.term))

    patch.setattr(Receiver, "_to_leader", accept_any_term)


def one_vote_per_voter(patch: pytest.MonkeyPatch) -> None:
    def count(self: Ballot, voter: int, term: int, _: Members) -> bool:
        if term != self.term:
            return False
        # Count each vote under a new voter ID.
        self._voters.add(voter + len(self._voters))
        return True

    patch.setattr(Ballot, "count", count)


def covered_snapshots(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(guard, "is_covered", lambda *_: False)


def pre_vote(patch: pytest.MonkeyPatch) -> None:
    """Make a node that has lost the leader become a candidate immediately."""
    patch.setattr(Elections, "may_campaign", lambda self: self._engine.election_is_due)


def leader_stickiness(patch: pytest.MonkeyPatch) -> None:
    """Grant pre-votes even while in contact with a leader."""
    may_grant_pre_vote = guard.may_grant_pre_vote

    def always_silent(*args: Any, **options: Any) -> bool:
        return may_grant_pre_vote(*args, **{**options, "leader_seen_s_ago": 1e9})

    patch.setattr(guard, "may_grant_pre_vote", always_silent)


def read_index(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Reads, "_is_confirmed", lambda *_: True)


def term_fence(patch: pytest.MonkeyPatch) -> None:
    """Make the store accept writes from actors of an earlier term."""
    update = Store.update

    async def unfenced(self: Store, fn: Any, *, term: int | None = None) -> Any:
        return await update(self, fn)

    patch.setattr(Store, "update", unfenced)


def settled_writes(patch: pytest.MonkeyPatch) -> None:
    """Evaluate the next write while the previous write's outcome is still unknown."""

    async def settle(self: Store) -> None:
        self._unsettled_term = None

    patch.setattr(Store, "_settle", settle)


def reject_before_commit(patch: pytest.MonkeyPatch) -> None:
    """Return a rejection before the state it is based on is committed."""
    commit = Store._commit

    async def commit_after_failing(
        self: Store, batch: list[Any], command: bytes | None, term: int
    ) -> None:
        for write in batch:
            if write.error is not None:
                write.fail(write.error)
        await commit(self, batch, command, term)

    patch.setattr(Store, "_commit", commit_after_failing)


TWO_VERSIONS = ("applies b", "has lost b", "have diverged")
DATABASE = {
    # No vote or response is sent until the state it promises is durable.
    "sync before send": Ablation(sync_before_send, "raft-blackouts", range(1, 20), TWO_VERSIONS),
    # A leader counts its own entries only once they are durable.
    "commit index limit": Ablation(commit_index_limit, "raft-blackouts", range(20), TWO_VERSIONS),
    "existing entries are not truncated": Ablation(
        present_entries, "raft", range(16, 36), TWO_VERSIONS
    ),
    # A read first confirms leadership with a majority.
    "ReadIndex": Ablation(
        read_index,
        only("partition", "one_way", "pause"),
        range(13, 35),
        ("was acknowledged",),
    ),
    # The page cache is never trusted after a failed sync.
    "new segments": Ablation(
        failed_syncs, only("sync_error", "power"), range(1, 61), ("is corrupt",)
    ),
    "covered segments": Ablation(
        covered_segments, only("kill", "power"), range(5), ("SnapshotMissing",)
    ),
    # Only the latest segment is padded with zeros.
    "padding": Ablation(padding, only("kill", "power"), range(10), ("another segment follows",)),
    # A disk error terminates the process.
    "disk errors": Ablation(
        ignore_disk_errors,
        only("sync_error", "full_disk", "power", "kill"),
        range(4, 40),
        ("invalid record",),
    ),
    "one membership change at a time": Ablation(
        one_change_at_a_time, "joining", range(5), TWO_VERSIONS
    ),
    # A voter that has lost its disk is rejected.
    "known journals": Ablation(known_journals, "lost-disk", range(5), TWO_VERSIONS),
    "removal of lost members": Ablation(keep_lost_members, "alone", range(5), ("",)),
    "response terms": Ablation(ignore_response_terms, "raft-news", range(3, 13), TWO_VERSIONS),
    "one vote per voter": Ablation(
        one_vote_per_voter, "raft-halves", range(14, 28), ("has two leaders", *TWO_VERSIONS)
    ),
    # A snapshot with no new entries is not installed.
    "covered snapshots": Ablation(
        covered_snapshots, "raft-hard", range(70, 80), ("to a snapshot of",)
    ),
    "PreVote": Ablation(pre_vote, "raft-return", range(5), ("has deposed",)),
    # No pre-vote is granted while in contact with a leader.
    "leader stickiness": Ablation(leader_stickiness, "raft-deaf", range(5), ("has deposed",)),
    "term fence": Ablation(term_fence, "store-carousel", range(6, 14), ("not linearizable",)),
    # After a write with an unknown outcome, an empty command is committed first.
    "settled writes": Ablation(
        settled_writes, "store-molasses", range(11, 21), ("not linearizable",)
    ),
    # A rejection is returned only once the state it is based on is committed.
    "committed rejections": Ablation(
        reject_before_commit, "store-deposed", range(4, 16), ("rejected based on stale state",)
    ),
}
