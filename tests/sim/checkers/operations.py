"""Checks that claims never conflict, that they are granted in order, and that operations end.

The rules are restated here from docs/concepts/long-running-operations.md, without the manager's
helpers. A command may combine several transactions, so a rule about order is reported only if it is
violated in the states both before and after the command.
"""

from __future__ import annotations

import graphlib
import itertools
from collections import Counter
from collections.abc import Callable, Iterable, Sequence

from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Volume
from skep.domain.rows.operations import (
    ClaimResource,
    Operation,
    OperationClaim,
    OperationPriority,
    WaitReason,
)
from skep.manager.database.store.core.command import Change
from skep.manager.database.store.core.tables import Tables

CONFLICT = "hold conflicting claims"
WRONG_LOCK = "does not match the granted claims"
PARTIAL = "holds only some of its claims"
DEADLOCK = "wait for each other"
OVERTAKES = "overtakes the older"
PREEMPTED = "must not be preempted"
LIVELOCK = "keeps losing its claims"
UNFINISHED = "has not ended"
# A backup that is repeated after each leader change borrows the same claims several times.
PREEMPTIONS_LIMIT = 20


class _Snapshot:
    """The unfinished operations after one command."""

    def __init__(self, operations: Iterable[Operation] = ()) -> None:
        self.rows = {row.id: row for row in operations if not row.is_finished}

    def list_lineage(self, row: Operation) -> list[Operation]:
        """Return an operation's ancestors, starting with the root, and then the operation."""
        parent = self.rows.get(row.parent_id)
        return [row] if parent is None else [*self.list_lineage(parent), row]

    def list_rivals(self, row: Operation) -> list[Operation]:
        """Return the operations that are neither its ancestors nor its descendants."""
        lineage = {ancestor.id for ancestor in self.list_lineage(row)}
        return [
            other
            for other in self.rows.values()
            if other.id not in lineage and all(up.id != row.id for up in self.list_lineage(other))
        ]

    def list_holders(self, row: Operation) -> list[Operation]:
        """Return the rivals that hold something that an operation is waiting for."""
        wanted = [claim for claim in row.claims if not claim.is_granted]
        return [other for other in self.list_rivals(row) if _collide(wanted, _list_held(other))]

    def list_waiters(self, row: Operation) -> list[Operation]:
        """Return the waiting rivals whose claims conflict with an operation's."""
        rivals = self.list_rivals(row)
        return [
            other for other in rivals if _is_queued(other) and _collide(row.claims, other.claims)
        ]

    def list_overtaken(self, row: Operation) -> set[str]:
        """Return the IDs of the waiting operations that must be granted before this one."""

        def age(operation: Operation) -> list[tuple[int, str]]:
            return [(up.created_at_ns, up.id) for up in self.list_lineage(operation)]

        return {
            other.id
            for other in self.list_waiters(row)
            if age(other) < age(row) and (not _is_protective(row) or self._is_next(other, row))
        }

    def _is_next(self, row: Operation, ignored: Operation) -> bool:
        """Return whether only protective operations that make progress are ahead of `row`."""
        ahead = [*self.list_holders(row), *self.list_waiters(row)]
        return all(
            _is_protective(other) and not _is_queued(other) and other.waiting_for is None
            for other in ahead
            if other.id != ignored.id
        )


