"""Values for answers that aren't in the tables, and the form of their times."""

from __future__ import annotations

import functools
from dataclasses import dataclass
from datetime import UTC, datetime

from skep.domain.base import SECOND_NS
from skep.domain.options.docker import NEWEST_API


@dataclass(frozen=True, kw_only=True)
class Facts:
    """Values for answers that aren't in the tables.

    `node_id` is the node of the manager that answers, and `leader_id` that of the leader, as far as
    the manager knows it. `release` is Skep's, and `kernel` that of the machine. `problem` says why
    the tables may not be current; "" where they are. `unreachable` are the nodes of managers that
    are known not to answer.
    """

    node_id: str
    leader_id: str | None = None
    cluster_id: str = ""
    release: str = ""
    kernel: str = ""
    problem: str = ""
    unreachable: frozenset[str] = frozenset()


def timestamp(wall_ns: int) -> str:
    """A wall time by RFC 3339, in nanoseconds and with its zone: Docker's clients refuse others."""
    seconds, rest = divmod(wall_ns, SECOND_NS)
    return f"{_whole_seconds(seconds)}.{rest:09}Z"


@functools.lru_cache(1024)
def _whole_seconds(seconds: int) -> str:
    """Many rows are written within the same second."""
    return datetime.fromtimestamp(seconds, UTC).isoformat()[:19]


API_VERSION = f"1.{NEWEST_API}"
"""The newest version of Docker's API that the gateway speaks. Clients choose theirs by the header
of `/_ping`, or by the body of `/version`: both must have this value."""

OLDEST_API = 24
"""The N of the oldest one, 1.N. Neither Docker's command line nor docker-py uses one below it."""
