"""The steps of one move.

A move creates a *provisional* task on the destination (see `TaskRole`), which does not count
as a task of its slot. Once it is ready, one transaction makes it a regular task and stops the old
one. In every other case the provisional task is removed, and the slot is as it was before.
"""

from __future__ import annotations

from collections.abc import Callable

from skep.domain.base import replace
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Service, Task, TaskRole
from skep.domain.rows.rebalance import TaskMove
from skep.domain.tasktext import Text
from skep.explain.conditions import describe_delay
from skep.explain.text import format_duration
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.operations.rebalance.core import eligibility
from skep.manager.orchestration.orchestrator.core.disruptions import Ledger
from skep.manager.orchestration.orchestrator.core.slots import is_running
from skep.manager.orchestration.orchestrator.core.snapshot import SilentNs, Snapshot, read_snapshot
from skep.manager.orchestration.scheduler.core.filters import accepts_tasks
from skep.manager.orchestration.stops import stop_task

ERROR_LIMIT = 500
_INTERRUPTED = "another change to the service took precedence"


def start_move(tx: Transaction, move: TaskMove, new_id: Callable[[], str]) -> TaskMove | None:
    """Start a planned move and return it, or return None if its task can no longer be moved."""
    service, old = tx.get(Service, move.service_id), tx.get(Task, move.task_id)
    if service is None or old is None or not old.is_wanted:
        return None
    snapshot = read_snapshot(tx, service, tx.now_ns, new_id)
    if eligibility.find_obstacle(tx, snapshot):
        return None
    new = replace(
        snapshot.new_task(old.slot, old.revision),
        role=TaskRole.PROVISIONAL,
        target_node_id=move.destination_id,
    )
    tx.create(new)
    return replace(move, replacement_id=new.id)


def advance_move(tx: Transaction, move: TaskMove, silent_ns: SilentNs) -> TaskMove | None:
    """Finish a move and return it, or return None if its replacement needs more time."""
    service = tx.get(Service, move.service_id)
    snapshot = None if service is None else read_snapshot(tx, service, tx.now_ns, str, silent_ns)
    old, new = tx.get(Task, move.task_id), tx.get(Task, move.replacement_id or "")
    if not (snapshot and old and new and old.is_wanted and new.is_wanted):
        return abandon_move(tx, move, _INTERRUPTED)
    if error := eligibility.find_obstacle(tx, snapshot) or _find_failure(tx, snapshot, new):
        return abandon_move(tx, move, error)
    if not is_proven(snapshot, new):
        return None
    if snapshot.budget() is not None:
        # The budget counts the replacement only if the service's other tasks can reach it.
        trial = Transaction(tx, tx.now_ns)
        trial.update(new.as_regular())
        ledger = Ledger(read_snapshot(trial, snapshot.service, tx.now_ns, str, silent_ns))
        if not ledger.allows([old]):
            error, _ = ledger.describe(old)
            return abandon_move(tx, move, error) if error else None
    tx.update(new.as_regular())
    stop_task(tx, old, "moved by rebalancing")
    return replace(move, finished_at_ns=tx.now_ns)


def abandon_move(tx: Transaction, move: TaskMove, error: Text) -> TaskMove:
    """Remove the provisional task of an unfinished move, and return the failed move."""
    if (new := tx.get(Task, move.replacement_id or "")) is not None:
        stop_task(tx, new, error, remove=True)
    return replace(move, finished_at_ns=tx.now_ns, error=error[:ERROR_LIMIT])


def is_proven(snapshot: Snapshot, new: Task) -> bool:
    """Return whether a replacement has been ready for the monitor period of its update policy.

    Its node must have been in contact since then, because a stored status may be out of date.
    """
    silent_ns = snapshot.silent_ns(new)
    if not is_running(new) or silent_ns is None:
        return False
    ready_at_ns = max(new.healthy_at_ns or snapshot.now_ns, new.ready_changed_at_ns)
    proven_at_ns = snapshot.timeline.add(ready_at_ns, snapshot.spec.update.monitor_ns)
    return snapshot.now_ns - silent_ns >= proven_at_ns


def is_stopping(tx: Transaction, move: TaskMove) -> bool:
    """Return whether the task that a finished move has given up may still be running."""
    service = tx.get(Service, move.service_id)
    task = tx.get(Task, (move.replacement_id or "") if move.error else move.task_id)
    if service is None or task is None:
        return False
    snapshot = read_snapshot(tx, service, tx.now_ns)
    deadline_ns = snapshot.timeline.add(move.finished_at_ns, snapshot.stop_bound_ns(task))
    return snapshot.is_alive(task) and snapshot.now_ns < deadline_ns


def _find_failure(view: View, snapshot: Snapshot, new: Task) -> Text:
    node, policy = view.get(Node, new.target_node_id or ""), snapshot.spec.update
    if node is None or not accepts_tasks(node) or node.is_isolated:
        return "the destination is no longer available"
    if reason := snapshot.unfit_reason(node, new.revision):
        return reason
    if new.is_terminal or (new.node_id is None and new.status.error):
        return "its replacement failed: " + (new.status.error or new.status.state.value)
    timeout_ns = snapshot.start_bound_ns(new) + policy.healthy_deadline_ns + policy.monitor_ns
    deadline_ns = snapshot.timeline.add(new.created_at_ns, timeout_ns)
    if not is_running(new) and snapshot.now_ns >= deadline_ns:
        error = f"its replacement was not ready within {format_duration(timeout_ns)}"
        return error + " (" + describe_delay(new.status) + ")" if new.status.is_unready else error
    return ""
