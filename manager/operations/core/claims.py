"""Decides which operations may run at the same time. No rule here knows a kind of operation.

1. Two claims conflict if they are on the same resource and at least one is exclusive. An operation
   does not conflict with its ancestors.
2. An operation gets all of its claims at once, and gives them up before it asks for others. It
   therefore never waits while it holds what its blocker needs.
3. Claims are granted by age, so a stream of short operations cannot starve a waiting one.
4. A protective operation does not queue behind an operation that cannot start soon, and takes the
   claims that it needs from one that is preemptible. That one is first in line to get them back,
   but does not preempt its equals, or two stalled operations would trade their claims forever.

A granted claim on a volume is mirrored in `Volume.lock`, for the components that do not read
operations.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from skep.domain.base import replace
from skep.domain.rows.holds import VolumeLock
from skep.domain.rows.objects import Volume
from skep.domain.rows.operations import (
    ClaimResource,
    Operation,
    OperationClaim,
    OperationPriority,
    OperationWait,
    WaitReason,
)
from skep.explain.operations import describe_activity
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.workloads.resources.core import holds

_UNBOUNDED_WAITS = (WaitReason.BUDGET, WaitReason.USER, WaitReason.NODE)


def on_node(node_id: str, *, exclusive: bool = False) -> OperationClaim:
    """Return a claim that needs a node to stay up or, if exclusive, takes it out of service."""
    return OperationClaim(resource=ClaimResource.NODE, key=node_id, is_exclusive=exclusive)


def on_volume(name: str) -> OperationClaim:
    """Return a claim on all copies of a volume. It is always exclusive."""
    return OperationClaim(resource=ClaimResource.VOLUME, key=name, is_exclusive=True)


def on_service(name: str, *, exclusive: bool = False) -> OperationClaim:
    """Return a claim that needs a service's tasks to stay in place or, if exclusive, moves them."""
    return OperationClaim(resource=ClaimResource.SERVICE, key=name, is_exclusive=exclusive)


def on_maintenance(*, exclusive: bool = False) -> OperationClaim:
    """Return a claim that needs all nodes in service or, if exclusive, may take one out."""
    return OperationClaim(resource=ClaimResource.MAINTENANCE, is_exclusive=exclusive)


def list_active(view: View) -> list[Operation]:
    """Return the unfinished operations."""
    return [operation for operation in view.all(Operation) if not operation.is_finished]


def is_conflict(first: OperationClaim, second: OperationClaim) -> bool:
    """Return whether two claims exclude each other."""
    is_same = first.resource is second.resource and first.key == second.key
    return is_same and (first.is_exclusive or second.is_exclusive)


def is_taken(view: View, claim: OperationClaim) -> bool:
    """Return whether a conflicting claim is held by an operation that cannot lend it."""
    return any(
        _has_conflict((claim,), (held for held in operation.claims if held.is_granted))
        and not (operation.waiting_for and operation.waiting_for.is_preemptible)
        for operation in list_active(view)
    )


def is_stalled(operation: Operation) -> bool:
    """Return whether an operation is waiting for something that may never happen."""
    wait = operation.waiting_for
    return wait is not None and (wait.is_preemptible or wait.reason in _UNBOUNDED_WAITS)


def is_preemptible(holder: Operation, by: Operation) -> bool:
    """Return whether one operation must lend its claims to another."""
    wait = holder.waiting_for
    is_lendable = wait is not None and wait.is_preemptible
    return is_lendable and _is_protective(by) and not _must_await_return(by, holder)


def _must_await_return(operation: Operation, holder: Operation) -> bool:
    """Return whether an operation has lent its claims, and does not outrank their holder."""
    wait, ranks = operation.waiting_for, list(OperationPriority)
    has_lent = not operation.is_admitted and wait is not None and wait.is_preemptible
    return has_lent and ranks.index(operation.priority) <= ranks.index(holder.priority)


class ClaimQueue:
    """The claims of all unfinished operations at one moment."""

    def __init__(self, view: View) -> None:
        self._active = {operation.id: operation for operation in list_active(view)}

    def list_holders(self, operation: Operation) -> list[Operation]:
        """Return the operations that hold a claim which conflicts with one of this operation's."""
        return [
            other
            for other in self._list_rivals(operation)
            if _has_conflict(operation.claims, (held for held in other.claims if held.is_granted))
        ]

    def list_ahead(self, operation: Operation) -> list[Operation]:
        """Return the waiting operations that must be granted before this one, oldest first."""
        ahead = self._list_older(operation)
        return list(filter(self._is_next, ahead)) if _is_protective(operation) else ahead

    def _list_older(self, operation: Operation) -> list[Operation]:
        if self._has_started(operation):
            # The operations in the queue may be waiting for this one.
            return []
        older = (
            other
            for other in self._list_rivals(operation)
            if not other.is_admitted
            and self._rank(other) < self._rank(operation)
            and _has_conflict(operation.claims, other.claims)
        )
        return sorted(older, key=self._rank)

    def _is_next(self, operation: Operation) -> bool:
        """Return whether an operation waits only for protective operations that make progress."""
        return not self._list_older(operation) and all(
            _is_protective(holder) and holder.is_admitted and not is_stalled(holder)
            for holder in self.list_holders(operation)
        )

    def _list_rivals(self, operation: Operation) -> Iterator[Operation]:
        lineage = {row.id for row in self._list_lineage(operation)}
        for other in self._active.values():
            is_relative = other.id in lineage or any(
                row.id == operation.id for row in self._list_lineage(other)
            )
            if other.claims and not is_relative:
                yield other

    def _list_lineage(self, operation: Operation) -> list[Operation]:
        """Return an operation and its unfinished ancestors, with the root last."""
        lineage = [operation]
        while (parent := self._active.get(lineage[-1].parent_id)) is not None:
            lineage.append(parent)
        return lineage

    def _has_started(self, operation: Operation) -> bool:
        lineage = self._list_lineage(operation)
        return any(claim.is_granted for row in lineage for claim in row.claims)

    def _rank(self, operation: Operation) -> tuple[bool, list[tuple[int, str]]]:
        ages = [(row.created_at_ns, row.id) for row in reversed(self._list_lineage(operation))]
        return not self._has_started(operation), ages


