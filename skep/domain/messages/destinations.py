"""API messages for backup destinations."""

from __future__ import annotations

from skep.domain.base import Struct
from skep.domain.rows.backups import BackupCredentials, BackupEndpoint


class SetBackupDestinationRequest(Struct, frozen=True, kw_only=True):
    """Adds a destination or, with `update`, changes the fields that are set."""

    request_id: str
    name: str
    update: bool = False
    endpoint: BackupEndpoint | None = None
    """In an update, empty fields keep their values. The URL cannot be changed."""
    manager_credentials: BackupCredentials | None = None
    worker_credentials: BackupCredentials | None = None
    shared_credentials: bool = False
    """Give the managers' credentials to workers, which can then delete backups."""
    stacks: tuple[str, ...] = ()
    """Patterns for the stacks that may use the destination. "*" removes the restriction."""
    limit_bytes: int | None = None
    """As in `BackupDestination`."""
    stack_limit_bytes: int | None = None


class BackupDestinationView(Struct, frozen=True, kw_only=True):
    """A `BackupDestination` without its credentials. Only admins see details of a server."""

    name: str
    url: str = ""
    stacks: tuple[str, ...] = ()
    limit_bytes: int = 0
    stack_limit_bytes: int = 0
    warnings: tuple[str, ...] = ()
    """What the destination does not protect against."""


class ListBackupDestinationsRequest(Struct, frozen=True, kw_only=True):
    """Lists the destinations, including the built-in destination."""

    allow_stale: bool = False


class ListBackupDestinationsResponse(Struct, frozen=True, kw_only=True):
    """The destinations, sorted by name."""

    destinations: tuple[BackupDestinationView, ...] = ()


class BackupUsage(Struct, frozen=True, kw_only=True):
    """The space that backups of the `nodes` destination use on one node."""

    node: str
    stack: str = ""
    """The stack, or "" for the node's total, which includes the cluster's backups."""
    used_bytes: int = 0
    limit_bytes: int = 0
    problem: str = ""
    """Why the node did not report its usage."""


class GetBackupUsageResponse(Struct, frozen=True, kw_only=True):
    """The total of each node that stores backups, followed by its stacks, largest first."""

    entries: tuple[BackupUsage, ...] = ()
