"""Problems of services by their text, as if managers, workers and netproxies had met them."""

from __future__ import annotations

import re

from skep.domain.base import replace
from skep.domain.rows.problems import Cause, Problem, ProblemCode, port_cause
from skep.explain.state import problem_text
from skep.manager.scheduler.core.filters import FILTERS
from skep.worker.engine.core import causes

_SLOT = re.compile(r"[\w-]+\.\w+")


def cause_of(error: str, *, is_started: bool = True) -> Cause | None:
    """The cause that a task's status has beside its error."""
    if error.startswith("unhealthy: "):
        return causes.classify_health_failure(error)
    if not error.startswith("no suitable node"):
        return causes.classify_failure(error, is_started=is_started)
    said = {each.name: re.sub(r"^\d+ nodes? ", "", each.explain(1)) for each in FILTERS}
    facts = sorted((name, "1") for name, words in said.items() if words[:12] in error)
    return Cause(code=ProblemCode.NO_NODE, details=tuple(facts))


def problem(text: str) -> Problem:
    """The problem that is shown as this text."""
    where, _, what = text.partition(": ")
    if _SLOT.fullmatch(where):
        found = Problem(cause=cause_of(what) or Cause(), slots=(where,), text=what)
    elif what.startswith("port "):
        cause = port_cause(what)
        found = Problem(cause=replace(cause, details=(("node", where), *cause.details)), text=what)
    else:
        found = Problem(cause=cause_of(text) or Cause(), text=text)
    assert problem_text(found) == text
    return found
