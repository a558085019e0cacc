"""Descriptions of rebalancing, shared by the manager, the CLI and the web UI."""

from __future__ import annotations

from skep.domain.rows.objects import Cluster
from skep.domain.rows.operations import OperationKind
from skep.domain.rows.rebalance import RebalancePlan, TaskMove
from skep.explain.text import format_duration, printable


def describe_move(move: TaskMove) -> str:
    """Describe a move, and why it failed if it did."""
    if move.error:
        return printable(f"{move.task_name} was not moved to {move.destination}: {move.error}")
    return f"{move.task_name}: {move.source} -> {move.destination}"


def describe_plan(plan: RebalancePlan) -> list[str]:
    """Return a line for each planned move."""
    lines = [describe_move(move) for move in plan.moves] or ["nothing to move"]
    return [*lines, "further moves are not shown"] if plan.has_more else lines


def describe_skipped(plan: RebalancePlan) -> list[str]:
    """Return a line for each service that cannot be moved."""
    return [f"skipped {service.name}: {service.reason}" for service in plan.skipped]


def describe_mode(cluster: Cluster) -> str:
    """Describe the setting for automatic rebalancing."""
    if not (interval_ns := cluster.get_interval_ns(OperationKind.REBALANCE.value)):
        return "automatic rebalancing is off"
    return f"automatic rebalancing moves at most one task every {format_duration(interval_ns)}"
