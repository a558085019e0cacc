"""The production checklist, and the request that returns it with the status of the managers."""

from __future__ import annotations

import enum

from skep.domain.base import Struct
from skep.domain.messages.failover import FailoverEstimate
from skep.domain.messages.managers import ListManagersResponse


class ChecklistTopic(enum.Enum):
    """What an item of the production checklist covers, in display order."""

    MANAGERS = "managers"
    NODES = "nodes"
    BACKUPS = "backups"
    NOTIFICATIONS = "notifications"
    ENCRYPTION = "encryption"
    HTTPS = "https"
    DISK = "disk"
    CREDENTIALS = "credentials"
    PORTS = "ports"
    LISTENERS = "listeners"
    FAILOVER = "failover"


class ChecklistResult(enum.Enum):
    """The result of a check."""

    UNKNOWN = "unknown"
    """There is no evidence either way, or the caller may not read it."""
    PASSED = "passed"
    FAILED = "failed"


class ChecklistItem(Struct, frozen=True, kw_only=True):
    """One item of the production checklist."""

    topic: ChecklistTopic
    result: ChecklistResult
    message: str
    """The evidence if the check has passed, or else the most serious problem."""
    command: str
    """The command that fixes or locates the problem, with placeholders in uppercase. Empty if the
    check has passed, could not be run, or has no single command.
    """
    node: str = ""
    """The name of the node on which the command must run, or "" if it can run anywhere."""


class GetClusterStatusRequest(Struct, frozen=True, kw_only=True):
    """Requests the managers and the production checklist. It also works without a leader."""


class ClusterStatus(Struct, frozen=True, kw_only=True):
    """The status of the managers, and the production checklist."""

    raft: ListManagersResponse
    """The managers, the leader and the term."""
    checklist: tuple[ChecklistItem, ...]
    """One item for each topic."""
    is_local: bool = False
    """Whether this is a local cluster, which is not meant for production."""
    failover: FailoverEstimate | None = None
    """What the loss of each node would stop. Only admins get it, and only from a leader."""
