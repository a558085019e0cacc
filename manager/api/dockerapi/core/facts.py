"""Response values that are not stored in the database."""

from __future__ import annotations

from dataclasses import dataclass

from skep.domain.options.docker import LATEST_API


@dataclass(frozen=True, kw_only=True)
class Facts:
    """Runtime information about the manager, for responses that need more than the store."""

    node_id: str
    """Node ID of the manager that serves the request."""
    leader_id: str | None = None
    """Node ID of the leader, if known."""
    cluster_id: str = ""
    release: str = ""
    """Skep version."""
    kernel: str = ""
    """Kernel version of the manager's host."""
    problem: str = ""
    """The reason the store may be stale, or "" if it is current."""
    unreachable: frozenset[str] = frozenset()
    """Node IDs of the managers that are known to be unreachable."""


API_VERSION = f"1.{LATEST_API}"
"""The latest supported Docker API version. Clients negotiate using either the `/_ping` header or
the `/version` body, so both must report this value.
"""

OLDEST_API = 24
"""Minor number of the oldest supported API version. Neither the Docker CLI nor docker-py uses an
older one.
"""
