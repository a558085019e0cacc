"""The state of a cluster that is restored from a backup destination, and its API messages."""

from __future__ import annotations

import enum

from skep.domain.base import Pairs, Struct
from skep.domain.rows.backups import RepositoryLocation
from skep.domain.rows.objects import Object

RECOVERY_ID = "recovery"
"""The ID of the `Recovery` row, and of its holds."""


class RecoveryPhase(enum.Enum):
    """The steps of a recovery, in order."""

    NODES = "nodes"
    """Waiting for nodes to join. No task starts."""
    IMAGES = "images"
    VOLUMES = "volumes"
    """Restoring volumes and starting services. This lasts for as long as any data is missing."""
    COMPLETE = "complete"


class Recovery(Object, frozen=True, kw_only=True):
    """The singleton row that drives a recovery. It exists only in a restored cluster."""

    repository: RepositoryLocation
    """The repository that has the images."""
    node_count: int
    """The number of nodes that must accept tasks before data is placed."""
    phase: RecoveryPhase = RecoveryPhase.NODES
    node_labels: Pairs = ()
    """The labels of the old nodes that have not rejoined, keyed by "NODE/LABEL"."""
    has_shared_storage: bool = False
    """Whether the old cluster had enabled shared storage."""
    image_errors: Pairs = ()
    """Why the current attempt could not restore an image, by image ID."""
    storage_error: str = ""
    """Why the current attempt could not enable shared storage."""


class RecoveryView(Struct, frozen=True, kw_only=True):
    """The progress of a recovery. It is complete if `pending` and `problems` are empty."""

    is_paused: bool = False
    """Whether backup schedules, retention, scheduled jobs and notifications are paused."""
    pending: tuple[str, ...] = ()
    """The steps that are in progress."""
    problems: tuple[str, ...] = ()
    """What has not been restored, and how to resolve it."""


class GetRecoveryRequest(Struct, frozen=True, kw_only=True):
    """Requests the progress of the cluster's recovery."""

    allow_stale: bool = False


class ContinueRecoveryRequest(Struct, frozen=True, kw_only=True):
    """Retries the steps of a recovery that have failed."""

    request_id: str
    node_count: int = 0
    """The number of nodes to wait for. 0 leaves it unchanged."""


class ResumeClusterRequest(Struct, frozen=True, kw_only=True):
    """Resumes the schedules and notifications that a cluster restore has paused."""

    request_id: str
