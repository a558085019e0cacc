"""Values for responses that are not in the store."""

from __future__ import annotations

from dataclasses import dataclass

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


API_VERSION = f"1.{NEWEST_API}"
"""The newest version of Docker's API that the gateway speaks. Clients choose theirs by the header
of `/_ping`, or by the body of `/version`: both must have this value."""

OLDEST_API = 24
"""The N of the oldest one, 1.N. Neither Docker's command line nor docker-py uses one below it."""
