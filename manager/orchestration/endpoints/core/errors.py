"""Limits on the errors that a manager retains for each netproxy.

These errors are sent to the leader with every status report, and an error that affects all ports is
reported for every service that publishes a port.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable

from skep.domain.base import replace
from skep.domain.messages.netproxy_errors import NetproxyError, all_ports_error

# In characters.
LENGTH_LIMIT = 1000
TOTAL_LENGTH_LIMIT = 64 * 1024
ERRORS_LIMIT = 1000
SERVICE_ERRORS_LIMIT = 10
ALL_PORTS_ERRORS_LIMIT = 3
OVERFLOW = all_ports_error("too many errors to report; see this node's netproxy log")


def limit_errors(errors: Iterable[NetproxyError]) -> tuple[NetproxyError, ...]:
    """Return the first few errors for each subject.

    If the result would still be too large, it is truncated and ends with `OVERFLOW`, so that no
    service appears healthy only because its error was dropped.
    """
    retained: list[NetproxyError] = []
    counts, total_length = Counter[tuple[bool, str]](), 0
    for error in errors:
        subject = error.affects_all_ports, error.service_name
        limit = ALL_PORTS_ERRORS_LIMIT if error.affects_all_ports else SERVICE_ERRORS_LIMIT
        if counts[subject] >= limit:
            continue
        counts[subject] += 1
        total_length += len(error.service_name) + min(len(error.message), LENGTH_LIMIT)
        if len(retained) >= ERRORS_LIMIT or total_length > TOTAL_LENGTH_LIMIT:
            return (*retained, OVERFLOW)
        retained.append(replace(error, message=error.message[:LENGTH_LIMIT]))
    return tuple(retained)
