"""Positions in the history of the database, which reveal that managers have lost commits.

Managers that are reverted to a snapshot reuse terms and versions for other commits, so neither
identifies a state. A position therefore also has the commit's timestamp, and the random ID of its
epoch. A node is *ahead* of the managers if it has acted on a position that is not in their history.
"""

from __future__ import annotations

from skep.domain.base import NodeId, Pairs, Struct, TaskId
from skep.domain.confidential import Confidential

HELD_TASKS_LIMIT = 500
"""Maximum number of tasks that a node lists when it registers."""


class StatePosition(Struct, frozen=True, kw_only=True):
    """One commit. The default value precedes all commits."""

    epoch_id: str = ""
    version: int = 0
    wall_ns: int = 0


class Epoch(Struct, frozen=True, kw_only=True):
    """The commits of one leader. They end where the next epoch starts."""

    id: str
    after_version: int
    """The last version of the previous epoch."""


class HeldTask(Struct, frozen=True, kw_only=True):
    """A task that a node is running, or the last task that ran in a slot with storage."""

    id: TaskId
    service_name: str = ""
    """Empty if the node has lost the task's assignment."""
    slot: int = 0
    created_at_ns: int = 0
    is_live: bool = False
    image: str = ""
    release: Confidential[str] = ""
    """See `skep.domain.release_digest`."""
    volumes: Pairs = ()
    """As in `Task.volumes`."""


class NewerState(Struct, frozen=True, kw_only=True):
    """What a node that is ahead of the managers has reported."""

    position: StatePosition
    tasks: tuple[HeldTask, ...] = ()


class UnknownNode(Struct, frozen=True, kw_only=True):
    """A worker that has a certificate of this cluster, but that the database does not list."""

    id: NodeId
    address: str


class ClockJump(Struct, frozen=True, kw_only=True):
    """An interval that the database's timestamps have skipped."""

    from_ns: int = 0
    to_ns: int = 0
