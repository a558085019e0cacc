"""Client for moving volumes between nodes. All methods require the admin role."""

from __future__ import annotations

from collections.abc import Sequence

from skep.client.calls import ResourceClient
from skep.domain.messages.control import RemoveResponse
from skep.domain.rows.moves import (
    MoveVolumesRequest,
    PlanDrainRequest,
    PlanDrainResponse,
    RemoveOldCopyRequest,
)
from skep.domain.rows.operations import ListOperationsResponse, Operation


class Moves(ResourceClient):
    """Operations that move volumes between nodes."""

    async def start(
        self,
        volume: str,
        node: str,
        *,
        source: str = "",
        overwrite: bool = False,
        ignore_budget: bool = False,
    ) -> Operation:
        """Start moving a volume, along with its services and their other volumes.

        The move continues if the client disconnects.

        Args:
            volume: Name, ID, or unique ID prefix of the volume.
            node: The target node.
            source: The node with the copy to move, if several nodes have one.
            overwrite: Replace files that the target has under a volume's name, such as an old copy.
            ignore_budget: Stop tasks even if that exceeds a disruption budget.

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
            ignore_budget=ignore_budget,
        )
        response = await self._caller.call("MoveVolumes", request, ListOperationsResponse)
        return response.operations[0]

    async def drain(
        self, nodes: Sequence[str], *, overwrite: bool = False, ignore_budget: bool = False
    ) -> tuple[Operation, ...]:
        """Start moving the volumes off some nodes. Each node is drained if all its moves complete.

        Args:
            nodes: Names or IDs of the nodes.
            overwrite: Also choose targets that have an old copy of a volume, and replace it.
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

    async def remove_old_copy(self, volume: str, node: str) -> RemoveResponse:
        """Schedule the deletion of the files that a move has left on a node.

        Args:
            volume: Name, ID, or unique ID prefix of the volume.
            node: The node that has the old copy.

        Returns:
            The ID and name of the volume, and the node that has yet to delete the files.

        Raises:
            NotFound: The node has no old copy of the volume.
            FailedPrecondition: The volume is being moved, backed up or restored.
        """
        request = RemoveOldCopyRequest(request_id=self._caller.ids.new_id(), ref=volume, node=node)
        return await self._caller.call("RemoveOldCopy", request, RemoveResponse)
