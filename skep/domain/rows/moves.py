"""Moves of volumes between nodes, and the requests that manage them."""

from __future__ import annotations

from skep.domain.base import NodeId, Pairs, ServiceId, Struct


class VolumeMove(Struct, frozen=True, kw_only=True):
    """The state of an operation that moves volumes, which must stay together, to another node."""

    volumes: Pairs
    """The name of each volume, and the engine that stores it."""
    source_id: NodeId
    target_id: NodeId
    overwrite: bool = False
    no_retain: bool = False
    ignore_budget: bool = False
    size_bytes: int = 0
    service_ids: tuple[ServiceId, ...] = ()
    """The services that the move has stopped."""
    is_committed: bool = False
    """Whether the copy on the target has become the volume for good, even if the move fails."""
    is_shipped_only: bool = False
    """Whether a drain started the move, which requires that the files equal what was shipped."""

    @property
    def names(self) -> tuple[str, ...]:
        """The names of the volumes."""
        return tuple(name for name, _ in self.volumes)


class Evacuation(Struct, frozen=True, kw_only=True):
    """The state of an operation that drains a node once its children have moved its volumes."""

    node_id: NodeId
    ignore_budget: bool = False
    overwrite: bool = False
    no_retain: bool = False


class MoveVolumesRequest(Struct, frozen=True, kw_only=True):
    """Moves the volume `ref` to `target`, or the volumes of `drain_nodes` to any suitable nodes."""

    request_id: str
    ref: str = ""
    target: str = ""
    source: str = ""
    """The node with the copy to move, if several nodes have one."""
    drain_nodes: tuple[str, ...] = ()
    """Nodes to drain once their volumes have moved."""
    overwrite: bool = False
    """Whether to replace files that the target already has under a volume's name."""
    no_retain: bool = False
    """Whether to delete those files instead of retaining them."""
    ignore_budget: bool = False
    dry_run: bool = False
    """Validate the request and return the operations without starting them."""


class PlanDrainRequest(Struct, frozen=True, kw_only=True):
    """Predicts the effect of draining these nodes together."""

    nodes: tuple[str, ...]
    move_volumes: bool = False
    allow_stale: bool = False


class PlanDrainResponse(Struct, frozen=True, kw_only=True):
    """The effect of a drain."""

    warnings: tuple[str, ...] = ()
    """The slots that cannot run on any other node, with the reasons."""
