"""The state of the operation that restores a cluster's data, and its API messages."""

from __future__ import annotations

from skep.domain.base import Pairs, Struct
from skep.domain.rows.backups import RepositoryLocation
from skep.domain.tasktext import Text


class Recovery(Struct, frozen=True, kw_only=True):
    """The recovery of a cluster that was created from a backup at a destination."""

    repository: RepositoryLocation
    """The repository that has the images."""
    node_count: int
    """The number of nodes that must accept tasks before data is placed."""
    has_shared_storage: bool = False
    """Whether the old cluster had enabled shared storage."""
    is_time_chosen: bool = False
    """Whether the user has asked for the data of that time, even if newer data has survived."""
    image_errors: Pairs = ()
    """Why the current attempt could not restore an image, by image ID."""
    storage_error: str = ""
    """Why the current attempt could not enable shared storage."""
    problems: tuple[Text, ...] = ()
    """What was not restored, and how to resolve it. It is set only once nothing is in progress."""


class ContinueRecoveryRequest(Struct, frozen=True, kw_only=True):
    """Retries the steps of a recovery that have failed."""

    request_id: str
    node_count: int = 0
    """The number of nodes to wait for. 0 leaves it unchanged."""


class ResumeClusterRequest(Struct, frozen=True, kw_only=True):
    """Makes the nodes that are ahead of the managers follow them again.

    If there are none, it resumes the schedules and notifications that a cluster restore has paused.
    """

    request_id: str
    force: bool = False
    """Whether services on those nodes may be stopped or downgraded."""


class ResumeClusterResponse(Struct, frozen=True, kw_only=True):
    """Confirms that the cluster is no longer paused."""

    problems: tuple[Text, ...] = ()
    """What the cluster's recovery has not restored, what `force` has allowed, and warnings."""
    nodes: tuple[str, ...] = ()
    """The names of the nodes that were ahead."""
