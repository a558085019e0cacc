"""The parts of service and task rows that describe a one-off run (`skep run`).

A run is stored as a hidden service with a single task, so that it is scheduled, authorized and
counted like any other service, and keeps its secrets, configs, networks and image in use. Its spec
is a job with no replicas, from which no manager of any version creates another task.
"""

from __future__ import annotations

from skep.domain.base import ServiceId, Struct
from skep.domain.tasktext import Text


class Origin(Struct, frozen=True, kw_only=True):
    """The service from which a run was derived."""

    service_id: ServiceId
    service_name: str
    is_attached: bool = False
    """Whether a client handles the run's standard streams. If so, the task starts once the client
    has attached, and is stopped if the client disconnects and does not return.
    """


class OneOff(Struct, frozen=True, kw_only=True):
    """The state of a run that is not part of its task."""

    origin: Origin
    author: str = ""
    """The user who started the run, such as "deployer anna"."""
    excludes_service: bool = False
    """Whether the run executes the default command of a single-writer service. If so, the service
    starts no task until the run has exited.
    """
    failure: Text = ""
    """Why the managers stopped the run, if they did."""
    finished_at_ns: int | None = None
    """When the run finished and released its secrets, configs, networks and volumes."""
    restore_id: str = ""
    """Set if a restore created the run. The restore, not the scheduler, manages its storage."""
    watched_revision: int = 0
    """If set, the autoscaler reads the queue of this revision of a sleeping service in the run."""
    added_targets: tuple[str, ...] = ()
    """The normalized targets of the mounts that the run has added to its service's."""
    borrowed_targets: tuple[str, ...] = ()
    """The targets of the storage that the run writes to, but the deployed service did not."""
