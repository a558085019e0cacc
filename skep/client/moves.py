"""Client for moving volumes between nodes. All methods require the admin role."""

from __future__ import annotations

from collections.abc import Sequence

from skep.client.calls import ResourceClient
from skep.domain.rows.moves import (
    MoveVolumesRequest,
    PlanDrainRequest,
    PlanDrainResponse,
)
from skep.domain.rows.operations import ListOperationsResponse, Operation


class Moves(ResourceClient):
    """Operations that move volumes between nodes."""

    async def start(  # noqa: PLR0913 - the options are keyword-only
        self,
        volume: str,
        node: str,
        *,
        source: str = "",
        overwrite: bool = False,
        no_retain: bool = False,
        ignore_budget: bool = False,
        dry_run: bool = False,
    ) -> Operation:
        """Start moving a volume, along with its services and their other volumes.

        The move continues if the client disconnects.

        Args:
            volume: Name, ID, or unique ID prefix of the volume.
            node: The target node.
            source: The node with the copy to move, if several nodes have one.
            overwrite: Replace files that the target has under a volume's name, such as an old copy.
            no_retain: Delete the replaced data instead of retaining it for three days.
            ignore_budget: Stop tasks even if that exceeds a disruption budget.
            dry_run: Validate the request without starting the move.

        Returns:
            The new move. Use `cluster.operations` to wait for it or to cancel it.

        Raises:
            NotFound: The volume or a node does not exist.
            FailedPrecondition: The volume cannot move, or its services cannot run on the target.
        """
        request = MoveVolumesRequest(
            request_id=self._caller.ids.new_id(),
            ref=volume,
            target=node,
            source=source,
            overwrite=overwrite,
            no_retain=no_retain,
            ignore_budget=ignore_budget,
            dry_run=dry_run,
        )
        response = await self._caller.call("MoveVolumes", request, ListOperationsResponse)
        return response.operations[0]

    async def drain(
        self,
        nodes: Sequence[str],
        *,
        overwrite: bool = False,
        no_retain: bool = False,
        ignore_budget: bool = False,
    ) -> tuple[Operation, ...]:
        """Start moving the volumes off some nodes. Each node is drained if all its moves complete.

        Args:
            nodes: Names or IDs of the nodes.
            overwrite: Also choose targets that have an old copy of a volume, and replace it.
            no_retain: Delete the replaced data instead of retaining it for three days.
            ignore_budget: Stop tasks even if that exceeds a disruption budget.

        Returns:
            The new moves, and the evacuation of each node that cannot be drained at once.

        Raises:
            NotFound: A node does not exist.
            FailedPrecondition: No node can take one of the volumes. Nothing has been changed.
        """
        request = MoveVolumesRequest(
            request_id=self._caller.ids.new_id(),
            drain_nodes=tuple(nodes),
            overwrite=overwrite,
            no_retain=no_retain,
            ignore_budget=ignore_budget,
        )
        return (await self._caller.call("MoveVolumes", request, ListOperationsResponse)).operations

    async def plan_drain(
        self, nodes: Sequence[str], *, move_volumes: bool = False
    ) -> tuple[str, ...]:
        """Predict which slots cannot run elsewhere if nodes are drained.

        Args:
            nodes: Names or IDs of the nodes.
            move_volumes: Assume that the volumes are moved, as by `drain`.

        Returns:
            Warnings that name those slots and the reasons.

        Raises:
            NotFound: A node does not exist.
        """
        request = PlanDrainRequest(nodes=tuple(nodes), move_volumes=move_volumes)
        return (await self._caller.call("PlanDrain", request, PlanDrainResponse)).warnings
