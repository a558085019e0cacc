"""Suggests the commands that remove a node, because `skep node rm` rejects a manager."""

from __future__ import annotations

from skep.domain.rows.nodes import Node, NodeRole
from skep.explain.advice import Advice, command


def advise_removal(node: Node) -> Advice:
    """Return the commands that remove a node."""
    is_manager = node.role is NodeRole.MANAGER
    return removal_command(node.name, is_manager=is_manager, runs_tasks=node.runs_tasks)


def describe_name_conflict(node: Node) -> str:
    """Return the error message for a machine that wants to join under the name of `node`."""
    return (
        f"a node named {node.name!r} already exists ({node.state.value}, "
        f"{node.description.address}); join with --name OTHER, or run "
        f"'{advise_removal(node).render()}' first if it was this machine"
    )


def removal_command(name: str, *, is_manager: bool, runs_tasks: bool = True) -> Advice:
    """Like `advise_removal`, for callers that do not have the node's record."""
    demote, remove = command(f"skep node demote {name}"), command(f"skep node rm {name}")
    if not is_manager:
        return remove
    # Demoting a manager without an agent already deletes its record.
    return demote + " && " + remove if runs_tasks else demote
