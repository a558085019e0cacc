"""Historical metrics for services, tasks, nodes and ports."""

from __future__ import annotations

from skep.client.calls import ResourceClient
from skep.domain.messages.history import GetHistoryRequest, GetHistoryResponse, HistoryScope


class History(ResourceClient):
    """Historical metrics: the last hour at 5-second resolution, and 14 days at 15-minute
    resolution.
    """

    async def get(
        self,
        kind: HistoryScope,
        *names: str,
        since_s: int = 3600,
        step_s: int = 60,
        allow_stale: bool = False,
        average: bool = False,
    ) -> GetHistoryResponse:
        """Query time series and their annotations.

        Args:
            kind: Whether to query stacks, services, tasks, nodes, ports or hosts, or requests by
                protocol or by revision. Revisions have data only during a canary release.
            *names: Names to select, such as "shop_web.1" for a task. Defaults to all.
            since_s: How many seconds to go back, up to 14 days.
            step_s: Seconds between points. Must be a multiple of 5. Values of 60 or more must be a
                multiple of 60, and values of 900 or more a multiple of 900. Ranges longer than an
                hour require at least 900. A large query is downsampled, so read the step from the
                response.
            allow_stale: Read from the connected manager's local state, which may be out of date.
                This works without a leader.
            average: Return one point for the whole range. Latency quantiles cover all requests.

        Returns:
            The series and annotations; see `skep.domain.messages.history`.

        Raises:
            InvalidArgument: The range or step is invalid, or the query is too large for any step.
        """
        request = GetHistoryRequest(
            scope=kind,
            names=names,
            since_s=since_s,
            step_s=step_s,
            allow_stale=allow_stale,
            average=average,
        )
        return await self._caller.call("GetHistory", request, GetHistoryResponse)
