"""Detects agents and netproxies that run concurrently with the same node ID.

Each process has a unique instance ID. A process is a duplicate if it is seen alongside the node's
current process for longer than a stale connection could last. A restarted process is not a
duplicate, even if its old connection still appears open. Duplicate agents are recorded in the store
(see `machines`). Among netproxies, the one at the node's address wins, or else the first one seen.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass, field

from skep.domain.base import NodeId
from skep.domain.messages.managers import CopyVerdict, NetproxyProgress

# Longer than a manager takes to close an unresponsive stream and report that.
OVERLAP_S = 8.0
# How long a node's netproxy must be absent before another instance may replace it.
TAKEOVER_AFTER_S = 6.0
# How long it must be absent before a previously rejected instance may replace it.
READMIT_AFTER_S = 60.0
# Managers report every version that a netproxy applies, up to a thousand a second.
CHECK_PERIOD_S = 0.5
# Maximum number of rejected agent processes remembered per node.
RIVALS_LIMIT = 32


@dataclass(slots=True)
class WorkerDuplicates:
    """Tracks agent processes that were denied a session in this term.

    Entries are keyed by node and instance ID.
    """

    _rejected_at: dict[NodeId, dict[str, float]] = field(default_factory=dict)
    _active_at: dict[NodeId, float] = field(default_factory=dict)
    _admitted: dict[NodeId, str] = field(default_factory=dict)

    def session_active(self, now: float, node_id: NodeId) -> None:
        """Record activity in the node's current session."""
        self._active_at[node_id] = now

    def rejected(self, now: float, node_id: NodeId, instance_id: str) -> None:
        """Record that a process was denied a session. Only its first attempt is kept."""
        if instance_id and instance_id != self._admitted.get(node_id):
            attempts = self._rejected_at.setdefault(node_id, {})
            attempts.setdefault(instance_id, now)
            if len(attempts) > RIVALS_LIMIT:
                del attempts[next(iter(attempts))]

    def admitted(self, node_id: NodeId, instance_id: str) -> None:
        """Record the agent process that owns the node's session."""
        self._admitted[node_id] = instance_id
        self.forget(node_id, instance_id)

    def forget(self, node_id: NodeId, instance_id: str) -> None:
        """Clear the rejection record of an agent process."""
        self._rejected_at.get(node_id, {}).pop(instance_id, None)

    def has_persisted(self, now: float, node_id: NodeId, instance_id: str) -> bool:
        """Return whether a rejected process has retried too long to be a delayed request."""
        return now - self._rejected_at.get(node_id, {}).get(instance_id, now) > OVERLAP_S

    def has_overlapped(self, node_id: NodeId, instance_id: str) -> bool:
        """Return whether the node's session has been active since this process was rejected."""
        rejected_at = self._rejected_at.get(node_id, {}).get(instance_id, math.inf)
        return self._active_at.get(node_id, -math.inf) > rejected_at

    def has_run_alongside(self, node_id: NodeId, instance_id: str) -> bool:
        """Return whether the node's session stayed active well past this process's rejection.

        The margin is needed because messages from a dead agent may arrive after the first message
        from its successor.
        """
        return self.has_persisted(self._active_at.get(node_id, -math.inf), node_id, instance_id)


@dataclass(slots=True)
class _Owner:
    """The netproxy instance that owns a node ID, and when it was last reported."""

    instance_id: str
    at: float


@dataclass(slots=True)
class NetproxyDuplicates:
    """Detects duplicates among the netproxies that managers have reported in this term."""

    _owners: dict[NodeId, _Owner] = field(default_factory=dict)
    _overlapping_since: dict[tuple[NodeId, str], float] = field(default_factory=dict)
    _rejected: dict[str, NodeId] = field(default_factory=dict)
    _checked_at: float = -math.inf
    _verdict: CopyVerdict = field(default_factory=CopyVerdict)

    def check(self, now: float, netproxies: Iterable[NetproxyProgress]) -> CopyVerdict:
        """Judge the connected netproxies. They are read at most once per `CHECK_PERIOD_S`.

        Returns:
            The instances that managers should reject, and the nodes with multiple netproxies, which
                managers should ping.
        """
        if now - self._checked_at >= CHECK_PERIOD_S:
            self._checked_at = now
            self._verdict = self._check(now, tuple(netproxies))
        return self._verdict

    def _check(self, now: float, netproxies: tuple[NetproxyProgress, ...]) -> CopyVerdict:
        present = {(n.node_id, n.instance_id) for n in netproxies if n.instance_id}
        at_node_address = {n.instance_id for n in netproxies if n.is_at_node_address}
        for node_id, instance_id in sorted(present):
            owner = self._owners.get(node_id)
            if (
                owner is None
                or (instance_id in at_node_address and owner.instance_id not in at_node_address)
                or (now - owner.at > TAKEOVER_AFTER_S and instance_id not in self._rejected)
            ):
                self._rejected.pop(instance_id, None)
                owner = self._owners[node_id] = _Owner(instance_id, now)
            if owner.instance_id == instance_id:
                owner.at = now
        contenders = {
            (node_id, instance_id)
            for node_id, instance_id in present
            if self._owners[node_id].instance_id != instance_id and self._owners[node_id].at == now
        }
        self._overlapping_since = {
            contender: self._overlapping_since.get(contender, now) for contender in contenders
        }
        for (node_id, instance_id), since in self._overlapping_since.items():
            if now - since > OVERLAP_S:
                self._rejected[instance_id] = node_id
        self._rejected = {
            i: n for i, n in self._rejected.items() if now - self._owners[n].at <= READMIT_AFTER_S
        }
        return CopyVerdict(
            contested=tuple(sorted({node_id for node_id, _ in contenders})),
            refused=tuple(sorted(self._rejected)),
        )