def request(tx: Transaction, operation: Operation, claims: Iterable[OperationClaim]) -> None:
    """Replace an operation's claims. Unless it already holds all of them, it gives up all."""
    wanted = tuple(dict.fromkeys(claims))
    held = tuple(replace(claim, is_granted=True) for claim in wanted)
    new = held if set(held) <= set(operation.claims) else wanted
    if set(new) != set(operation.claims):
        _write(tx, operation, replace(operation, claims=new))


def grant(tx: Transaction, operation: Operation, *, preempt: bool) -> bool:
    """Grant an operation's claims if it is its turn, or else record whom it is waiting for.

    Args:
        tx: The transaction.
        operation: The operation's current row.
        preempt: Whether other operations may be written. A user's request must not write them,
            because they may belong to other stacks.

    Returns:
        Whether the operation now holds all of its claims.
    """
    if operation.is_admitted:
        return True
    queue = ClaimQueue(tx)
    holders = queue.list_holders(operation)
    firm = [holder for holder in holders if not (preempt and is_preemptible(holder, operation))]
    if blockers := firm or queue.list_ahead(operation):
        was_preempted = operation.waiting_for is not None and operation.waiting_for.is_preemptible
        wait = replace(wait_for(blockers[0], operation), is_preemptible=was_preempted)
        if wait != operation.waiting_for:
            tx.update(replace(operation, waiting_for=wait))
        return False
    for holder in holders:
        _suspend(tx, holder, operation)
    claims = tuple(replace(claim, is_granted=True) for claim in operation.claims)
    # The time in the queue does not count toward the timeout of the phase.
    granted = replace(operation, claims=claims, waiting_for=None, phase_started_at_ns=tx.now_ns)
    _write(tx, operation, granted)
    return True


def wait_for(blocker: Operation, waiter: Operation) -> OperationWait:
    """Return the condition of waiting for an operation, without naming another stack's objects."""
    is_foreign = blocker.stack and waiter.stack and blocker.stack != waiter.stack
    subject = f"{blocker.kind.value} in another stack" if is_foreign else blocker.title
    return OperationWait(reason=WaitReason.OPERATION, subject=subject, operation_id=blocker.id)


def _suspend(tx: Transaction, holder: Operation, by: Operation) -> None:
    claims = tuple(
        replace(claim, is_granted=False) if _has_conflict(by.claims, (claim,)) else claim
        for claim in holder.claims
    )
    # It stays preemptible, because it has not taken a step since.
    wait = replace(wait_for(by, holder), is_preemptible=True)
    holds.release(tx, holder.id)
    _write(tx, holder, replace(holder, claims=claims, waiting_for=wait))


def _write(tx: Transaction, old: Operation, new: Operation) -> None:
    """Store an operation whose claims have changed, and update the locks of its volumes."""
    tx.update(new)
    before, after = _list_locked(old), _list_locked(new)
    parent = tx.get(Operation, new.parent_id)
    for name in sorted(before ^ after):
        volume = tx.named(Volume, name)
        if volume is None:
            continue
        if name in after:
            tx.update(replace(volume, lock=_build_lock(new)))
        elif volume.lock is not None and volume.lock.operation_id == new.id:
            is_shared = parent is not None and name in _list_locked(parent)
            tx.update(replace(volume, lock=_build_lock(parent) if parent and is_shared else None))


def _build_lock(operation: Operation) -> VolumeLock:
    return VolumeLock(operation_id=operation.id, activity=describe_activity(operation.kind))


def _list_locked(operation: Operation) -> set[str]:
    volumes = (claim for claim in operation.claims if claim.resource is ClaimResource.VOLUME)
    return {claim.key for claim in volumes if claim.is_granted}


def _has_conflict(first: Sequence[OperationClaim], second: Iterable[OperationClaim]) -> bool:
    return any(is_conflict(mine, theirs) for theirs in second for mine in first)


def _is_protective(operation: Operation) -> bool:
    return operation.priority is not OperationPriority.NORMAL
