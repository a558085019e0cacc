"""Limits the CPU time that a stream of changes costs the ingress router.

Traefik rebuilds all routes for each listing, so the cost depends on the listing's size and not on
the change. Each listing therefore uses up a pause in proportion to its size, and changes of tasks
that arrive during a pause are sent together.
"""

from __future__ import annotations

import math

# Traefik needs 0.1 to 0.4 ms per entry, so this limits it to a quarter of a core.
PAUSE_S_PER_ENTRY = 0.0016
# The longest delay of a change. A listing with more than 1,250 entries gets a larger CPU share.
MAX_PAUSE_S = 2.0
# Idle time counts toward later pauses, so that a single update is not delayed.
CREDIT_S = 2.0


class Pacer:
    """Tracks when the router's pause ends. Times are monotonic seconds."""

    def __init__(self) -> None:
        self.due_at = -math.inf

    def record_listing(self, now: float, entries: int) -> None:
        """Account for a listing that is sent, even if it was too urgent to wait for `due_at`."""
        pause_s = min(entries * PAUSE_S_PER_ENTRY, MAX_PAUSE_S)
        self.due_at = min(max(self.due_at, now - CREDIT_S), now) + pause_s
