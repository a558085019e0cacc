"""Moves of volumes between nodes, and the requests that manage them."""

from __future__ import annotations

import enum

from skep.domain.base import NodeId, Pairs, ServiceId, Struct
from skep.domain.rows.objects import Object


class MovePhase(enum.Enum):
    """The steps of a move, in order. Services are down from STOPPING until STARTING."""

    QUEUED = "queued"
    CHECKING = "checking"
    PREPARING = "preparing"
    COPYING = "copying"
    STOPPING = "stopping"
    SYNCING = "syncing"
    STARTING = "starting"
    COMPLETED = "completed"
    FAILED = "failed"


class VolumeMove(Object, frozen=True, kw_only=True):
    """A move of volumes that must stay together from one node to another."""

    volumes: Pairs
    """The name of each volume, and the engine that stores it."""
    source_id: NodeId
    target_id: NodeId
    phase: MovePhase = MovePhase.QUEUED
    phase_started_at_ns: int = 0
    message: str = ""
    """What the move is waiting for, or why it failed."""
    overwrite: bool = False
    ignore_budget: bool = False
    drain_id: str = ""
    """If set, the source is drained once all its moves with this ID have completed."""
    size_bytes: int = 0
    copied_bytes: int = 0
    """Progress of the current pass over the files."""
    service_ids: tuple[ServiceId, ...] = ()
    """The services that the move has stopped."""
    is_committed: bool = False
    """Whether the copy on the target has become the volume for good, even if the move fails."""

    @property
    def names(self) -> tuple[str, ...]:
        """The names of the volumes."""
        return tuple(name for name, _ in self.volumes)

    @property
    def is_finished(self) -> bool:
        """Whether the move has completed or failed."""
        return self.phase in (MovePhase.COMPLETED, MovePhase.FAILED)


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
    ignore_budget: bool = False


class ListVolumeMovesRequest(Struct, frozen=True, kw_only=True):
    """Lists active and recent moves."""

    allow_stale: bool = False


class VolumeMovesResponse(Struct, frozen=True, kw_only=True):
    """Moves, oldest first."""

    moves: tuple[VolumeMove, ...] = ()


class RemoveOldCopyRequest(Struct, frozen=True, kw_only=True):
    """Deletes the files that a move of the volume `ref` has left on `node`."""

    request_id: str
    ref: str
    node: str


class PlanDrainRequest(Struct, frozen=True, kw_only=True):
    """Predicts the effect of draining these nodes together."""

    nodes: tuple[str, ...]
    move_volumes: bool = False
    allow_stale: bool = False


class PlanDrainResponse(Struct, frozen=True, kw_only=True):
    """The effect of a drain."""

    warnings: tuple[str, ...] = ()
    """The slots that cannot run on any other node, with the reasons."""
