"""How a service is, and why it isn't as specified: as data. `skep.explain.state` has the words.

To add a kind of problem: add it to `ProblemCode`, name it where the problem arises, and say in
`skep.explain.remedies` what helps.
"""

from __future__ import annotations

import enum

from skep.domain.base import Pairs, Struct
from skep.domain.wire_text import parse_port_error


class Phase(enum.Enum):
    """The phase of a service. It is STARTING while tasks have yet to start, or to start again, and
    CONVERGED when nothing is left to do; one that is ROLLED_BACK runs an earlier spec than the last
    that was asked for. One that GAVE_UP lacks tasks that its restart policy doesn't start again.
    COMPLETED tasks ran once, as they should. A job is as its newest run: RUNNING, COMPLETED, or
    GAVE_UP, and WAITING without one, or until that begins."""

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
    """The kinds of problems that something can be done about.

    Their `facts`: of NO_NODE the filters that refuse nodes, each with the number of nodes; of
    NO_ADDRESS the "network"; of PORT and PORT_HELD the "node", and the "ports" that other programs
    have there, such as "80,443"; the "image" or the "program" that can't be had; the "limit" that
    was too low, in bytes or processes; of PROCESSES_KILLED, for memory and while their tasks went
    on, how many "processes".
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
    """Why a task waits, or why it has failed."""

    code: ProblemCode = ProblemCode.OTHER
    facts: Pairs = ()


def port_cause(error: str) -> Cause:
    """Return the cause of a netproxy's error about ports."""
    ports, is_held = parse_port_error(error)
    code = ProblemCode.PORT_HELD if is_held else ProblemCode.PORT
    return Cause(code=code, facts=(("ports", ",".join(ports)),) if ports else ())


class Problem(Struct, frozen=True, kw_only=True):
    """Something that keeps a service from being as specified. `slots` are the first ones that have
    it, such as "web.1". `text` is what the engine, or another program that has met it, says. If
    tasks end again and again, `restarts` is how often one was replaced. `nodes` have yet to get a
    global service, or its newest release, that others have."""

    cause: Cause = Cause()
    slots: tuple[str, ...] = ()
    text: str = ""
    restarts: int = 0
    nodes: tuple[str, ...] = ()
