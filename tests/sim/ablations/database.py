"""Safeguards of Raft and of the store; see `ablation.Ablation`."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import msgspec
import pytest

from skep.manager.raft.consensus.elections import Elections
from skep.manager.raft.consensus.reads import Reads
from skep.manager.raft.consensus.receiver import Receiver
from skep.manager.raft.core import codec, guard, members, records
from skep.manager.raft.core.guard import Ballot
from skep.manager.raft.core.members import Members
from skep.manager.raft.storage.journal import Journal, Segment
from skep.manager.store.store import Store
from tests.sim.ablations.ablation import Ablation
from tests.sim.database.raft_scenarios import only


def sync_before_send(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(codec, "requires_durability", lambda _: False)


def commit_clamp(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(guard, "durable_commit_index", lambda _log, *, proposed, **_: proposed)


def present_entries(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(guard, "known_prefix", lambda _log, _entries: 0)


def failed_syncs(patch: pytest.MonkeyPatch) -> None:
    """Append to the newest segment instead of rewriting it, if its beginning is the same."""

    async def begin(
        self: Journal, segment: Segment, opened: records.Opened, bodies: Iterable[bytes]
    ) -> None:
        disk = self._env.disk
        there = disk.read(segment.path)
        if self._file or not there:
            await begin_anew(self, segment, opened, bodies)
            return
        size = records.Replay(opened, self._cipher_of).read(there)
        self._key, self._cipher = opened.key, self._cipher_of(opened)
        self._file = disk.open(segment.path)
        self._file.truncate(size)
        await self._file.sync()

    begin_anew = Journal._start_segment
    patch.setattr(Journal, "_start_segment", begin)


def covered_segments(patch: pytest.MonkeyPatch) -> None:
    remove_covered = Journal._remove_covered

    async def remove_more(self: Journal) -> None:
        self._covered_index = self.log.last_index
        await remove_covered(self)

    patch.setattr(Journal, "_remove_covered", remove_more)


def padding(patch: pytest.MonkeyPatch) -> None:
    async def leave(self: Journal) -> None: ...

    patch.setattr(Journal, "_remove_padding", leave)


def errors_of_the_disk(patch: pytest.MonkeyPatch) -> None:
    write_batch = Journal._write_batch

    async def write_what_fits(self: Journal) -> None:
        try:
            await write_batch(self)
        except OSError:
            self._mark_durable(self.sequence, self.log.last_index)

    patch.setattr(Journal, "_write_batch", write_what_fits)


def one_change_at_a_time(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(members, "may_change", lambda *_: True)


def removal_of_the_lost(patch: pytest.MonkeyPatch) -> None:
    """A manager that goes on alone doesn't record the others as removed."""
    alone = members.with_sole_voter

    def with_all(now: Members, me: int) -> Members:
        return msgspec.structs.replace(alone(now, me), removed=())

    patch.setattr(members, "with_sole_voter", with_all)