class OperationChecker:
    """Calls `fail` with violations."""

    def __init__(self, fail: Callable[[str], None]) -> None:
        self._fail = fail
        self._state = _Snapshot()
        self._tables = Tables()
        self._preemptions = Counter[tuple[str, str]]()
        self.observers: list[Callable[[Operation], None]] = []
        """Called with each committed version of an operation."""

    def applied(self, changes: Sequence[Change], tables: Tables) -> None:
        """Check a command that is applied for the first time."""
        self._tables = tables
        if not any(isinstance(change.row, Operation | Volume) for change in changes):
            return
        before, self._state = self._state, _Snapshot(tables.all(Operation))
        self._check_conflicts()
        self._check_locks()
        self._check_deadlock()
        for row in self._state.rows.values():
            self._check_grant(row, before)
        for change in changes:
            if isinstance(change.row, Operation):
                if isinstance(change.old, Operation):
                    self._check_preemption(change.old, change.row)
                for observe in self.observers:
                    observe(change.row)

    def list_pending(self) -> list[Operation]:
        """Return the unfinished operations that should end without help from a user."""
        return [row for row in self._state.rows.values() if not self._is_excused(row, set())]

    def check_ended(self) -> None:
        """Check that every operation has ended, or visibly waits for a user, budget or node."""
        for row in self.list_pending():
            self._fail(f"{_name(row)} {UNFINISHED}: {row.phase.value}, {row.waiting_for}")

    def _is_excused(self, row: Operation, visited: set[str]) -> bool:
        wait = row.waiting_for
        if wait is None or row.id in visited:
            return False
        match wait.reason:
            case WaitReason.USER | WaitReason.BUDGET:
                return True
            case WaitReason.NODE:
                node = self._tables.named(Node, wait.subject)
                return node is None or not node.is_responsive
            case WaitReason.PLACEMENT:
                return row.priority is OperationPriority.RECOVERY
            case WaitReason.OPERATION if blocker := self._state.rows.get(wait.operation_id):
                may_block = not _is_queued(row) or _may_block(blocker, row)
                return may_block and self._is_excused(blocker, visited | {row.id})
        return False

    def _check_conflicts(self) -> None:
        for row in self._state.rows.values():
            for other in self._state.list_rivals(row):
                if row.id < other.id and _collide(_list_held(row), _list_held(other)):
                    self._fail(f"{_name(row)} and {_name(other)} {CONFLICT}")
            if _is_queued(row) and _list_held(row) and not _is_preemptible(row):
                self._fail(f"{_name(row)} {PARTIAL}")
        for row in self._tables.all(Operation):
            if row.is_finished and row.claims:
                self._fail(f"{_name(row)} has ended without releasing its claims")

    def _check_locks(self) -> None:
        owners: dict[str, set[str]] = {}
        for row in self._state.rows.values():
            for claim in _list_held(row):
                if claim.resource is ClaimResource.VOLUME:
                    owners.setdefault(claim.key, set()).add(row.id)
        for volume in self._tables.all(Volume):
            owner = None if volume.lock is None else volume.lock.operation_id
            if owner not in owners.get(volume.name, {None}):
                self._fail(f"the lock of volume {volume.name} ({owner}) {WRONG_LOCK}")

    def _check_deadlock(self) -> None:
        """Check that there is no cycle of operations that wait for holders or for children."""
        graph, rows = graphlib.TopologicalSorter[str](), self._state.rows
        for row in rows.values():
            for holder in self._state.list_holders(row):
                if not (_is_preemptible(holder) and _may_preempt(row, holder)):
                    graph.add(row.id, holder.id)
            if row.parent_id in rows:
                graph.add(row.parent_id, row.id)
        try:
            graph.prepare()
        except graphlib.CycleError as error:
            self._fail(f"{', '.join(_name(rows[id_]) for id_ in error.args[1][1:])} {DEADLOCK}")

    def _check_grant(self, row: Operation, before: _Snapshot) -> None:
        old = before.rows.get(row.id)
        if not set(_list_held(row)) - set(_list_held(old) if old else ()):
            return
        # The operations in the queue may be waiting for a family that already holds claims.
        family = [*self._state.list_lineage(row)[:-1], *before.list_lineage(old or row)]
        if any(_list_held(member) for member in family if member is not row):
            return
        for other_id in sorted(before.list_overtaken(row) & self._state.list_overtaken(row)):
            self._fail(f"{_name(row)} {OVERTAKES} {_name(before.rows[other_id])}")

    def _check_preemption(self, old: Operation, new: Operation) -> None:
        has_same_claims = [_key(claim) for claim in old.claims] == list(map(_key, new.claims))
        if has_same_claims and len(_list_held(new)) < len(_list_held(old)):
            taker_id = new.waiting_for.operation_id if new.waiting_for else ""
            taker = self._tables.get(Operation, taker_id)
            self._preemptions[old.id, taker_id] += 1
            if self._preemptions[old.id, taker_id] > PREEMPTIONS_LIMIT:
                self._fail(f"{_name(old)} {LIVELOCK} to operation {taker_id}")
            if not _is_preemptible(old) or taker is None or not _is_protective(taker):
                self._fail(f"{_name(old)} {PREEMPTED} while {old.phase.value}")


def _may_preempt(waiter: Operation, holder: Operation) -> bool:
    """Return whether a queued operation may take the claims of a preemptible one."""
    if _is_preemptible(waiter) and _is_protective(holder):
        return waiter.priority is OperationPriority.RECOVERY is not holder.priority
    return _is_protective(waiter)


def _may_block(blocker: Operation, waiter: Operation) -> bool:
    """Return whether an operation may keep another one from its claims indefinitely."""
    if not _may_preempt(waiter, blocker):
        return True
    reason = blocker.waiting_for and blocker.waiting_for.reason
    if reason is WaitReason.NODE and waiter.priority is OperationPriority.RECOVERY:
        return False
    is_idle = _is_queued(blocker) or _is_preemptible(blocker)
    return not is_idle and reason not in (WaitReason.BUDGET, WaitReason.USER)


def _key(claim: OperationClaim) -> tuple[ClaimResource, str, bool]:
    return claim.resource, claim.key, claim.is_exclusive


def _collide(first: Iterable[OperationClaim], second: Iterable[OperationClaim]) -> bool:
    return any(
        (a.resource, a.key) == (b.resource, b.key)
        and (a.is_exclusive or b.is_exclusive or a.resource is ClaimResource.VOLUME)
        for a, b in itertools.product(first, second)
    )


def _list_held(row: Operation) -> list[OperationClaim]:
    return [claim for claim in row.claims if claim.is_granted]


def _is_queued(row: Operation) -> bool:
    return any(not claim.is_granted for claim in row.claims)


def _is_preemptible(row: Operation) -> bool:
    return row.waiting_for is not None and row.waiting_for.is_preemptible


def _is_protective(row: Operation) -> bool:
    return row.priority is not OperationPriority.NORMAL


def _name(row: Operation) -> str:
    return f"the {row.title} ({row.id})"
