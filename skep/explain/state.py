"""How a service is, in words: one table for lists, the page, waits, errors and explanations.

Managers work out the phase and the problems (`skep.domain.rows.problems`).
"""

from __future__ import annotations

import re
from typing import NamedTuple

from skep.domain.messages.control import ServiceView
from skep.domain.rows.problems import Phase, Problem, ProblemCode
from skep.explain.memory import killed_text
from skep.explain.text import listed, times


class Words(NamedTuple):
    """A phase: its look ("good", "busy", "bad", or "" where there is nothing to do), its name in
    lists, and what the service does meanwhile, for waits."""

    look: str
    status: str
    doing: str


PHASES = {
    Phase.STARTING: Words("busy", "Converging", "starting"),
    Phase.CONVERGED: Words("good", "Converged", "running"),
    Phase.COMPLETED: Words("good", "Complete", "completed"),
    Phase.UPDATING: Words("busy", "Updating", "updating"),
    Phase.PAUSED: Words("bad", "Update paused", "update paused"),
    Phase.ROLLING_BACK: Words("busy", "Rolling back", "rolling back"),
    Phase.ROLLBACK_PAUSED: Words("bad", "Rollback paused", "rollback paused"),
    Phase.ROLLED_BACK: Words("busy", "Converged, rolled back", "running"),
    Phase.GAVE_UP: Words("bad", "Failed", "gave up"),
    Phase.REMOVING: Words("busy", "Removing", "removing"),
    Phase.RUNNING: Words("busy", "Running", "running"),
    Phase.WAITING: Words("", "Waiting", "waiting"),
}
# Their updates have a reason, which comes before the problems of single slots.
_WITH_REASON = (
    Phase.PAUSED,
    Phase.ROLLING_BACK,
    Phase.ROLLBACK_PAUSED,
    Phase.ROLLED_BACK,
)


class Description(NamedTuple):
    """The parts of a service's status line."""

    look: str
    """The color class; see `Words`."""
    title: str
    reason: str


def describe_service(view: ServiceView) -> Description:
    """Return the color class, the title and the reason of a service's status."""
    look, title, _ = PHASES[view.phase]
    if view.phase is Phase.REMOVING:
        return Description(look, title, "")
    reasons, update = problems(view), view.service.update
    if view.phase in _WITH_REASON and update is not None and update.reason:
        reasons = (update.reason, *reasons)
    if view.phase is Phase.GAVE_UP and not reasons:
        return Description("", "Ended", "")  # Its tasks ran once, as they should.
    return Description("bad" if is_failing(view) else look, title, "; ".join(reasons))


def is_failing(view: ServiceView) -> bool:
    """Return whether a service is displayed as failing."""
    has_problems = view.phase in (Phase.STARTING, Phase.GAVE_UP) and bool(view.problems)
    return has_problems or view.phase in (Phase.PAUSED, Phase.ROLLBACK_PAUSED)


def of_service(view: ServiceView) -> tuple[str, str]:
    """The look of a service, and its state, such as "Update paused: 2 of 3 slots failed"."""
    look, title, reason = describe_service(view)
    return look, f"{title}: {reason}" if reason else title


def problems(view: ServiceView) -> tuple[str, ...]:
    """The problems of a service, each with where it is."""
    return tuple(map(problem_text, view.problems))


def problem_text(problem: Problem) -> str:
    """A problem, with its first slot or its node, and how often tasks were restarted for it."""
    code, facts = problem.cause.code, dict(problem.cause.facts)
    if code is ProblemCode.NO_ADDRESS:
        return f"no virtual address on network {facts.get('network', '?')} yet"
    # Release 0.2.0 stored whatever cause a worker reported.
    has_count = re.fullmatch("[0-9]{1,19}", facts.get("processes", "")) is not None
    if code is ProblemCode.PROCESSES_KILLED and problem.slots and has_count:
        return f"{problem.slots[0]}: {killed_text(int(facts['processes']))}"
    if problem.nodes:
        return f"not yet on {listed(problem.nodes)}: {problem.text}"
    is_of_node = code in (ProblemCode.PORT, ProblemCode.PORT_HELD) and not problem.slots
    where = facts.get("node", "") if is_of_node else next(iter(problem.slots), "")
    often = f", restarted {times(problem.restarts)}" if problem.restarts else ""
    return f"{where}: {problem.text}{often}" if where else f"{problem.text}{often}"
