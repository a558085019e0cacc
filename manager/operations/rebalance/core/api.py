"""The mutations that start, cancel and configure rebalancing."""

from __future__ import annotations

from skep.domain.base import SECOND_NS, replace
from skep.domain.rows.rebalance import (
    CancelRebalanceRequest,
    Rebalance,
    RebalanceRun,
    SetAutoRebalanceRequest,
    StartRebalanceRequest,
)
from skep.errors import invalid_field
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.operations.rebalance.core import eligibility, steps

MIN_INTERVAL_NS, MAX_INTERVAL_NS = 10 * SECOND_NS, 86_400 * SECOND_NS


def check_can_start(view: View) -> None:
    """Raise CallError during a rolling reboot."""
    if obstacle := eligibility.find_cluster_obstacle(view):
        raise failed_precondition(f"cannot rebalance: {obstacle}; try again when it has finished")


def start_rebalance(tx: Transaction, request: StartRebalanceRequest) -> Rebalance:
    """Start a run, or join the one in progress. For errors, see `check_can_start`."""
    check_can_start(tx)
    state = steps.read_state(tx)
    if state.run.is_active:
        return state
    return _write(tx, replace(state, run=RebalanceRun(number=state.run.number + 1, is_active=True)))


def cancel_rebalance(tx: Transaction, request: CancelRebalanceRequest) -> Rebalance:
    """Cancel the run and its current move. Raise CallError if no run is in progress."""
    if not steps.read_state(tx).run.is_active:
        raise failed_precondition("no rebalancing run is in progress")
    steps.finish_run(tx, "it was canceled")
    steps.abandon_move(tx, "it was canceled")
    return steps.read_state(tx)


def set_auto_rebalance(tx: Transaction, request: SetAutoRebalanceRequest) -> Rebalance:
    """Enable or disable automatic rebalancing.

    Raises:
        Rejected: The interval is out of range.
    """
    if request.interval_ns and not MIN_INTERVAL_NS <= request.interval_ns <= MAX_INTERVAL_NS:
        raise invalid_field("interval", "must be between 10s and 24h")
    return _write(tx, replace(steps.read_state(tx), interval_ns=request.interval_ns))


def _write(tx: Transaction, state: Rebalance) -> Rebalance:
    if tx.get(Rebalance, state.id) is None:
        tx.create(state)
    else:
        tx.update(state)
    return steps.read_state(tx)
