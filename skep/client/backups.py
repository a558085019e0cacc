"""Scheduled backups of volumes and of the cluster."""

from __future__ import annotations

from skep.client.calls import ResourceClient
from skep.client.errors import FailedPrecondition
from skep.domain.messages.catalog import (
    ListBackupsRequest,
    ListBackupsResponse,
    RunBackupRequest,
    RunBackupResponse,
)
from skep.domain.messages.control import RemoveResponse
from skep.domain.rows.backups import Backup

POLL_INTERVAL_S = 0.2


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

    async def start(self, ref: str = "", *, check: bool = False) -> RunBackupResponse:
        """Start backups now. They continue if the client disconnects.

        Args:
            ref: Name of a volume, service or stack, or "cluster". Defaults to all of the caller's
                volumes. If the cluster has a policy, an admin's request also saves the cluster.
            check: Also read all earlier backups, to detect corruption.

        Returns:
            The requested backups, to pass to `wait`.

        Raises:
            NotFound: Nothing has this name.
            FailedPrecondition: There is nothing to back up, or backups are paused.
        """
        request = RunBackupRequest(request_id=self._caller.ids.new_id(), ref=ref, check=check)
        return await self._caller.call("RunBackup", request, RunBackupResponse)

    async def wait(self, started: RunBackupResponse) -> tuple[Backup, ...]:
        """Wait until all requested backups have been saved and verified, or have failed.

        Args:
            started: The result of `start`.

        Returns:
            The new backups.

        Raises:
            FailedPrecondition: A backup failed. The message has one line for each failure.
        """
        since_ns, request = started.requested_at_ns, ListBackupsRequest(status_only=True)
        while True:
            status = await self._caller.call("ListBackups", request, ListBackupsResponse)
            rows = [row for row in status.series if row.id in started.series_ids and row.policy]
            if all(row.attempted_at_ns >= since_ns for row in rows):
                break
            await self._caller.clock.sleep(POLL_INTERVAL_S)
        failures = [
            ": ".join(filter(None, (f"backup of {row.title} failed", row.error, row.error_detail)))
            for row in rows
            if row.error
        ]
        backups = {
            backup.series_id: backup
            for backup in reversed((await self.list()).backups)
            if backup.series_id in started.series_ids and backup.taken_at_ns >= since_ns
        }
        if failures or len(backups) < len(started.series_ids):
            raise FailedPrecondition(
                "\n".join(failures) or "a volume or its service was removed during the backup"
            )
        return tuple(backups[series_id] for series_id in started.series_ids)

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
