"""Structured service status and problems. `skep.explain.state` turns them into text.

To add a kind of problem, add it to `ProblemCode`, set it where the problem arises, and add a remedy
in `skep.explain.remedies`.
"""

from __future__ import annotations

import enum

from skep.domain.base import Pairs, Struct
from skep.domain.wire_text import parse_port_error


class Phase(enum.Enum):
    """The phase of a service.

    STARTING means that tasks have yet to start or restart, and CONVERGED that no work remains.
    ROLLED_BACK means that it runs an earlier spec than the last requested one. GAVE_UP means that
    tasks are missing and the restart policy does not retry them. COMPLETED means that its one-time
    tasks have succeeded.

    A job has the phase of its latest run: RUNNING, COMPLETED or GAVE_UP. It is WAITING if it has no
    run or the run has not started.
    """

    STARTING = "starting"
    CONVERGED = "converged"
    COMPLETED = "completed"
    UPDATING = "updating"
    PAUSED = "paused"
    ROLLING_BACK = "rolling_back"
    ROLLBACK_PAUSED = "rollback_paused"
    ROLLED_BACK = "rolled_back"
    GAVE_UP = "gave_up"
    REMOVING = "removing"
    RUNNING = "running"
    WAITING = "waiting"


class ProblemCode(enum.Enum):
    """The kinds of problems that a user can act on.

    The details of a `Cause` depend on its code. NO_NODE has each scheduler filter with the number
    of nodes that it rejected. NO_ADDRESS has "network". PORT and PORT_HELD have "node", and the
    "ports" that other processes use there, such as "80,443". Codes for a missing image or
    executable have "image" or "program". Codes for an exceeded limit have "limit", in bytes or
    processes. PROCESSES_KILLED has "processes", the number that were OOM-killed while their tasks
    kept running.
    """

    OTHER = "other"
    NO_NODE = "no_node"
    NO_ADDRESS = "no_address"
    PORT = "port"
    PORT_HELD = "port_held"
    NOT_STARTED = "not_started"
    NO_IMAGE = "no_image"
    WRONG_PLATFORM = "wrong_platform"
    NO_PROGRAM = "no_program"
    NO_IMAGE_PROGRAM = "no_image_program"
    NO_HEALTH_PROGRAM = "no_health_program"
    OUT_OF_MEMORY = "out_of_memory"
    OUT_OF_PROCESSES = "out_of_processes"
    PROCESSES_KILLED = "processes_killed"


class Cause(Struct, frozen=True, kw_only=True):
    """The reason why a task is waiting or has failed."""

    code: ProblemCode = ProblemCode.OTHER
    details: Pairs = ()


def port_cause(error: str) -> Cause:
    """Return the `Cause` for a netproxy port error."""
    ports, is_held = parse_port_error(error)
    code = ProblemCode.PORT_HELD if is_held else ProblemCode.PORT
    return Cause(code=code, details=(("ports", ",".join(ports)),) if ports else ())


class Problem(Struct, frozen=True, kw_only=True):
    """A condition that prevents a service from converging."""

    cause: Cause = Cause()
    slots: tuple[str, ...] = ()
    """The first few affected slots, such as "web.1"."""
    text: str = ""
    """The error message of the engine or other component that encountered the problem."""
    restarts: int = 0
    """For crash-looping tasks, the number of restarts."""
    nodes: tuple[str, ...] = ()
    """For a global service, the nodes that lag behind the rest: they do not yet run the service or
    its latest revision.
    """
    is_unready: bool = False
    """Whether the slots are healthy but fail their readiness check, whose output is in `text`."""
