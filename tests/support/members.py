"""Shorthand constructors for Raft cluster members."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from skep.manager.database.raft.core.members import Member, Members, sorted_members


def member(raft_id: int, address: str = "", *, is_voter: bool = True, journal: str = "") -> Member:
    """Return a member, named after the host in its address if one is given."""
    name = address.partition(":")[0] or f"m{raft_id}"
    return Member(raft_id, address or f"{name}:7000", is_voter, name, name, f"{name}:7100", journal)


def members(*voters: int, learners: Iterable[int] = (), removed: tuple[int, ...] = ()) -> Members:
    """Return a membership configuration with these Raft IDs."""
    non_voters = (member(raft_id, is_voter=False) for raft_id in learners)
    return sorted_members((*map(member, voters), *non_voters), removed)


def voters_at(addresses: Mapping[int, str]) -> Members:
    """Return a configuration of voters with these addresses, keyed by Raft ID."""
    return sorted_members(member(raft_id, address) for raft_id, address in addresses.items())
