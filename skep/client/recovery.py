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

    async def resume(self, *, force: bool = False) -> ResumeClusterResponse:
        """Return to normal operation after managers were reverted, or the cluster was restored.

        Nodes that are ahead of the managers follow them again. If there are none, backup schedules,
        retention, scheduled jobs and notifications resume. Call this only once the old cluster can
        no longer run.

        Args:
            force: Allow services on nodes that are ahead to be stopped or downgraded.

        Returns:
            The nodes that were ahead and what changes on them, or else each image or volume that is
            still missing.

        Raises:
            FailedPrecondition: A service would be stopped or changed, or data is being restored.
            PermissionDenied: The caller is not an admin.
        """
        request = ResumeClusterRequest(request_id=self._caller.ids.new_id(), force=force)
        return await self._caller.call("ResumeCluster", request, ResumeClusterResponse)
