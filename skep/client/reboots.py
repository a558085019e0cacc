"""Client for rolling reboots of nodes. All methods require the admin role."""

from __future__ import annotations

from collections.abc import Sequence

from skep.client.calls import ResourceClient
from skep.domain.base import SECOND_NS
from skep.domain.rows.operations import Operation
from skep.domain.rows.reboots import (
    DEFAULT_TIMEOUT_NS,
    Interruption,
    PlanRebootRequest,
    PlanRebootResponse,
    RebootNodesRequest,
)

DEFAULT_TIMEOUT_S = DEFAULT_TIMEOUT_NS / SECOND_NS


class Reboots(ResourceClient):
    """Operations that reboot nodes, one at a time."""

    async def plan(
        self, nodes: Sequence[str] = (), *, all: bool = False
    ) -> tuple[Interruption, ...]:
        """List the interruptions that a reboot would cause, without changing anything.

        Args:
            nodes: Names or IDs of the nodes.
            all: Select all nodes instead.

        Returns:
            The interruptions, such as a lost quorum or a service that cannot run elsewhere.

        Raises:
            NotFound: A node does not exist.
            FailedPrecondition: A node is down or cannot be rebooted, or a reboot is in progress.
        """
        request = PlanRebootRequest(nodes=tuple(nodes), all=all)
        return (await self._caller.call("PlanReboot", request, PlanRebootResponse)).interruptions

    async def start(
        self,
        nodes: Sequence[str] = (),
        *,
        all: bool = False,
        accept: Sequence[Interruption] = (),
        timeout_s: float = DEFAULT_TIMEOUT_S,
    ) -> Operation:
        """Start draining, rebooting and restoring nodes, one at a time.

        The reboot continues if the client disconnects.

        Args:
            nodes: Names or IDs of the nodes, in order. The leader is always last.
            all: Reboot all nodes instead, starting with the workers.
            accept: The interruptions from `plan` to accept. The reboot stops before any other.
            timeout_s: How long each node may take to return, and then its services to recover.

        Returns:
            The new operation. See `Operations.wait`.

        Raises:
            NotFound: A node does not exist.
            InvalidArgument: `timeout_s` is not between 10 seconds and 24 hours.
            FailedPrecondition: As for `plan`, or an interruption was not accepted.

        Example:
            interruptions = await cluster.reboots.plan(all=True)
            reboot = await cluster.reboots.start(all=True, accept=interruptions)
            await cluster.operations.wait(reboot.id)
        """
        request = RebootNodesRequest(
            request_id=self._caller.ids.new_id(),
            nodes=tuple(nodes),
            all=all,
            accepted=tuple(accept),
            timeout_ns=int(timeout_s * SECOND_NS),
        )
        return await self._caller.call("RebootNodes", request, Operation)
