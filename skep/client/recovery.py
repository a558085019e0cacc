"""The recovery of a cluster that was restored from a backup."""

from __future__ import annotations

from skep.client.calls import ResourceClient
from skep.domain.rows.recovery import (
    ContinueRecoveryRequest,
    GetRecoveryRequest,
    RecoveryView,
    ResumeClusterRequest,
)


class Recovery(ResourceClient):
    """Operations on a cluster that was created with `skep init --restore`."""

    async def status(self) -> RecoveryView:
        """Get the progress of the recovery.

        Returns:
            The steps in progress and the missing data. Both are empty if there is no recovery.

        Raises:
            PermissionDenied: The caller is not an admin.
        """
        return await self._caller.call("GetRecovery", GetRecoveryRequest(), RecoveryView)

    async def retry(self, *, nodes: int = 0) -> RecoveryView:
        """Retry the images and volumes that could not be restored, without waiting.

        Args:
            nodes: The number of nodes to wait for. By default, it is unchanged.

        Returns:
            The progress of the recovery.

        Raises:
            FailedPrecondition: The cluster was not restored from a backup destination.
            PermissionDenied: The caller is not an admin.
        """
        request = ContinueRecoveryRequest(request_id=self._caller.ids.new_id(), node_count=nodes)
        return await self._caller.call("ContinueRecovery", request, RecoveryView)

    async def resume(self) -> RecoveryView:
        """Resume backup schedules, retention, scheduled jobs and notifications, if paused.

        Call this only once the old cluster can no longer run.

        Returns:
            The state of the recovery, including any data that is still missing.

        Raises:
            FailedPrecondition: Data is still being restored.
            PermissionDenied: The caller is not an admin.
        """
        request = ResumeClusterRequest(request_id=self._caller.ids.new_id())
        return await self._caller.call("ResumeCluster", request, RecoveryView)
