"""Client for rolling reboots of nodes. All methods require the admin role."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Sequence

from skep.client.calls import ResourceClient
from skep.client.errors import FailedPrecondition, NotFound, OutcomeUnknown, Unavailable
from skep.domain.base import SECOND_NS
from skep.domain.rows.reboots import (
    DEFAULT_TIMEOUT_NS,
    CancelRebootRequest,
    Interruption,
    ListRebootsRequest,
    ListRebootsResponse,
    PlanRebootRequest,
    PlanRebootResponse,
    Reboot,
    RebootNodesRequest,
    RebootPhase,
)

POLL_INTERVAL_S = 0.5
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
            FailedPrecondition: A node is down or cannot be rebooted, or a reboot or upgrade is in
                progress.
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
    ) -> Reboot:
        """Start draining, rebooting and restoring nodes, one at a time.

        The reboot continues if the client disconnects.

        Args:
            nodes: Names or IDs of the nodes, in order. The leader is always last.
            all: Reboot all nodes instead, starting with the workers.
            accept: The interruptions from `plan` to accept. The reboot stops before any other.
            timeout_s: How long each node may take to return, and then its services to recover.

        Returns:
            The new reboot.

        Raises:
            NotFound: A node does not exist.
            InvalidArgument: `timeout_s` is not between 10 seconds and 24 hours.
            FailedPrecondition: As for `plan`, or an interruption was not accepted.

        Example:
            interruptions = await cluster.reboots.plan(all=True)
            reboot = await cluster.reboots.start(all=True, accept=interruptions)
            await cluster.reboots.wait(reboot.id)
        """
        request = RebootNodesRequest(
            request_id=self._caller.ids.new_id(),
            nodes=tuple(nodes),
            all=all,
            accepted=tuple(accept),
            timeout_ns=int(timeout_s * SECOND_NS),
        )
        return await self._caller.call("RebootNodes", request, Reboot)

    async def list(self) -> tuple[Reboot, ...]:
        """List the unfinished reboot and the most recent finished reboots.

        Returns:
            The reboots, oldest first.

        Raises:
            PermissionDenied: The caller is not an admin.
        """
        request = ListRebootsRequest()
        return (await self._caller.call("ListReboots", request, ListRebootsResponse)).reboots

    async def wait(
        self, reboot_id: str, *, progress: Callable[[Reboot], object] | None = None
    ) -> Reboot:
        """Wait until a reboot has completed, even if the managers are down for a part of it.

        Args:
            reboot_id: ID of the reboot.
            progress: Called with the current state of the reboot after each poll.

        Returns:
            The completed reboot.

        Raises:
            NotFound: The reboot does not exist.
            FailedPrecondition: The reboot has failed or was canceled.
            Unavailable: The cluster has had no leader for as long as the reboot's timeout.
        """
        clock = self._caller.clock
        deadline = clock.now() + DEFAULT_TIMEOUT_S
        while True:
            try:
                reboot = next((row for row in await self.list() if row.id == reboot_id), None)
            except (Unavailable, OutcomeUnknown):
                if clock.now() >= deadline:
                    raise
                await clock.sleep(POLL_INTERVAL_S)
                continue
            if reboot is None:
                raise NotFound(f"reboot {reboot_id!r} not found")
            if progress is not None and inspect.isawaitable(result := progress(reboot)):
                await result
            if reboot.phase is RebootPhase.FAILED:
                raise FailedPrecondition(f"the reboot has stopped: {reboot.message}")
            if reboot.is_finished:
                return reboot
            deadline = clock.now() + reboot.timeout_ns / SECOND_NS
            await clock.sleep(POLL_INTERVAL_S)

    async def cancel(self) -> Reboot:
        """Cancel the unfinished reboot, and restore the availability of its current node.

        If that node has already been ordered to reboot, this happens after it has returned.

        Returns:
            The canceled reboot.

        Raises:
            FailedPrecondition: No reboot is in progress.
        """
        request = CancelRebootRequest(request_id=self._caller.ids.new_id())
        return await self._caller.call("CancelReboot", request, Reboot)
