"""Explains why a stack isn't as specified, by the explanations of its services."""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

from skep.domain.messages.control import StackView
from skep.domain.rows.stacks import Stack
from skep.domain.rows.updates import StackUpdate, UpdateState
from skep.domain.stackstatus import is_automatic_rollback, is_settled
from skep.explain.advice import Advice, as_advice, command, join, logs_command
from skep.explain.services import Finding, Observation, Story, lines, with_context
from skep.explain.stacks import failure, joined, waiting_reasons
from skep.explain.text import span


class StackStory(msgspec.Struct, frozen=True, kw_only=True):
    """The explanation of a stack. `findings` are about its update and the services that wait for
    others; `services` explain those that are the cause."""

    stack: str
    is_well: bool
    summary: str
    findings: tuple[Finding, ...] = ()
    services: tuple[Story, ...] = ()


def explain(
    whole: StackView, stories: Iterable[Story], now_ns: int = 0, at: str = ""
) -> StackStory:
    """Explains a stack by the `stories` of its services. `now_ns` is the wall time at which they
    were read, and `at` is what commands need to reach this cluster."""
    stack = whole.stack
    findings = [] if stack.update is None else _update(stack, stack.update, now_ns)
    is_back = stack.update is not None and is_automatic_rollback(stack.update)
    retained = stack.update.partial.services if stack.update and stack.update.partial else ()
    waiting = sorted(waiting_reasons(whole).items())
    findings += [Observation(about=name, what=what) for name, what in waiting]
    shown = [
        each
        for each in stories
        if not each.is_well
        and each.service not in whole.waiting
        # The stack's update has taken it back.
        and not (
            is_back
            and each.service not in retained
            and all(finding.about == "update" for finding in each.findings)
        )
    ]
    summary = f"{stack.name}: revision {stack.revision}, {_counts(whole)}"
    if whole.waiting and whole.causes:
        summary += f"; the cause is {' and '.join(whole.causes)}"
    return StackStory(
        stack=stack.name,
        is_well=not findings and not shown,
        summary=summary,
        findings=with_context(findings, at),
        services=tuple(shown),
    )


def lines_of_stack(story: StackStory) -> list[str]:
    """An explanation as text."""
    own = Story(service="", is_well=story.is_well, summary=story.summary, findings=story.findings)
    return [*lines(own), *(line for each in story.services for line in lines(each))]


def _counts(whole: StackView) -> str:
    names = {view.service.name for view in whole.services}
    # Some may have yet to be created.
    total = len(names.union(each.name for each in whole.stack.spec.services))
    well = sum(map(is_settled, whole.services))
    return f"{well} of {total} services as specified" if total else "no services"


def _update(stack: Stack, update: StackUpdate, now_ns: int) -> list[Observation]:
    """How far the update is, or why it was given up, and what a person can do."""
    name, why = stack.name, joined("", failure(update))
    ago = f"{span(now_ns - (update.ended_ns or update.started_ns))} ago"
    lasts = span(now_ns - update.started_ns)
    partial = update.partial
    base = update.base_revision if partial is None else partial.rollback_to
    line = f"skep stack rollback {name} --to {base}"
    rollback = command(line, "rollback-stack", name, revision=str(base))
    back = "to go back: " + rollback if base else Advice()
    differs = "what has changed: " + command(f"skep stack diff {name}")
    output = "its output: " + logs_command(update.failed) if update.failed else Advice()
    redeploy = "deploy the stack again, with what was wrong corrected"
    match update.state:
        case UpdateState.UPDATING:
            what = f"to revision {update.revision} for {lasts}"
            advice = back
        case UpdateState.PAUSED:
            what = f"to revision {update.revision} paused {ago}{why}; it waits for a person"
            advice = join((redeploy, back, output))
        case UpdateState.ROLLBACK_STARTED:
            what = (
                f"revision {update.revision} was given up{why}; going back{_to(base)} for {lasts}"
            )
            advice = as_advice("nothing to do")
        case UpdateState.ROLLBACK_PAUSED:
            what = (
                f"going back from revision {update.revision}{_to(base)} failed as well, {ago}{why}"
            )
            advice = "deploy a stack that works; its revisions: " + command(
                f"skep stack history {name}"
            )
        case UpdateState.ROLLBACK_COMPLETED if is_automatic_rollback(update):
            what = f"revision {update.revision} was given up {ago}{why}"
            if partial is not None:
                what += f"; the other services run revision {update.base_revision} again"
            elif base:
                what += f"; revision {base} runs again"
            advice = join((redeploy, differs, output))
        case _:
            return []
    findings = [Observation(about="update", what=what, advice=advice)]
    if partial is not None:
        advice = "if the earlier version can read the data: " + rollback
        findings.append(Observation(about="storage", what=partial.message, advice=advice))
    return findings


def _to(revision: int | None) -> str:
    return f" to revision {revision}" if revision else ""