def known_journals(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(members, "rejection_reason", lambda *_: "")


def terms_on_answers(patch: pytest.MonkeyPatch) -> None:
    """A leader believes answers of any term."""
    received = Receiver._to_leader

    def believing(self: Receiver, peer: int, frame: Any) -> None:
        received(self, peer, msgspec.structs.replace(frame, term=self.engine.term))

    patch.setattr(Receiver, "_to_leader", believing)


def one_vote_per_voter(patch: pytest.MonkeyPatch) -> None:
    def count(self: Ballot, voter: int, term: int, _: Members) -> bool:
        if term != self.term:
            return False
        # Under a new name each time.
        self._voters.add(voter + len(self._voters))
        return True

    patch.setattr(Ballot, "count", count)


def covered_snapshots(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(guard, "is_covered", lambda *_: False)


def pre_vote(patch: pytest.MonkeyPatch) -> None:
    """A node without contact to a leader becomes a candidate at once."""
    patch.setattr(Elections, "may_campaign", lambda self: self._engine.election_is_due)


def leader_stickiness(patch: pytest.MonkeyPatch) -> None:
    """A node promises its vote though it is in contact with a leader."""
    promise = guard.may_grant_pre_vote

    def always_silent(*args: Any, **options: Any) -> bool:
        return promise(*args, **{**options, "leader_seen_s_ago": 1e9})

    patch.setattr(guard, "may_grant_pre_vote", always_silent)


def read_index(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Reads, "_is_confirmed", lambda *_: True)


def term_fence(patch: pytest.MonkeyPatch) -> None:
    """The store accepts writes of actors from an earlier term."""
    update = Store.update

    async def unfenced(self: Store, fn: Any, *, term: int | None = None) -> Any:
        return await update(self, fn)

    patch.setattr(Store, "update", unfenced)


def settled_writes(patch: pytest.MonkeyPatch) -> None:
    """The next write is decided while the outcome of the previous one is unknown."""

    async def settle(self: Store) -> None:
        self._unsettled_term = None

    patch.setattr(Store, "_settle", settle)


def certain_refusals(patch: pytest.MonkeyPatch) -> None:
    """A refusal is returned before it is certain."""
    commit = Store._commit

    async def hasty(self: Store, batch: list[Any], command: bytes | None, term: int) -> None:
        for write in batch:
            if write.error is not None:
                write.fail(write.error)
        await commit(self, batch, command, term)

    patch.setattr(Store, "_commit", hasty)


TWO_VERSIONS = ("applies b", "has lost b", "have diverged")
DATABASE = {
    # No vote and no answer is sent before what it promises is durable.
    "sync before send": Ablation(sync_before_send, "raft-blackouts", range(1, 20), TWO_VERSIONS),
    # A leader counts its own entries only when they are durable.
    "commit clamp": Ablation(commit_clamp, "raft-blackouts", range(20), TWO_VERSIONS),
    "entries stay": Ablation(present_entries, "raft", range(13, 33), TWO_VERSIONS),
    # A read asks a majority first.
    "ReadIndex": Ablation(
        read_index,
        only("partition", "one_way", "pause"),
        range(12, 34),
        ("was acknowledged",),
    ),
    # Data in memory after a failed sync is never trusted.
    "new segments": Ablation(
        failed_syncs, only("sync_error", "power"), range(1, 61), ("is corrupt",)
    ),
    "covered segments": Ablation(
        covered_segments, only("kill", "power"), range(5), ("SnapshotMissing",)
    ),
    # Only the newest segment ends in zeros.
    "padding": Ablation(padding, only("kill", "power"), range(10), ("another segment follows",)),
    # An error of the disk ends the process.
    "errors of the disk": Ablation(
        errors_of_the_disk,
        only("sync_error", "full_disk", "power", "kill"),
        range(4, 40),
        ("invalid record",),
    ),
    "one change of members": Ablation(one_change_at_a_time, "joining", range(5), TWO_VERSIONS),
    # A voter that has lost its disk is refused.
    "known journals": Ablation(known_journals, "lost-disk", range(5), TWO_VERSIONS),
    "removal of the lost": Ablation(removal_of_the_lost, "alone", range(5), ("",)),
    "terms on answers": Ablation(terms_on_answers, "raft-news", range(3, 13), TWO_VERSIONS),
    "one vote per voter": Ablation(
        one_vote_per_voter, "raft-halves", range(12, 26), ("has the leaders", *TWO_VERSIONS)
    ),
    # A snapshot without anything new replaces nothing.
    "covered snapshots": Ablation(
        covered_snapshots, "raft-hard", range(70, 80), ("to a snapshot of",)
    ),
    "PreVote": Ablation(pre_vote, "raft-return", range(5), ("has deposed",)),
    # No vote is promised during contact with a leader.
    "leader stickiness": Ablation(leader_stickiness, "raft-deaf", range(5), ("has deposed",)),
    "term fence": Ablation(term_fence, "store-carousel", range(5, 13), ("not linearizable",)),
    # After a write with an unknown outcome, an empty command is committed first.
    "settled writes": Ablation(
        settled_writes, "store-molasses", range(11, 21), ("not linearizable",)
    ),
    # A refusal is returned once the state that it is based on is certain.
    "certain refusals": Ablation(
        certain_refusals, "store-deposed", range(4, 16), ("refused by an outdated state",)
    ),
}
