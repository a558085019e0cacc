"""A model of a clustered application, which checks that managers respect its disruption budget.

The checker relies on what the members' processes really do, not on their stored status. Managers
learn of a failure with a delay, so a member that has only just failed may still count as available.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial

from skep.domain.base import TaskId, replace
from skep.domain.messages.session import Assignment
from skep.domain.rows.nodes import Node, NodeState
from skep.domain.rows.objects import Task
from skep.manager.database.store.core.command import Change
from skep.manager.database.store.core.tables import Tables
from tests.sim.cluster.cluster import SimCluster
from tests.sim.cluster.engine import READY_CHECK
from tests.sim.cluster.machine import Worker

# Range of the time that a new process needs to join its cluster.
JOIN_S = (0.5, 4.0)
# Time for managers to notice a failure: a missed heartbeat or check, and its report.
DETECTION_S = 3.5
# A member that has been available for this long is certainly known to be available.
CONFIRMED_S = 4.0
TICK_S = 0.1
# Time from joining the cluster until a member has a copy of the data.
RECOVERY_S = 3.0
# The result of a safe-to-stop check is valid for 5 s, and the stop must then be committed.
SAFE_FOR_S = 6.0


@dataclass
class Member:
    """One process of the application. Times are in virtual seconds."""

    task: Task
    worker: Worker
    ready_at: float
    """When it has joined the cluster, or has caught up again."""
    available_since: float | None = None
    """The start of its current period of availability."""
    last_available_at: float | None = None
    is_condemned: bool = False
    """Whether managers have decided to stop it."""
    recovers_at: float = 0.0
    """The earliest time at which it has a copy of the data."""


class MemberModel:
    """The members under one budget, which have a `READY_CHECK` and elect a leader.

    Attributes:
        lost: The names of the machines that the scenario has isolated or powered off.
        was_lost_before_request: Whether those machines were lost before the current operation was
            requested. If so, managers get no time to notice.
        deposed: The number of leaders that managers have stopped.
        needs_all: Whether a member reports that it is ready only while all members are available.
        has_stop_check: Whether members may be stopped only while all of them have the data.
        on_safe: Called whenever a member's safe-to-stop check passes.
        bad_revision: A revision whose second member never joins. From then on, no stop is safe
            until all members of that revision are gone.
        is_overridden: Whether the operator has allowed unsafe stops.
        is_uncertain: Returns whether random faults may have given the managers a wrong view of a
            machine's members, in either direction. They are then held to their own view.
    """

    def __init__(self, cluster: SimCluster, slots: int, max_unavailable: int) -> None:
        self._cluster, self._world = cluster, cluster.world
        self._rng = cluster.world.rng("members")
        self._slots, self._max_unavailable = slots, max_unavailable
        self._members: dict[TaskId, Member] = {}
        self.leader: Member | None = None
        self.lost: set[str] = set()
        self.was_lost_before_request = False
        self.deposed = 0
        self.needs_all = self.has_stop_check = self.is_overridden = False
        self.on_safe: Callable[[Member], None] = lambda _: None
        self.is_uncertain: Callable[[Worker], bool] = lambda _: False
        self.bad_revision = 0
        self._safe_at = -math.inf
        self._needs_quorum = False
        for worker in cluster.workers:
            worker.host.on_start = partial(self._started, worker, worker.host.on_start)
            worker.host.is_ready = self._is_ready
            worker.host.is_leader = self._is_leader
            worker.host.is_safe = self._check_safe
        cluster.checker.observers.append(self._applied)
        self._tick()

    def list_available(self) -> list[Member]:
        """Return the members that are running, reachable, ready and not being stopped."""
        return [member for member in self._members.values() if self._is_available(member)]

    def is_settled(self) -> bool:
        """Return whether every slot has had an available member for some time."""
        return len({m.task.name for m in self.list_available() if self._is_confirmed(m)}) == (
            self._slots
        )

    def elect(self) -> None:
        """Make a random available member the leader."""
        candidates = self.list_available()
        self.leader = self._rng.choice(candidates) if candidates else None

    def delay_joining(self, delay_s: float) -> None:
        """Make the members that are joining the cluster ready after exactly `delay_s`."""
        for member in self._members.values():
            if member.last_available_at is None:
                member.ready_at = self._world.now() + delay_s

    def break_quorum(self) -> None:
        """Make all members unready, and keep new members unready until they form a majority."""
        self._needs_quorum = True
        for member in self._members.values():
            member.ready_at = math.inf

    def _started(
        self,
        worker: Worker,
        check: Callable[[Assignment, Mapping[str, bytes]], None],
        assignment: Assignment,
        files: Mapping[str, bytes],
    ) -> None:
        check(assignment, files)
        if assignment.spec.task.run.ready != READY_CHECK:
            return
        ready_at = self._world.now() + self._rng.uniform(*JOIN_S)
        if assignment.task.revision == self.bad_revision and self._list_bad():
            ready_at = math.inf
        self._members[assignment.task.id] = Member(assignment.task, worker, ready_at)

    def _is_ready(self, assignment: Assignment) -> bool:
        is_complete = not self.needs_all or len(self.list_available()) >= self._slots
        return is_complete and self._has_joined(self._members[assignment.task.id])

    def _list_bad(self) -> list[Member]:
        return [m for m in self._members.values() if m.task.revision == self.bad_revision]

    def _is_safe(self) -> bool:
        """Return the application's view, in which a member takes part until its process exits."""
        running = [m for m in self._members.values() if m.task.id in m.worker.host.running()]
        if len(self._list_bad()) > 1 and any(m.task.revision == self.bad_revision for m in running):
            return False
        now = self._world.now()
        recovered = (m for m in running if max(m.ready_at + RECOVERY_S, m.recovers_at) <= now)
        return len({member.task.name for member in recovered}) == self._slots

    def _check_safe(self, assignment: Assignment) -> bool:
        if is_safe := self._is_safe():
            self._record_safety()
            self.on_safe(self._members[assignment.task.id])
        return is_safe

    def _record_safety(self) -> None:
        stopping = (m for m in self._members.values() if m.is_condemned)
        if self._is_safe() and not any(m.task.id in m.worker.host.running() for m in stopping):
            self._safe_at = self._world.now()

    def _has_joined(self, member: Member) -> bool:
        return member.ready_at <= self._world.now() and not self._needs_quorum

    def _is_leader(self, assignment: Assignment) -> bool:
        return self.leader is self._members[assignment.task.id]

    def _is_available(self, member: Member) -> bool:
        return (
            not member.is_condemned
            and self._has_joined(member)
            and member.worker.name not in self.lost
            and member.task.id in member.worker.host.running()
        )

    def _is_confirmed(self, member: Member) -> bool:
        since = member.available_since
        return since is not None and self._world.now() - since >= CONFIRMED_S

    def _may_seem_available(self, member: Member, rows: Sequence[Task]) -> bool:
        if self._is_available(member):
            return True
        if member.is_condemned or member.last_available_at is None:
            return False
        if self.was_lost_before_request and member.worker.name in self.lost:
            return False
        is_recent = self._world.now() - member.last_available_at < DETECTION_S
        is_reported = any(row.id == member.task.id and row.is_available for row in rows)
        return is_recent or (is_reported and self.is_uncertain(member.worker))

    def _tick(self) -> None:
        now = self._world.now()
        joined = {m.task.name for m in self._members.values() if m.ready_at <= now}
        self._needs_quorum &= len(joined) <= self._slots // 2
        for member in self._members.values():
            if self._is_available(member):
                member.available_since = member.available_since or now
                member.last_available_at = now
            else:
                member.available_since = None
        if self.leader is None or not self._is_available(self.leader):
            self.elect()
        self._world.after(TICK_S, self._tick)

    def _applied(self, changes: Sequence[Change], tables: Tables) -> None:
        for change in changes:
            if isinstance(change.row, Task) and not change.row.is_wanted:
                member = self._members.get(change.row.id)
                if member is not None and not member.is_condemned:
                    olds = [other.old for other in changes if isinstance(other.old, Task)]
                    is_known = _was_known_available(change, tables)
                    self._condemn(member, [*olds, *tables.all(Task)], is_known=is_known)

    def _condemn(self, member: Member, rows: Sequence[Task], *, is_known: bool) -> None:
        is_disruption = self._is_available(member) and self._is_confirmed(member)
        is_disruption &= is_known or not self.is_uncertain(member.worker)
        member.is_condemned = True
        self.deposed += member is self.leader
        if self.has_stop_check and is_disruption and not self.is_overridden:
            if self._world.now() - self._safe_at > SAFE_FOR_S:
                self._world.problem(f"violation: it is not safe to stop {member.task.name}")
            self._safe_at = -math.inf
        remaining = {
            m.task.name for m in self._members.values() if self._may_seem_available(m, rows)
        }
        is_covered = member.task.name in remaining
        if (
            is_disruption
            and not is_covered
            and self._slots - len(remaining) > self._max_unavailable
        ):
            self._world.problem(
                f"violation: stopping {member.task.name} exceeds the disruption budget; "
                f"available: {sorted(remaining)}"
            )


def _was_known_available(change: Change, tables: Tables) -> bool:
    """Return whether the managers considered a task available when they stopped it."""
    old, new = change.old, change.row
    if not (isinstance(old, Task) and isinstance(new, Task)):
        return False
    node = tables.get(Node, new.node_id or "")
    is_available = old.is_available and replace(new, desired_state=old.desired_state).is_available
    is_available &= old.lost_at_ns is None
    return is_available and node is not None and node.state is NodeState.READY
