"""The label that Docker clients use to assign objects to a stack.

Docker's API has no stack objects.
"""

from __future__ import annotations

from skep.domain.base import Pairs, lookup

STACK_LABEL = "com.docker.stack.namespace"


def labeled_stack(labels: Pairs) -> str:
    """Return the stack name in the labels, or "" if there is none."""
    return lookup(labels, STACK_LABEL) or ""
