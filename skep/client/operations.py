"""Client for long-running operations of all kinds."""

from __future__ import annotations

import inspect
from collections.abc import Callable

from skep.client.calls import ResourceClient
from skep.client.errors import NotConverged, OperationFailed, OutcomeUnknown, Unavailable
from skep.domain.base import SECOND_NS
from skep.domain.rows.objects import Cluster
from skep.domain.rows.operations import (
    CancelOperationRequest,
    ListOperationsRequest,
    ListOperationsResponse,
    Operation,
    OperationKind,
    OperationPhase,
    OperationPlan,
    PlanOperationRequest,
    ScheduleOperationRequest,
    StartOperationRequest,
)
from skep.explain.operations import describe_failure, describe_progress

POLL_INTERVAL_S = 0.25
DEFAULT_INTERVAL_S = 60.0


class Operations(ResourceClient):
    """Lists, follows and cancels long-running operations."""

    async def list(
        self, *, include_finished: bool = False, allow_stale: bool = False
    ) -> tuple[Operation, ...]:
        """List the unfinished operations, including drains and releases.

        Args:
            include_finished: Also list the finished operations that the cluster has retained.
            allow_stale: Read from the connected manager's local state, which may be out of date.

        Returns:
            The operations, oldest first.

        Raises:
            Unavailable: No manager responded in time.
        """
        request = ListOperationsRequest(include_finished=include_finished, allow_stale=allow_stale)
        response = await self._caller.call("ListOperations", request, ListOperationsResponse)
        return response.operations

    async def get(self, ref: str, *, allow_stale: bool = False) -> Operation:
        """Get an operation.

        Args:
            ref: ID or unique ID prefix of the operation.
            allow_stale: Read from the connected manager's local state, which may be out of date.

        Returns:
            The operation.

        Raises:
            NotFound: The operation does not exist.
            PermissionDenied: The operation is outside the caller's stacks.
        """
        return await self._get("GetOperation", ref, Operation, allow_stale=allow_stale)

    async def wait(
        self,
        ref: str,
        *,
        timeout_s: float | None = None,
        progress: Callable[[Operation | None], object] | None = None,
    ) -> Operation:
        """Wait until an operation has completed, however long the managers are unreachable.

        Args:
            ref: ID or unique ID prefix of the operation.
            timeout_s: Maximum time to wait, in seconds. The operation continues after a timeout.
            progress: Called with the operation whenever it has changed, and with None when the
                managers have become unreachable.

        Returns:
            The completed operation.

        Raises:
            NotFound: The operation does not exist.
            OperationFailed: The operation has failed or was canceled.
            NotConverged: The timeout expired.

        Example:
            move = await cluster.moves.start("shop_data", "w2")
            await cluster.operations.wait(move.id)
        """
        clock = self._caller.clock
        started_at, reported = clock.now(), list[Operation | None]()
        while True:
            try:
                operation: Operation | None = await self.get(ref)
            except (Unavailable, OutcomeUnknown):
                operation = None
            if progress is not None and reported != [operation]:
                reported = [operation]
                if inspect.isawaitable(result := progress(operation)):
                    await result
            if operation is not None and operation.phase is OperationPhase.COMPLETED:
                return operation
            if operation is not None and operation.is_finished:
                raise OperationFailed(describe_failure(operation), operation)
            if timeout_s is not None and clock.now() - started_at >= timeout_s:
                status = describe_progress(operation) if operation else "no manager responds"
                raise NotConverged(f"operation {ref} did not finish in {timeout_s:g} s: {status}")
            ref = ref if operation is None else operation.id
            await clock.sleep(POLL_INTERVAL_S)

    async def cancel(self, ref: str, *, force: bool = False) -> Operation:
        """Cancel an operation, which then undoes what it has changed.

        Args:
            ref: ID or unique ID prefix of the operation.
            force: Do not wait for a node to undo its part. The operation's warning then says what
                is left to do.

        Returns:
            The operation, which may not have finished yet. See `wait`.

        Raises:
            NotFound: The operation does not exist.
            PermissionDenied: Only admins may start and cancel this kind of operation.
            FailedPrecondition: It is too late to cancel the operation. The message says why.
        """
        request = CancelOperationRequest(request_id=self._caller.ids.new_id(), ref=ref, force=force)
        return await self._caller.call("CancelOperation", request, Operation)

    async def plan(self, kind: OperationKind) -> OperationPlan:
        """Report what `start` would do, without changing anything.

        Args:
            kind: A kind that takes no arguments.

        Returns:
            The plan, in the field of that kind.

        Raises:
            InvalidArgument: The kind takes arguments.
            PermissionDenied: The caller is not an admin.
        """
        request = PlanOperationRequest(kind=kind)
        return await self._caller.call("PlanOperation", request, OperationPlan)

    async def start(self, kind: OperationKind) -> Operation:
        """Start an operation, or join the one of that kind that is in progress.

        Args:
            kind: A kind that takes no arguments. The other kinds have separate methods.

        Returns:
            The operation. See `wait`.

        Raises:
            InvalidArgument: The kind takes arguments.
            PermissionDenied: The caller is not an admin.
        """
        request = StartOperationRequest(request_id=self._caller.ids.new_id(), kind=kind)
        return await self._caller.call("StartOperation", request, Operation)

    async def schedule(
        self, kind: OperationKind, *, enabled: bool = True, interval_s: float = DEFAULT_INTERVAL_S
    ) -> Cluster:
        """Make the leader start operations of a kind whenever they have something to do.

        Args:
            kind: A kind that takes no arguments.
            enabled: If false, remove the schedule instead.
            interval_s: The minimum time between two operations.

        Returns:
            The cluster's settings, including its schedules.

        Raises:
            InvalidArgument: The kind takes arguments, or `interval_s` is not between 10 seconds
                and 24 hours.
            PermissionDenied: The caller is not an admin.
        """
        # On the wire, 0 removes the schedule. The manager must reject it as an interval instead.
        interval_ns = max(int(interval_s * SECOND_NS), 1) if enabled else 0
        request_id = self._caller.ids.new_id()
        request = ScheduleOperationRequest(
            request_id=request_id, kind=kind, interval_ns=interval_ns
        )
        return await self._caller.call("ScheduleOperation", request, Cluster)
