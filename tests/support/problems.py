"""Builds service problems from their text, as managers, workers and netproxy would report them."""

from __future__ import annotations

import re

from skep.domain.messages.netproxy_errors import NetproxyError
from skep.domain.rows.problems import Cause, Problem, ProblemCode
from skep.explain.state import problem_text
from skep.manager.orchestration.dispatcher.core.port_problems import port_problem
from skep.manager.orchestration.scheduler.core.filters import FILTERS
from skep.netproxy.relay.adapters.reserved_ports import PORT_IN_USE, PORT_KEPT
from skep.worker.engine.core import causes

_SLOT = re.compile(r"[\w-]+\.\w+")
_HELD_PORT = re.compile(rf"port (\d+): (?:{PORT_IN_USE}|{PORT_KEPT})")
# The errors that tests use, and the causes that engines attach to them.
_ERRORS = {
    r'executable "(?P<program>[^"]*)" not found on this node': ProblemCode.NO_EXECUTABLE,
    r'"(?P<program>[^"]*)" (?:not found )?in the image': ProblemCode.NO_IMAGE_EXECUTABLE,
    r"has no default command": ProblemCode.NO_IMAGE_EXECUTABLE,
    r'image "(?P<image>[^"]*)": registry \S+ has no such image': ProblemCode.NO_IMAGE,
    r'image "(?P<image>[^"]*)" is (?:not )?built for': ProblemCode.WRONG_PLATFORM,
    r"another architecture": ProblemCode.WRONG_PLATFORM,
    r"(?:out of|using more) memory(?:[^;\d]* (?P<limit>\d+) bytes)?": ProblemCode.OUT_OF_MEMORY,
    r"its limit is (?P<limit>\d+) processes": ProblemCode.OUT_OF_PROCESSES,
}


def cause_of(error: str, *, is_started: bool = True) -> Cause | None:
    """Return the cause that accompanies this error in a task's status."""
    if error.startswith("unhealthy: "):
        return causes.classify_health_failure(error)
    if ports := _HELD_PORT.findall(error):
        return causes.build_cause(ProblemCode.PORT_HELD, ports=",".join(sorted(ports, key=int)))
    for pattern, code in _ERRORS.items():
        if match := re.search(pattern, error):
            return causes.build_cause(code, **match.groupdict())
    if not error.startswith("no suitable node"):
        return None if is_started else Cause(code=ProblemCode.NOT_STARTED)
    messages = {
        node_filter.name: re.sub(r"^\d+ nodes? ", "", node_filter.explain(1))
        for node_filter in FILTERS
    }
    details = sorted((name, "1") for name, message in messages.items() if message[:12] in error)
    return Cause(code=ProblemCode.NO_NODE, details=tuple(details))


def problem(text: str) -> Problem:
    """Return the problem that is displayed as this text."""
    where, _, what = text.partition(": ")
    if _SLOT.fullmatch(where):
        result = Problem(cause=cause_of(what) or Cause(), slots=(where,), text=what)
    elif what.startswith("port "):
        port, is_held = int(what.split()[1].rstrip(":")), bool(_HELD_PORT.match(what))
        result = port_problem(where, NetproxyError(message=what, port=port, is_port_held=is_held))
    else:
        result = Problem(cause=cause_of(text) or Cause(), text=text)
    assert problem_text(result) == text
    return result
