"""The recovery of a cluster that was restored from a backup."""

from __future__ import annotations

from skep.client.calls import ResourceClient
from skep.domain.rows.operations import (
    Operation,
)
from skep.domain.rows.recovery import (
    ContinueRecoveryRequest,
    ResumeClusterRequest,
    ResumeClusterResponse,
)


class Recovery(ResourceClient):
    """Operations on a cluster that was created with `skep init --restore`."""

    async def retry(self, *, nodes: int = 0) -> Operation:
        """Retry the images and volumes that could not be restored, without waiting.

        Args:
            nodes: The number of nodes to wait for. By default, it is unchanged.

        Returns:
            The recovery. See `Operations.wait`.

        Raises:
            FailedPrecondition: The cluster was not restored from a backup destination.
            PermissionDenied: The caller is not an admin.
        """
        request = ContinueRecoveryRequest(request_id=self._caller.ids.new_id(), node_count=nodes)
        return await self._caller.call("ContinueRecovery", request, Operation)

    async def resume(self) -> tuple[str, ...]:
        """Resume backup schedules, retention, scheduled jobs and notifications, if paused.

        Call this only once the old cluster can no longer run.

        Returns:
            A description of each image or volume that is still missing.

        Raises:
            FailedPrecondition: Data is still being restored.
            PermissionDenied: The caller is not an admin.
        """
        request = ResumeClusterRequest(request_id=self._caller.ids.new_id())
        return (await self._caller.call("ResumeCluster", request, ResumeClusterResponse)).problems
