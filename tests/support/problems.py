"""Builds service problems from their text, as managers, workers and netproxy would report them."""

from __future__ import annotations

import re

from skep.domain.base import replace
from skep.domain.rows.problems import Cause, Problem, ProblemCode, port_cause
from skep.explain.state import problem_text
from skep.manager.orchestration.scheduler.core.filters import FILTERS
from skep.worker.engine.core import causes

_SLOT = re.compile(r"[\w-]+\.\w+")


def cause_of(error: str, *, is_started: bool = True) -> Cause | None:
    """Return the cause that accompanies this error in a task's status."""
    if error.startswith("unhealthy: "):
        return causes.classify_health_failure(error)
    if not error.startswith("no suitable node"):
        return causes.classify_failure(error, is_started=is_started)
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
        cause = port_cause(what)
        result = Problem(cause=replace(cause, details=(("node", where), *cause.details)), text=what)
    else:
        result = Problem(cause=cause_of(text) or Cause(), text=text)
    assert problem_text(result) == text
    return result
