"""Descriptions of rebalancing, shared by the CLI, the client and the web UI."""

from __future__ import annotations

from skep.domain.rows.rebalance import PlanRebalanceResponse, Rebalance, TaskMove
from skep.explain.text import format_duration, printable


def describe_move(move: TaskMove) -> str:
    """Describe a move, and why it failed if it did."""
    if move.error:
        return printable(f"{move.task_name} was not moved to {move.destination}: {move.error}")
    return f"{move.task_name}: {move.source} -> {move.destination}"


def describe_plan(plan: PlanRebalanceResponse) -> list[str]:
    """Return a line for each planned move."""
    lines = [describe_move(move) for move in plan.moves] or ["nothing to move"]
    return [*lines, "further moves are not shown"] if plan.has_more else lines


def describe_skipped(plan: PlanRebalanceResponse) -> list[str]:
    """Return a line for each service that cannot be moved."""
    return [f"skipped {service.name}: {service.reason}" for service in plan.skipped]


def describe_mode(state: Rebalance) -> str:
    """Describe the setting for automatic rebalancing."""
    if not state.interval_ns:
        return "automatic rebalancing is off"
    return (
        f"automatic rebalancing moves at most one task every {format_duration(state.interval_ns)}"
    )
