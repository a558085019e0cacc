"""The database row of a restore, which the leader drives to completion."""

from __future__ import annotations

import enum

from skep.domain.base import NodeId, Struct
from skep.domain.rows.objects import Object


class RestoreTarget(enum.Enum):
    """The kind of volume that receives the data."""

    EXISTING = "existing"
    """A volume with data, which is retained until the restore has succeeded."""
    LOST = "lost"
    """A volume that was lost with its node. It remains lost if the restore fails."""
    NEW = "new"
    """A volume that the restore creates, and removes if it fails."""
    SCRATCH = "scratch"
    """A temporary volume in which a backup is verified."""


class RestorePhase(enum.Enum):
    """The steps of a restore, in order. A failure before COMMITTING leads to REVERTING."""

    PENDING = "pending"
    """Waiting for an eligible node."""
    STAGING = "staging"
    """Downloading the files while the services keep running."""
    STOPPING = "stopping"
    SWAPPING = "swapping"
    PREPARING = "preparing"
    """Starting the one-off run that loads a dump or executes a check."""
    LOADING = "loading"
    CHECKING = "checking"
    FLUSHING = "flushing"
    """Stopping the one-off run."""
    STARTING = "starting"
    """Waiting for the services to become healthy with the restored data."""
    COMMITTING = "committing"
    REVERTING = "reverting"
    COMPLETED = "completed"
    FAILED = "failed"


class RestorePart(Struct, frozen=True, kw_only=True):
    """One volume of a restore."""

    volume: str
    """Name of the volume that receives the data."""
    backup_id: str = ""
    """The backup, or "" if a lost volume starts empty."""
    taken_at_ns: int = 0
    is_dump: bool = False
    is_possibly_inconsistent: bool = False
    engine: str = ""
    service: str = ""
    """The service from which the one-off run for a dump or a check is derived."""
    slot: int = 0
    replaces: str = ""
    """The volume of `service` in place of which the run mounts `volume`."""
    lost_node: str = ""
    """For a lost volume, the name of the node that had this copy."""
    was_partial: bool = False
    """Whether an earlier, interrupted restore had left the previous files incomplete."""


class Restore(Object, frozen=True, kw_only=True):
    """A restore or verification of volumes on one node. Either all parts succeed, or none does."""

    target: RestoreTarget
    parts: tuple[RestorePart, ...]
    stack: str = ""
    author: str = ""
    """The user whose permissions and quota apply, such as "deployer anna"."""
    node_id: NodeId | None = None
    check: str = ""
    """For a verification, the shell command that checks the restored data."""
    ignore_budget: bool = False
    phase: RestorePhase = RestorePhase.PENDING
    phase_at_ns: int = 0
    """When the current phase started."""
    part_index: int = 0
    """The part that the current phase is working on."""
    is_swapped: bool = False
    """Whether the node may have started to replace files."""
    run_id: str = ""
    """The ID of the current one-off run."""
    load_command: str = ""
    """The shell command that loads the dump in the current run."""
    is_load_started: bool = False
    """Whether the current run may have received part of its dump, which cannot be sent twice."""
    services: tuple[str, ...] = ()
    """Names of the services that are stopped or waiting because of the restore."""
    message: str = ""
    """What the restore is waiting for or, once it has finished, a warning."""
    error: str = ""
    """Why the restore failed. It may quote a command's output."""
    output: str = ""
    """The end of the check's output, or notes from the node."""
    unconfirmed: tuple[str, ...] = ()
    """The volume's services that were stopped, and have not been healthy with the restored data.

    If any remain at the end, the previous files are kept.
    """

    @property
    def is_finished(self) -> bool:
        """Whether the restore has completed or failed, including its cleanup."""
        return self.phase in (RestorePhase.COMPLETED, RestorePhase.FAILED)
