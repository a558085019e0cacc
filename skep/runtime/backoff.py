"""Exponential backoff.

These functions only compute delays. The caller does the waiting and adds any jitter, so they can
be used in code that has no clock. Delays can be in any unit.
"""

import math


def backoff_delay(retries: int, initial: float, maximum: float) -> float:
    """Return `initial` doubled once per retry, capped at `maximum`.

    Use this function when the caller counts failures.

    Args:
        retries: Number of retries so far. It can be arbitrarily large. Zero or less yields the
            initial delay.
        initial: Delay before the first retry.
        maximum: Upper bound on the result.
    """
    try:
        return min(math.ldexp(initial, max(retries, 0)), maximum)
    except OverflowError:
        return maximum


def next_delay(delay: float, maximum: float, *, minimum: float = 0.0, factor: float = 2.0) -> float:
    """Return the delay that follows `delay`, capped at `maximum`.

    Use this function when the caller stores the current delay.

    Args:
        delay: The previous delay.
        maximum: Upper bound on the result.
        minimum: Lower bound on the result, for sequences that start with an immediate retry.
        factor: Growth factor per step.
    """
    return min(max(delay * factor, minimum), maximum)
