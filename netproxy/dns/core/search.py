"""The order in which a client's zones are searched for a name."""

from __future__ import annotations

from collections.abc import Iterable

# The ID of a zone that is limited to one stack is the network's ID, this character and the stack.
STACK_SEPARATOR = "/"
# The ID of a zone that is private to one task is the task's ID, this character and the network's.
TASK_SEPARATOR = "@"


def list_candidates(zones: Iterable[tuple[str, str]], name: str) -> list[tuple[str, str]]:
    """Return the (zone ID, key) pairs to try for a name, given (zone ID, network name) in order.

    The client's own stack comes first. After that, a name that is qualified with a network's name
    means that network, so that an alias on another network cannot take it.
    """
    candidates = []
    for zone_id, network in zones:
        is_own = STACK_SEPARATOR in zone_id or TASK_SEPARATOR in zone_id
        candidates.append((0 if is_own else 3, zone_id, name))
        if name.endswith(f".{network}"):
            candidates.append((1 if is_own else 2, zone_id, name[: -len(network) - 1]))
    return [(zone_id, key) for _, zone_id, key in sorted(candidates, key=lambda item: item[0])]
