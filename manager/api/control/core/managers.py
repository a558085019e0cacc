"""Builds the manager list and its fsync latency percentiles."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from skep.domain.base import SECOND_NS, NodeId
from skep.domain.messages.managers import ManagerMetrics, ManagerRole, ManagerView
from skep.manager.database.raft.core.members import Member, Members
from skep.manager.database.raft.core.model import Progress


def percentile_ns(seconds: Iterable[float], quantile: float) -> int:
    """Return a quantile (0 to 1) of durations in nanoseconds, or 0 if there are no samples."""
    ordered = sorted(seconds)
    index = min(int(quantile * len(ordered)), len(ordered) - 1)
    return int(ordered[index] * SECOND_NS) if ordered else 0


def manager_views(
    members: Members,
    leader: int | None,
    metrics: Mapping[int, ManagerMetrics],
    progress: Mapping[int, Progress] | None,
) -> tuple[ManagerView, ...]:
    """Return a view of each manager, sorted by name.

    `metrics` covers the managers that responded. `progress` is available only on the leader.
    """
    latest_index = max(
        (manager_metrics.last_index for manager_metrics in metrics.values()), default=0
    )

    def view(member: Member) -> ManagerView:
        reported = metrics.get(member.raft_id)
        peer = None if progress is None else progress.get(member.raft_id)
        index = (
            reported.last_index
            if reported is not None
            else 0
            if peer is None
            else peer.matched_index
        )
        return ManagerView(
            node_id=NodeId(member.node_id),
            name=member.name,
            raft_id=member.raft_id,
            role=_role(member, leader),
            control_address=member.control_address,
            raft_address=member.address,
            is_reachable=reported is not None and (peer is None or peer.is_reachable),
            # A new leader does not know the index of members that it has not reached yet.
            lag=max(0, latest_index - index) if index else None,
            metrics=reported,
        )

    return tuple(sorted(map(view, members.members), key=lambda row: (row.name, row.raft_id)))


def _role(member: Member, leader: int | None) -> ManagerRole:
    if member.raft_id == leader:
        return ManagerRole.LEADER
    return ManagerRole.VOTER if member.is_voter else ManagerRole.LEARNER
