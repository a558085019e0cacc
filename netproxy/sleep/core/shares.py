"""Divides a node's connections and listeners among the services that can sleep."""

from __future__ import annotations

# The last tenth of a limit is reserved for services that use at most this much.
SMALL_USE = 8


def is_within_share(own: int, total: int, limit: int) -> bool:
    """Return whether a service may use `own` sockets, if all services then use `total`.

    Outside of the reserve, no service gets more than it leaves to the others.
    """
    return total <= limit if own <= SMALL_USE else total + own <= limit - limit // 10
