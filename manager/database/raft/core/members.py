"""Cluster membership, stored as log entries.

A node uses the latest membership in its log, whether or not it is committed (Ongaro's thesis,
section 4.1), so truncating the log rolls a change back. Successive memberships differ by at most
one voter. Their majorities therefore overlap, and no term can have two leaders.
"""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

from skep.errors import Rejected

# Number of removed managers that are remembered, so that they are told why they are rejected if
# they return.
REMOVED_LIMIT = 64


class Member(msgspec.Struct, frozen=True):
    """A manager in the Raft cluster."""

    raft_id: int
    address: str
    """Address of the manager's Raft listener."""
    is_voter: bool
    """False for a learner, which receives the log but does not vote."""
    node_id: str
    name: str
    control_address: str
    """Address of the manager's control API."""
    journal: str = ""
    """ID of the manager's journal, or "" until the leader learns it."""


class Members(msgspec.Struct, frozen=True):
    """The current `members`, sorted by Raft ID, and the most recently `removed` Raft IDs."""

    members: tuple[Member, ...] = ()
    removed: tuple[int, ...] = ()

    def get(self, raft_id: int) -> Member | None:
        """Return the member with the given Raft ID, or None."""
        return next((member for member in self.members if member.raft_id == raft_id), None)

    def voters(self) -> tuple[int, ...]:
        """Return the Raft IDs of all voters."""
        return tuple(member.raft_id for member in self.members if member.is_voter)

    def other_voters(self, me: int) -> tuple[int, ...]:
        """Return the Raft IDs of all voters except `me`."""
        return tuple(voter for voter in self.voters() if voter != me)

    def learners(self) -> tuple[int, ...]:
        """Return the Raft IDs of all learners."""
        return tuple(member.raft_id for member in self.members if not member.is_voter)


NO_MEMBERS = Members()
"""The membership of a log in which none has been recorded yet."""

_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(Members)


def sorted_members(members: Iterable[Member], removed: tuple[int, ...] = ()) -> Members:
    """Return a membership with the given members sorted by Raft ID."""
    return Members(tuple(sorted(members, key=lambda member: member.raft_id)), removed)


def encode(members: Members) -> bytes:
    """Encode a membership for a log entry."""
    return _encoder.encode(members)


def decode(data: bytes) -> Members:
    """Decode the membership in a log entry. Raises msgspec.DecodeError if it is malformed."""
    return _decoder.decode(data)


# -------------------------------------------------------------------------------------- changes


def with_learner(members: Members, new: Member) -> Members:
    """Return the membership with `new` added as a learner, unless it is already a member.

    Raises:
        Rejected: The Raft ID was removed, or another member has the same node ID or address.
    """
    if members.get(new.raft_id) is not None:
        return members
    if new.raft_id in members.removed:
        raise Rejected(
            f"{new.name} was removed from this cluster. Delete its data directory and join it "
            "again to get a new Raft ID"
        )
    for member in members.members:
        if member.node_id == new.node_id or member.address == new.address:
            raise Rejected(
                f"{member.name} ({member.address}) is already a manager of this cluster; if its"
                " disk is lost, remove it first"
            )
    learner = msgspec.structs.replace(new, is_voter=False)
    return sorted_members((*members.members, learner), members.removed)


def with_changes(members: Members, raft_id: int, **changes: object) -> Members:
    """Return the membership with the given fields of one member changed."""
    return Members(
        tuple(
            msgspec.structs.replace(member, **changes) if member.raft_id == raft_id else member
            for member in members.members
        ),
        members.removed,
    )


def without(members: Members, raft_id: int) -> Members:
    """Return the membership with a manager removed, unless it was already removed.

    Raises:
        Rejected: The manager is unknown or is the only voter.
    """
    if raft_id in members.removed:
        return members
    if members.get(raft_id) is None:
        raise Rejected(f"manager with Raft ID {raft_id} not found")
    if members.voters() == (raft_id,):
        raise Rejected("cannot remove the only voting manager")
    remaining = tuple(member for member in members.members if member.raft_id != raft_id)
    return Members(remaining, (*members.removed, raft_id)[-REMOVED_LIMIT:])


def with_sole_voter(members: Members, raft_id: int) -> Members:
    """Return a membership with only this manager.

    Use this only for offline recovery, never on a running cluster.
    """
    remaining = tuple(member for member in members.members if member.raft_id == raft_id)
    lost = (member.raft_id for member in members.members if member.raft_id != raft_id)
    removed = (*members.removed, *lost)[-REMOVED_LIMIT:]
    return with_changes(Members(remaining, removed), raft_id, is_voter=True)


# ---------------------------------------------------------------------------------------- rules


def may_change(changed_at: int, commit: int) -> bool:
    """Return whether the last membership change, at index `changed_at`, is committed.

    Two pending changes could differ by two voters from the membership that other nodes still use.
    """
    return changed_at <= commit


def is_one_step(before: Members, after: Members) -> bool:
    """Return whether two memberships differ by at most one voter, as consecutive ones must."""
    return len(set(before.voters()) ^ set(after.voters())) <= 1


def unreachable_majority(members: Members, leaving: int, reachable: frozenset[int]) -> list[str]:
    """Return the names of the unreachable managers that prevent removing `leaving`, if any.

    The remaining voters must be able to commit, starting with the removal itself.
    """
    remaining = [
        member for member in members.members if member.is_voter and member.raft_id != leaving
    ]
    missing = [member.name for member in remaining if member.raft_id not in reachable]
    return missing if (len(remaining) - len(missing)) * 2 <= len(remaining) else []


def rejection_reason(members: Members, removed: tuple[int, ...], raft_id: int, journal: str) -> str:
    """Return why a connecting manager is permanently rejected, or "" if it is not.

    The rejection applies for as long as the manager keeps its current disk. `removed` lists the
    managers with a committed removal. `members` may be stale or uncommitted, which is harmless
    because the journal ID of a Raft ID never changes.
    """
    if raft_id in removed:
        return (
            "it was removed from this cluster. To add it back, delete its data directory and join "
            "it again"
        )
    member = members.get(raft_id)
    if member is not None and journal and member.journal and member.journal != journal:
        return (
            f"{member.name} has lost its votes and its log: its disk was replaced or wiped. "
            "Remove this manager from the cluster and join it again"
        )
    return ""
