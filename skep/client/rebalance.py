"""Client for rebalancing tasks across nodes. All methods require the admin role."""

from __future__ import annotations

import inspect
from collections.abc import Callable

from skep.client.calls import ResourceClient
from skep.client.errors import FailedPrecondition, Superseded
from skep.domain.base import SECOND_NS
from skep.domain.rows.rebalance import (
    CancelRebalanceRequest,
    GetRebalanceRequest,
    PlanRebalanceRequest,
    PlanRebalanceResponse,
    Rebalance,
    RebalanceRun,
    SetAutoRebalanceRequest,
    StartRebalanceRequest,
)
from skep.explain.rebalance import describe_move

POLL_INTERVAL_S = 0.5
DEFAULT_INTERVAL_S = 60.0


class Rebalancing(ResourceClient):
    """Operations that move running tasks to less crowded nodes."""

    async def plan(self) -> PlanRebalanceResponse:
        """List the moves that a run would make, without changing anything.

        Returns:
            The first 200 moves, and the services that cannot be moved.

        Raises:
            FailedPrecondition: A reboot is in progress.
        """
        request = PlanRebalanceRequest()
        return await self._caller.call("PlanRebalance", request, PlanRebalanceResponse)

    async def start(self) -> Rebalance:
        """Start a run, or join the one in progress. It continues if the client disconnects.

        Returns:
            The state of rebalancing, including the run.

        Raises:
            FailedPrecondition: As for `plan`.

        Example:
            state = await cluster.rebalancing.start()
            await cluster.rebalancing.wait(state.run.number)
        """
        request = StartRebalanceRequest(request_id=self._caller.ids.new_id())
        return await self._caller.call("StartRebalance", request, Rebalance)

    async def status(self) -> Rebalance:
        """Get the settings and progress of rebalancing.

        Returns:
            The automatic mode's interval, the latest run, and the current and recent moves.

        Raises:
            PermissionDenied: The caller is not an admin.
        """
        return await self._caller.call("GetRebalance", GetRebalanceRequest(), Rebalance)

    async def wait(
        self, number: int, *, progress: Callable[[Rebalance], object] | None = None
    ) -> RebalanceRun:
        """Wait until a run has finished. The managers enforce a deadline for each move.

        Args:
            number: The run's number.
            progress: Called with the current state after each poll.

        Returns:
            The run, in which every move has succeeded.

        Raises:
            FailedPrecondition: A move has failed, or the run has stopped early.
            Superseded: Another run has started, so the outcome is no longer known.
        """
        while True:
            state = await self.status()
            if (run := state.run).number != number:
                raise Superseded(f"rebalancing run {number} was superseded by run {run.number}")
            if progress is not None and inspect.isawaitable(result := progress(state)):
                await result
            if not run.is_active:
                break
            await self._caller.clock.sleep(POLL_INTERVAL_S)
        if errors := [*filter(None, [run.error]), *map(describe_move, run.failed)]:
            raise FailedPrecondition(f"rebalancing is incomplete: {'; '.join(errors)}")
        return run

    async def cancel(self) -> Rebalance:
        """Cancel the run in progress. A task that has not been replaced yet stays on its node.

        Returns:
            The state of rebalancing.

        Raises:
            FailedPrecondition: No run is in progress.
        """
        request = CancelRebalanceRequest(request_id=self._caller.ids.new_id())
        return await self._caller.call("CancelRebalance", request, Rebalance)

    async def set_automatic(
        self, enabled: bool, *, interval_s: float = DEFAULT_INTERVAL_S
    ) -> Rebalance:
        """Enable or disable automatic rebalancing.

        Args:
            enabled: Whether the leader moves tasks without being asked.
            interval_s: The minimum time between two automatic moves.

        Returns:
            The state of rebalancing.

        Raises:
            InvalidArgument: `interval_s` is not between 10 seconds and 24 hours.
        """
        # On the wire, 0 disables the mode. The manager must reject it as an interval instead.
        interval_ns = max(int(interval_s * SECOND_NS), 1) if enabled else 0
        request_id = self._caller.ids.new_id()
        request = SetAutoRebalanceRequest(request_id=request_id, interval_ns=interval_ns)
        return await self._caller.call("SetAutoRebalance", request, Rebalance)
