"""The memory that the scheduler reserves on each node for Skep, the engine and the router."""

from __future__ import annotations

import re

from skep.domain.base import Pairs, lookup
from skep.domain.rows.nodes import Node
from skep.errors import Rejected

SYSTEM_MEMORY_LABEL = "skep.system-memory"
DEFAULT_SYSTEM_MEMORY_BYTES = 384 << 20


def parse_system_memory(text: str) -> int | None:
    """Return the number of bytes for a value of the node label, or None if it is invalid."""
    if match := re.fullmatch(r"([0-9]{1,9})([MG])(?:I?B)?", text.upper()):
        return int(match[1]) << (20 if match[2] == "M" else 30)
    return 0 if text == "0" else None


def check_system_memory_label(labels: Pairs, field: str) -> None:
    """Raise Rejected if node labels specify an invalid amount of system memory."""
    text = lookup(labels, SYSTEM_MEMORY_LABEL)
    if text is not None and parse_system_memory(text) is None:
        raise Rejected(
            f"label {SYSTEM_MEMORY_LABEL} must be 0 or a whole number of M or G, such as 512M",
            field=field,
        )


def system_memory_bytes(node: Node) -> int:
    """Return the amount of a node's memory that new tasks cannot reserve."""
    text = lookup(node.labels, SYSTEM_MEMORY_LABEL)
    configured = None if text is None else parse_system_memory(text)
    return DEFAULT_SYSTEM_MEMORY_BYTES if configured is None else configured
