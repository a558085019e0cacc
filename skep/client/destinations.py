"""Client for backup destinations."""

from __future__ import annotations

from collections.abc import Sequence

from skep.client.calls import ResourceClient
from skep.domain.messages.control import RemoveResponse
from skep.domain.messages.destinations import (
    BackupDestinationView,
    BackupUsage,
    GetBackupUsageResponse,
    ListBackupDestinationsRequest,
    ListBackupDestinationsResponse,
    SetBackupDestinationRequest,
)
from skep.domain.rows.backups import BackupCredentials, BackupEndpoint

# The leader contacts the server or the nodes before it responds.
PROBE_DEADLINE_S = 120.0


class BackupDestinations(ResourceClient):
    """Operations on backup destinations. Only admins can change them."""

    async def add(  # noqa: PLR0913
        self,
        name: str,
        endpoint: BackupEndpoint,
        manager_credentials: BackupCredentials,
        worker_credentials: BackupCredentials | None = None,
        *,
        shared_credentials: bool = False,
        stacks: Sequence[str] = (),
    ) -> BackupDestinationView:
        """Test an S3 or SFTP server from the leader, and add it as a destination.

        Args:
            name: The name that stack files and the backup policy use.
            endpoint: The server's address and identity.
            manager_credentials: Credentials with full access.
            worker_credentials: Credentials for workers, which should not allow deletion.
            shared_credentials: Give `manager_credentials` to workers instead.
            stacks: Patterns for the stacks that may use the destination. Defaults to all stacks.

        Returns:
            The destination, with warnings about what the server does not enforce.

        Raises:
            InvalidArgument: The name, the endpoint or the credentials are malformed.
            AlreadyExists: Another destination has the same name or an overlapping URL.
            FailedPrecondition: The server is unreachable or denies a required operation.
        """
        request = SetBackupDestinationRequest(
            request_id=self._caller.ids.new_id(),
            name=name,
            endpoint=endpoint,
            manager_credentials=manager_credentials,
            worker_credentials=worker_credentials,
            shared_credentials=shared_credentials,
            stacks=tuple(stacks),
        )
        return await self._set(request)

    async def update(  # noqa: PLR0913
        self,
        name: str,
        *,
        endpoint: BackupEndpoint | None = None,
        manager_credentials: BackupCredentials | None = None,
        worker_credentials: BackupCredentials | None = None,
        shared_credentials: bool = False,
        stacks: Sequence[str] = (),
        limit_bytes: int | None = None,
        stack_limit_bytes: int | None = None,
    ) -> BackupDestinationView:
        """Change the given settings of a destination, and test it again.

        Args:
            name: Name of the destination.
            endpoint: A new region, CA certificate or host key. Empty fields keep their values.
            manager_credentials: New credentials with full access.
            worker_credentials: New credentials for workers.
            shared_credentials: Give the managers' credentials to workers.
            stacks: New patterns for the stacks that may use the destination. "*" allows all.
            limit_bytes: For "nodes", the space for backups on each node, or 0 for the default.
            stack_limit_bytes: For "nodes", one stack's share of that space, or 0 for the default.

        Returns:
            The destination, with warnings about what it does not enforce.

        Raises:
            NotFound: The destination does not exist.
            InvalidArgument: A value is malformed or does not apply to this destination.
            FailedPrecondition: The server is unreachable or denies a required operation.
        """
        request = SetBackupDestinationRequest(
            request_id=self._caller.ids.new_id(),
            name=name,
            update=True,
            endpoint=endpoint,
            manager_credentials=manager_credentials,
            worker_credentials=worker_credentials,
            shared_credentials=shared_credentials,
            stacks=tuple(stacks),
            limit_bytes=limit_bytes,
            stack_limit_bytes=stack_limit_bytes,
        )
        return await self._set(request)

    async def _set(self, request: SetBackupDestinationRequest) -> BackupDestinationView:
        return await self._caller.call_slow(
            "SetBackupDestination", request, BackupDestinationView, deadline_s=PROBE_DEADLINE_S
        )

    async def list(self, *, allow_stale: bool = False) -> tuple[BackupDestinationView, ...]:
        """List the destinations.

        Args:
            allow_stale: Read from the connected manager's local state, which may be out of date.
                This works without a leader.

        Returns:
            The destinations without their credentials, sorted by name.

        Raises:
            Unavailable: No manager could serve the request before the deadline.
        """
        request = ListBackupDestinationsRequest(allow_stale=allow_stale)
        response = await self._caller.call(
            "ListBackupDestinations", request, ListBackupDestinationsResponse
        )
        return response.destinations

    async def usage(self) -> tuple[BackupUsage, ...]:
        """Measure the space that the built-in destination uses on each node.

        Returns:
            The total of each node that stores backups, followed by its stacks, largest first.

        Raises:
            PermissionDenied: The caller is not an admin.
        """
        response = await self._caller.call_slow(
            "GetBackupUsage",
            ListBackupDestinationsRequest(),
            GetBackupUsageResponse,
            deadline_s=PROBE_DEADLINE_S,
        )
        return response.entries

    async def remove(self, name: str) -> RemoveResponse:
        """Remove a destination and its credentials. Files on the server are not deleted.

        Args:
            name: Name of the destination.

        Returns:
            The name of the destination.

        Raises:
            NotFound: The destination does not exist.
            FailedPrecondition: It is built in, holds backups, or is used by a service or the
                backup policy.
        """
        return await self._remove("RemoveBackupDestination", name)
