"""Short notations for members of a Raft cluster."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from skep.manager.raft.core.members import Member, Members, sorted_members


def member(raft_id: int, address: str = "", *, is_voter: bool = True, journal: str = "") -> Member:
    """One manager, named by its address if it has one."""
    name = address.partition(":")[0] or f"m{raft_id}"
    return Member(raft_id, address or f"{name}:7000", is_voter, name, name, f"{name}:7100", journal)


def members(*voters: int, learners: Iterable[int] = (), removed: tuple[int, ...] = ()) -> Members:
    """A configuration of these raft ids."""
    others = (member(raft_id, is_voter=False) for raft_id in learners)
    return sorted_members((*map(member, voters), *others), removed)


def founded_by(addresses: Mapping[int, str]) -> Members:
    """A cluster of these voters, by raft id."""
    return sorted_members(member(raft_id, address) for raft_id, address in addresses.items())
