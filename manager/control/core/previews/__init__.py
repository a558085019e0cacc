"""Previews: temporary copies of a stack that cannot affect anything outside themselves.

`isolate` rewrites a deploy so that the preview gets private replacements for what it would share.
`check_writes` is the safeguard: it runs on every API transaction, and rejects anything that still
reaches outside a preview without an allowance. `lifecycle` handles expiry.
"""

from skep.manager.control.core.previews.admission import check_writes
from skep.manager.control.core.previews.isolation import isolate
from skep.manager.control.core.previews.lifecycle import (
    check,
    expire,
    mark_volumes,
    prolonged,
    why_kept,
)

__all__ = ["check", "check_writes", "expire", "isolate", "mark_volumes", "prolonged", "why_kept"]
