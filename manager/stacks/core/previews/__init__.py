"""Previews: temporary copies of a stack that cannot affect anything outside themselves.

`isolate` rewrites a deploy so that the preview gets private replacements for what it would share.
`skep.manager.authorization.core.previews` is the safeguard: it checks every API transaction, and
rejects anything that still reaches outside a preview without an allowance. `lifecycle` handles
expiry.
"""

from skep.manager.stacks.core.previews.isolation import isolate
from skep.manager.stacks.core.previews.lifecycle import (
    check,
    expire,
    extend_lifetime,
    find_expiry_blocker,
    mark_volumes,
)

__all__ = ["check", "expire", "extend_lifetime", "find_expiry_blocker", "isolate", "mark_volumes"]
