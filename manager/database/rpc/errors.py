"""Constructors for common call errors. `field` is the path of the offending field."""

from __future__ import annotations

from skep.domain.messages.joining import FORMER_NODE
from skep.domain.rows.nodes import Duplicate, Node
from skep.domain.tasktext import Text
from skep.errors import DUPLICATE, CallError, Code


def failed_precondition(message: Text, field: str = "") -> CallError:
    """Return the error for a valid request that the cluster's current state does not allow."""
    return CallError(Code.FAILED_PRECONDITION, message, {"field": field} if field else None)


def missing_content(message: str, field: str) -> CallError:
    """Return the error for a deploy that lacks files. Repeating it unchanged would fail again."""
    return CallError(Code.FAILED_PRECONDITION, message, {"field": field, "missing": "content"})


def already_exists(message: str, field: str = "") -> CallError:
    """Return the error for a name, port, or identity that is already in use."""
    return CallError(Code.ALREADY_EXISTS, message, {"field": field} if field else None)


def duplicate_error(node: Node, duplicate: Duplicate | None = None) -> CallError:
    """Return the error for a call from a duplicate of the node."""
    was_node = duplicate is not None and duplicate.was_node
    return CallError(
        Code.FAILED_PRECONDITION,
        f"this machine is a duplicate of node {node.name} ({node.current_machine.address}). To "
        f"make it the node, run 'skep node resolve-duplicate --keep duplicate {node.name}' on a "
        "manager. To discard "
        "it, run 'skep leave --force' here. Warning: that deletes this machine's volumes, so "
        "first check which machine has the current data",
        {DUPLICATE: FORMER_NODE if was_node else "copy"},
    )
