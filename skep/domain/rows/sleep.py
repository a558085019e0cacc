"""The part of a service's row that tracks scaling to zero. See `Service.is_sleeping`."""

from __future__ import annotations

import enum

from skep.domain.base import Struct


class SleepStep(enum.Enum):
    """The progress of an attempt to scale to zero. Tasks keep running in all steps."""

    NONE = "none"
    DIVERTING = "diverting"
    """The nodes are switching from forwarding new connections to holding them."""
    CONFIRMING = "confirming"
    """All nodes hold new connections, and the tasks are checked once more for open ones."""


class WakeFailure(Struct, frozen=True, kw_only=True):
    """The latest occasion on which held connections were reset."""

    at_ns: int
    task_revision: int
    message: str


class SleepStatus(Struct, frozen=True, kw_only=True):
    """The state of a service that scales to zero."""

    step: SleepStep = SleepStep.NONE
    attempt: int = 0
    """The number of attempts to fall asleep. It identifies the reports for the current one."""
    blocker: str = ""
    """The problem with a node that keeps the service awake, if any."""
    failure: WakeFailure | None = None
    wake_blocker: str = ""
    """While the service sleeps, why no node could run its task, or "" if one could."""
