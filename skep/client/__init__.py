"""The typed Python client for the control API. The `skep` command also uses it.

Example:
    async with skep.client.connect(["127.32.0.1:7410"]) as cluster:
        service = await cluster.services.create(spec)
        await cluster.wait_converged({service.id: service.revision}, timeout_s=60)
        async for event in cluster.watch():
            print(event)

Calls have a deadline, fail over to another manager if one does not respond, and raise a subclass of
`ClientError` on failure (see `skep.client.errors`). For blocking code, use `skep.client.sync`. See
docs/guides/python-client.md for a guide.
"""

from skep.client.cluster import Cluster, connect
from skep.client.errors import (
    AlreadyExists,
    BuildFailed,
    ClientError,
    Conflict,
    FailedPrecondition,
    InvalidArgument,
    NoEvidence,
    NotConverged,
    NotFound,
    OperationFailed,
    OutcomeUnknown,
    PermissionDenied,
    RolledBack,
    ServerError,
    Superseded,
    TasksFailed,
    Unavailable,
    Unsupported,
    UpdatePaused,
    WaitError,
)

__all__ = [
    "AlreadyExists",
    "BuildFailed",
    "ClientError",
    "Cluster",
    "Conflict",
    "FailedPrecondition",
    "InvalidArgument",
    "NoEvidence",
    "NotConverged",
    "NotFound",
    "OperationFailed",
    "OutcomeUnknown",
    "PermissionDenied",
    "RolledBack",
    "ServerError",
    "Superseded",
    "TasksFailed",
    "Unavailable",
    "Unsupported",
    "UpdatePaused",
    "WaitError",
    "connect",
]
