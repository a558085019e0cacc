"""Limits the errors that a manager keeps of one netproxy.

They travel to the leader with every status report, and one about all ports becomes a problem of
every service that publishes a port.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable

from skep.domain.wire_text import ALL_PORTS, split_subject

# In characters.
LENGTH_LIMIT = 1000
TOTAL_LENGTH_LIMIT = 64 * 1024
ERRORS_LIMIT = 1000
SERVICE_ERRORS_LIMIT = 10
ALL_PORTS_ERRORS_LIMIT = 3
OVERFLOW = f"{ALL_PORTS}: there are more errors than managers keep; see this node's netproxy log"


def limit_errors(errors: Iterable[str]) -> tuple[str, ...]:
    """Return the first errors about each subject. If those are still too many, the last one is
    `OVERFLOW`, so that no service seems to work because its error was dropped."""
    kept: list[str] = []
    counts, total_length = Counter[str](), 0
    for error in errors:
        subject, _ = split_subject(error)
        limit = ALL_PORTS_ERRORS_LIMIT if subject == ALL_PORTS else SERVICE_ERRORS_LIMIT
        if counts[subject] >= limit:
            continue
        counts[subject] += 1
        total_length += min(len(error), LENGTH_LIMIT)
        if len(kept) >= ERRORS_LIMIT or total_length > TOTAL_LENGTH_LIMIT:
            return (*kept, OVERFLOW)
        kept.append(error[:LENGTH_LIMIT])
    return tuple(kept)
