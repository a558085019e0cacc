"""Previews: temporary, isolated copies of a stack.

`isolate` rewrites a deploy so that the preview gets private replacements for shared resources.
`skep.manager.workloads.authorization.core.previews` enforces the isolation: it checks every API
transaction, and rejects any remaining access to external resources that has no allowance.
`lifecycle` handles expiry.
"""

from skep.manager.workloads.stacks.core.previews.isolation import isolate
from skep.manager.workloads.stacks.core.previews.lifecycle import (
    check,
    expire,
    extend_lifetime,
    find_expiry_blocker,
    mark_volumes,
)

__all__ = ["check", "expire", "extend_lifetime", "find_expiry_blocker", "isolate", "mark_volumes"]
