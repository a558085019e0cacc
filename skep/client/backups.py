"""Scheduled backups of volumes and of the cluster."""

from __future__ import annotations

from skep.client.calls import ResourceClient
from skep.domain.messages.catalog import (
    ListBackupsRequest,
    ListBackupsResponse,
    RunBackupRequest,
)
from skep.domain.messages.control import RemoveResponse
from skep.domain.rows.operations import ListOperationsResponse, Operation


class Backups(ResourceClient):
    """Operations on backups. A series holds the backups of one copy of a volume."""

    async def list(self, ref: str = "", *, allow_stale: bool = False) -> ListBackupsResponse:
        """List the backups of the caller's stacks.

        Args:
            ref: Name of a volume, service or stack, or "cluster". Defaults to all backups.
            allow_stale: Read from the connected manager's local state, which may be out of date.
                This works without a leader.

        Returns:
            The backups, the status of each series, and the data that no schedule covers.

        Raises:
            Unavailable: There is no leader, and `allow_stale` is not set.
        """
        request = ListBackupsRequest(ref=ref, allow_stale=allow_stale)
        return await self._caller.call("ListBackups", request, ListBackupsResponse)

    async def start(self, ref: str = "", *, check: bool = False) -> tuple[Operation, ...]:
        """Start backups now. They continue if the client disconnects.

        Args:
            ref: Name of a volume, service or stack, or "cluster". Defaults to all of the caller's
                volumes. If the cluster has a policy, an admin's request also saves the cluster.
            check: Also read all earlier backups, to detect corruption.

        Returns:
            One operation for each copy of a volume. Once `operations.wait` has returned it, its
            `backup.backup_id` identifies the verified backup.

        Raises:
            NotFound: Nothing has this name.
            FailedPrecondition: There is nothing to back up, or backups are paused.
        """
        request = RunBackupRequest(request_id=self._caller.ids.new_id(), ref=ref, check=check)
        return (await self._caller.call("RunBackup", request, ListOperationsResponse)).operations

    async def remove(self, ref: str) -> RemoveResponse:
        """Remove a backup. Its data is deleted from the destination in the background.

        Args:
            ref: ID or unique ID prefix of the backup.

        Returns:
            The ID of the removed backup.

        Raises:
            NotFound: The backup does not exist.
            FailedPrecondition: The backup is being restored, or backups are paused.
        """
        return await self._remove("RemoveBackup", ref)
