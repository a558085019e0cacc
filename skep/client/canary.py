"""Promotes and aborts canary and blue-green releases."""

from __future__ import annotations

from skep.client.calls import ResourceClient
from skep.domain.messages.control import AbortServiceRequest, PromoteServiceRequest
from skep.domain.rows.objects import Service


class CanaryOperations(ResourceClient):
    """The operations of `Cluster.services` that decide a canary or blue-green release."""

    async def promote(self, ref: str, *, revision: int | None = None) -> Service:
        """Promote a canary or blue-green release, so that the new revision gets all traffic.

        Args:
            ref: Name, ID, or unique ID prefix of the service.
            revision: If set, promote the release only if it is of this revision.

        Returns:
            The service. Its remaining old tasks are replaced in the background.

        Raises:
            NotFound: The service does not exist.
            FailedPrecondition: No such release is in progress, or its tasks are not ready.

        Example:
            (view,) = await cluster.wait_converged(["web"], timeout_s=120)
            if view.is_awaiting_promotion:
                await cluster.services.promote("web", revision=view.service.revision)
        """
        request_id = self._caller.ids.new_id()
        request = PromoteServiceRequest(request_id=request_id, ref=ref, revision=revision)
        return await self._caller.call("PromoteService", request, Service)

    async def abort(self, ref: str, *, revision: int | None = None) -> Service:
        """Abort a canary or blue-green release, and return all traffic to the stable revision.

        If the release is part of a stack's deploy, that deploy fails and is rolled back too.

        Args:
            ref: Name, ID, or unique ID prefix of the service.
            revision: If set, abort the release only if it is of this revision.

        Returns:
            The service, which has the stable spec under a new revision number.

        Raises:
            NotFound: The service does not exist.
            FailedPrecondition: No such release is in progress, or its old tasks are already being
                replaced.
        """
        request_id = self._caller.ids.new_id()
        request = AbortServiceRequest(request_id=request_id, ref=ref, revision=revision)
        return await self._caller.call("AbortService", request, Service)
