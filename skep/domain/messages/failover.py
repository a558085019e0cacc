"""The estimate of which services the loss of each node would stop."""

from __future__ import annotations

import enum

from skep.domain.base import Struct


class OutageCause(enum.Enum):
    """Why a service would stop, or stay down."""

    NO_OTHER_REPLICA = "no-other-replica"
    FENCING = "fencing"
    """The replacement waits until the lost task must have stopped."""
    LOCAL_DATA = "local-data"
    SHARED_STORAGE = "shared-storage"
    STORAGE_TIMEOUT = "storage-timeout"
    """The service keeps running, but its file operations wait for the lost copy."""
    IMAGE = "image"
    PLACEMENT = "placement"
    CAPACITY = "capacity"
    """A node has room for the task, but other replacements may take it first."""
    QUORUM = "quorum"
    ELECTION = "election"
    """The tasks on other nodes may be fenced before there is a new leader."""
    DEPENDENCY = "dependency"
    ROUTER = "router"


class OutageRecovery(enum.Enum):
    """How an outage would end, from best to worst."""

    AUTOMATIC = "automatic"
    UNKNOWN = "unknown"
    MANUAL = "manual"
    """It lasts until the node returns, or an operator acts."""


class PredictedOutage(Struct, frozen=True, kw_only=True):
    """The services that the loss of one node would stop for the same reason and time."""

    node: str
    services: tuple[str, ...]
    recovery: OutageRecovery
    downtime_ns: int = 0
    """If recovery is automatic, about how long it takes, without the time to pull and start."""
    cause: OutageCause
    detail: str = ""
    """The specifics of the cause, such as the name of a dependency."""
    remedy: str
    """How to avoid or shorten outages with this cause."""


class FailoverEstimate(Struct, frozen=True, kw_only=True):
    """What the loss of any one node would do to the services that are serving now."""

    outages: tuple[PredictedOutage, ...] = ()
    """The worst first. A service is listed at most once for each node."""
    safe_nodes: tuple[str, ...] = ()
    """The nodes whose loss would stop no service."""
    unknown_nodes: tuple[str, ...] = ()
    """The nodes that were not examined, because the estimate has reached its work limit."""
    caveat: str = ""
    """What the estimate cannot know."""
