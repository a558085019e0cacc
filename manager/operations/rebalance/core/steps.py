"""The steps of one move.

A move creates a *provisional* task on the destination (see `TaskRole`), which does not count
as a task of its slot. Once it is ready, one transaction makes it a regular task and stops the old
one. In every other case the provisional task is removed, and the slot is as it was before.
"""

from __future__ import annotations

from collections.abc import Callable

from skep.domain.base import SECOND_NS, replace
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Service, Task, TaskRole
from skep.domain.rows.rebalance import REBALANCE_ID, Rebalance, TaskMove
from skep.domain.rows.states import DesiredState
from skep.explain.text import format_duration
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.operations.rebalance.core import eligibility
from skep.manager.orchestration.orchestrator.core.plan import Decision
from skep.manager.orchestration.orchestrator.core.slots import is_running
from skep.manager.orchestration.orchestrator.core.snapshot import SilentNs, Snapshot, read_snapshot
from skep.manager.orchestration.scheduler.core.filters import accepts_tasks

HISTORY_LIMIT = 50
# So many failures point to a problem that further attempts will not solve.
FAILURES_LIMIT = 10
# How long automatic rebalancing remembers a failed move.
RETRY_AFTER_NS = 3600 * SECOND_NS
ERROR_LIMIT = 500
_INTERRUPTED = "another change to the service took precedence"


def read_state(view: View) -> Rebalance:
    """Return the stored state, or the default state if rebalancing has never been used."""
    return view.get(Rebalance, REBALANCE_ID) or Rebalance(id=REBALANCE_ID)


def list_failures(state: Rebalance, now_ns: int) -> tuple[TaskMove, ...]:
    """Return the failed moves that must not be repeated yet."""
    if state.run.is_active:
        return state.run.failed
    since_ns = now_ns - RETRY_AFTER_NS
    return tuple(move for move in state.history if move.error and move.finished_at_ns > since_ns)


def start_move(tx: Transaction, move: TaskMove, new_id: Callable[[], str]) -> None:
    """Start a planned move, unless its task can no longer be moved."""
    service, old = tx.get(Service, move.service_id), tx.get(Task, move.task_id)
    if service is None or old is None or not old.is_wanted:
        return
    snapshot = read_snapshot(tx, service, tx.now_ns, new_id)
    if not eligibility.find_obstacle(tx, snapshot):
        new = replace(
            snapshot.new_task(old.slot, old.revision),
            role=TaskRole.PROVISIONAL,
            target_node_id=move.destination_id,
        )
        tx.create(new)
        tx.update(replace(read_state(tx), current=replace(move, replacement_id=new.id)))


def advance_move(tx: Transaction, silent_ns: SilentNs) -> None:
    """Take the next step of the current move, if there is one."""
    state = read_state(tx)
    if (move := state.current) is None:
        return
    service = tx.get(Service, move.service_id)
    snapshot = None if service is None else read_snapshot(tx, service, tx.now_ns, str, silent_ns)
    old, new = tx.get(Task, move.task_id), tx.get(Task, move.replacement_id or "")
    if move.finished_at_ns:
        # The next move may need the resources of the task that is stopping.
        stopped = new if move.error else old
        if not (snapshot and stopped and _is_stopping(snapshot, stopped, move)):
            tx.update(replace(state, current=None))
    elif not (snapshot and old and new and old.is_wanted and new.is_wanted):
        abandon_move(tx, _INTERRUPTED)
    elif (
        error := eligibility.find_cluster_obstacle(tx)
        or eligibility.find_obstacle(tx, snapshot)
        or _find_failure(tx, snapshot, new)
    ):
        abandon_move(tx, error)
    elif is_proven(snapshot, new):
        tx.update(new.as_regular())
        tx.update(replace(old, desired_state=DesiredState.SHUTDOWN))
        _finish(tx, state, move)


def abandon_move(tx: Transaction, error: str) -> None:
    """Remove the provisional task of the current move, unless the move has finished."""
    state = read_state(tx)
    if (move := state.current) is None or move.finished_at_ns:
        return
    if (new := tx.get(Task, move.replacement_id or "")) is not None:
        decision = Decision()
        decision.discard_provisional(new, error)
        tx.update(decision.updated[new.id])
    _finish(tx, state, replace(move, error=error[:ERROR_LIMIT]))


def finish_run(tx: Transaction, error: str = "") -> None:
    """End the requested run. `error` is the reason if it ends early."""
    state = read_state(tx)
    tx.update(replace(state, run=replace(state.run, is_active=False, error=error)))


def is_proven(snapshot: Snapshot, new: Task) -> bool:
    """Return whether a replacement has been ready for the monitor period of its update policy.

    Its node must have been in contact since then, because a stored status may be out of date.
    """
    silent_ns = snapshot.silent_ns(new)
    if not is_running(new) or silent_ns is None:
        return False
    ready_at_ns = max(new.healthy_at_ns or snapshot.now_ns, new.ready_changed_at_ns)
    return snapshot.now_ns - silent_ns >= ready_at_ns + snapshot.spec.update.monitor_ns


def _is_stopping(snapshot: Snapshot, task: Task, move: TaskMove) -> bool:
    deadline_ns = move.finished_at_ns + snapshot.stop_bound_ns(task)
    return snapshot.is_alive(task) and snapshot.now_ns < deadline_ns


def _find_failure(view: View, snapshot: Snapshot, new: Task) -> str:
    node, policy = view.get(Node, new.target_node_id or ""), snapshot.spec.update
    if node is None or not accepts_tasks(node) or node.is_isolated:
        return "the destination is no longer available"
    if reason := snapshot.unfit_reason(node, new.revision):
        return reason
    if new.is_terminal or (new.node_id is None and new.status.error):
        return f"its replacement failed: {new.status.error or new.status.state.value}"
    timeout_ns = snapshot.start_bound_ns(new) + policy.healthy_deadline_ns + policy.monitor_ns
    if not is_running(new) and snapshot.now_ns >= new.created_at_ns + timeout_ns:
        return f"its replacement was not ready within {format_duration(timeout_ns)}"
    return ""


def _finish(tx: Transaction, state: Rebalance, move: TaskMove) -> None:
    move, run = replace(move, finished_at_ns=tx.now_ns), state.run
    if run.is_active and move.error:
        run = replace(run, failed=(*run.failed, move))
    elif run.is_active:
        run = replace(run, moved=run.moved + 1)
    history = (*state.history, move)[-HISTORY_LIMIT:]
    tx.update(replace(state, run=run, current=move, history=history))
