"""Components of a node that have stopped working while the node still sends heartbeats."""

from __future__ import annotations

import enum

from skep.domain.base import Struct, TaskId

NETPROXY = "netproxy"
AGENT = "agent"
"""The agent cannot record changes to its tasks, so it cannot report them either."""

STALE_TASKS_LIMIT = 100
"""Maximum number of tasks that an outage lists. They are all written in one transaction."""


class OutageStage(enum.Enum):
    """How long an outage has lasted, as measured by the node.

    BRIEF is also what a restart looks like, so it only makes new tasks prefer other nodes.
    CONFIRMED is displayed, and tasks that need the component start elsewhere. LASTING causes a
    notification, and the replacement of an engine's stateless tasks.
    """

    BRIEF = "brief"
    CONFIRMED = "confirmed"
    LASTING = "lasting"

    @property
    def rank(self) -> int:
        """The position of the stage, from 0 for the earliest."""
        return tuple(OutageStage).index(self)


class NodeOutage(Struct, frozen=True, kw_only=True):
    """An unavailable component of a node."""

    component: str
    """The name of an engine, "netproxy" or "agent"."""
    stage: OutageStage = OutageStage.BRIEF
    reason: str = ""
    stale_task_ids: tuple[TaskId, ...] = ()
    """For the agent, the running tasks for which the managers may have an outdated status."""


class OutageReport(Struct, frozen=True, kw_only=True):
    """All current outages of a node."""

    outages: tuple[NodeOutage, ...] = ()
