"""How far the change of a service, or of a whole stack, is."""

from __future__ import annotations

import enum

from skep.domain.base import Struct
from skep.domain.rows.problems import Cause
from skep.domain.spec.service import ServiceSpec, UpdatePolicy


class UpdateState(enum.Enum):
    """The state of an update or rollback. The names are Docker Swarm's."""

    UPDATING = "updating"
    PAUSED = "paused"
    COMPLETED = "completed"
    ROLLBACK_STARTED = "rollback_started"
    ROLLBACK_PAUSED = "rollback_paused"
    ROLLBACK_COMPLETED = "rollback_completed"

    @property
    def is_active(self) -> bool:
        """Whether tasks are being replaced."""
        return self in (UpdateState.UPDATING, UpdateState.ROLLBACK_STARTED)

    @property
    def is_paused(self) -> bool:
        """Whether it waits for an operator."""
        return self in (UpdateState.PAUSED, UpdateState.ROLLBACK_PAUSED)

    @property
    def is_rollback(self) -> bool:
        """Whether the service went back to an earlier spec."""
        return self in (
            UpdateState.ROLLBACK_STARTED,
            UpdateState.ROLLBACK_PAUSED,
            UpdateState.ROLLBACK_COMPLETED,
        )

    @property
    def is_on_trial(self) -> bool:
        """Whether the service's current spec hasn't proven itself yet."""
        return self in (UpdateState.UPDATING, UpdateState.PAUSED)


class UpdateStatus(Struct, frozen=True, kw_only=True):
    """The newest change of a service's task revision, under way or over.

    `revision` is the spec that was asked for, `base_revision` the last one before it that was not
    on trial itself: where an automatic rollback goes. In the rollback states `revision` is the one
    that was given up, and the service's own is a newer number with the spec of `base_revision`.
    `policy` is the one the change goes by, with everything decided; `may_stop_first`: a
    slot without room for two tasks is updated stop-first, since the spec has no order.
    `failed_slots` are the slots that have failed under it. `is_proven` says that the first slots of
    an update have shown its release to be good, so that the next ones don't wait for each other.
    `ended_ns` is when the change was completed or paused. `message` says how far it is, and why, as
    Docker does; `reason` says only why, and `cause` is that of the first task that failed. A
    rollback `is_requested` unless the update's policy led to it.
    """

    state: UpdateState
    revision: int
    base_revision: int
    policy: UpdatePolicy
    started_ns: int
    ended_ns: int | None = None
    message: str = ""
    failed_slots: tuple[int, ...] = ()
    is_proven: bool = False
    may_stop_first: bool = False
    reason: str = ""
    cause: Cause | None = None
    is_requested: bool = False

    @property
    def is_unproven(self) -> bool:
        """Whether the release has yet to show that it is good: an earlier one that is taken up
        again did so before, and a monitor of 0 asks for no proof."""
        return self.state.is_on_trial and not self.is_proven and self.policy.monitor_ns > 0


class ServiceChange(Struct, frozen=True, kw_only=True):
    """A service that a stack's update changes. `before` is its revision from before the update, to
    which a failure leads back; None if the update creates it. While it `is_waiting`, it is as it
    was, and `message` says what for. One that `is_restarted` only gets new tasks, after those of a
    service that it depends on. `since_ns` is when its own change began."""

    name: str
    before: int | None = None
    is_waiting: bool = True
    is_restarted: bool = False
    since_ns: int = 0
    message: str = ""
    is_retained: bool = False
    """Whether the stack's rollback leaves it as it is, and only waits for its update to finish."""


class PartialRollback(Struct, frozen=True, kw_only=True):
    """The services that an automatic stack rollback did not restore, to protect their data."""

    services: tuple[str, ...] = ()
    """The services that stay on their new version."""
    failed: tuple[str, ...] = ()
    """The subset of `services` that has failed on that version."""
    rollback_to: int = 0
    """The stack revision that a manual rollback needs in order to restore these services too."""
    message: str = ""
    """Why each service stays, and which are down."""


class StackUpdate(Struct, frozen=True, kw_only=True):
    """The newest update of a stack, or its rollback. `revision` is the stack's, `base_revision` the
    last one that was complete; None if there is none. `removed` are the services that the stack no
    longer names, which go when all others are well, with networks if it `is_prune`. If the update
    `is_kept`, a failure pauses it. `failed` is the service that it failed with, `reason` says why,
    and `message` how far it is."""

    state: UpdateState
    revision: int
    base_revision: int | None = None
    services: tuple[ServiceChange, ...] = ()
    removed: tuple[str, ...] = ()
    started_ns: int = 0
    ended_ns: int | None = None
    is_kept: bool = False
    failed: str = ""
    reason: str = ""
    message: str = ""
    is_prune: bool = False
    partial: PartialRollback | None = None
    """Set if the update has failed and some services stay on their new version."""
    removed_writers: tuple[ServiceSpec, ...] = ()
    """The versions of `removed` services that last had write access to their storage, if these are
    not the versions of the base revision. A rollback recreates the services with them."""
    author: str = ""
    """The user whose permissions apply to its remaining steps, such as "deployer anna"."""
    restorable: tuple[str, ...] = ()
    """The `removed` services that a rollback would recreate with a spec that they have run."""
