"""Diagnoses why a stack has not converged, based on the diagnoses of its services."""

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
    """The diagnosis of a stack."""

    stack: str
    is_well: bool
    summary: str
    findings: tuple[Finding, ...] = ()
    """Findings about the stack's update and about services that are waiting for other services."""
    services: tuple[Story, ...] = ()
    """Diagnoses of the services that cause the problem."""


def explain(
    whole: StackView, stories: Iterable[Story], now_ns: int = 0, at: str = ""
) -> StackStory:
    """Diagnose a stack from the diagnoses of its services.

    Args:
        view: The stack and its status.
        diagnoses: The diagnosis of each service.
        now_ns: The wall-clock time at which the objects were read.
        cli_flags: Flags to append to suggested commands.
    """
    stack = whole.stack
    findings = [] if stack.update is None else _update(stack, stack.update, now_ns)
    is_rolled_back = stack.update is not None and is_automatic_rollback(stack.update)
    retained = stack.update.partial.services if stack.update and stack.update.partial else ()
    waiting = sorted(waiting_reasons(whole).items())
    findings += [Observation(about=name, what=what) for name, what in waiting]
    unhealthy = [
        diagnosis
        for diagnosis in stories
        if not diagnosis.is_well
        and diagnosis.service not in whole.waiting
        # The stack's finding already reports the rollback.
        and not (
            is_rolled_back
            and diagnosis.service not in retained
            and all(finding.about == "update" for finding in diagnosis.findings)
        )
    ]
    summary = f"{stack.name}: revision {stack.revision}, {_counts(whole)}"
    if whole.waiting and whole.causes:
        summary += f"; blocked by {' and '.join(whole.causes)}"
    return StackStory(
        stack=stack.name,
        is_well=not findings and not unhealthy,
        summary=summary,
        findings=with_context(findings, at),
        services=tuple(unhealthy),
    )


def lines_of_stack(story: StackStory) -> list[str]:
    """Format a stack's diagnosis as lines of text."""
    stack_part = Story(
        service="", is_well=story.is_well, summary=story.summary, findings=story.findings
    )
    return [*lines(stack_part), *(line for service in story.services for line in lines(service))]


def _counts(whole: StackView) -> str:
    names = {view.service.name for view in whole.services}
    # Include services that have not been created yet.
    total = len(names.union(spec.name for spec in whole.stack.spec.services))
    converged = sum(map(is_settled, whole.services))
    return f"{converged} of {total} services converged" if total else "no services"


def _update(stack: Stack, update: StackUpdate, now_ns: int) -> list[Observation]:
    """Return findings for the progress or failure of a stack's update."""
    name, reason = stack.name, joined("", failure(update))
    ago = f"{span(now_ns - (update.ended_ns or update.started_ns))} ago"
    elapsed = span(now_ns - update.started_ns)
    partial = update.partial
    base = update.base_revision if partial is None else partial.rollback_to
    line = f"skep stack rollback {name} --to {base}"
    rollback = command(line, "rollback-stack", name, revision=str(base))
    rollback_advice = "to roll back: " + rollback if base else Advice()
    diff_advice = "see what changed: " + command(f"skep stack diff {name}")
    logs_advice = "check the logs: " + logs_command(update.failed) if update.failed else Advice()
    redeploy = "fix the problem and deploy the stack again"
    match update.state:
        case UpdateState.UPDATING:
            what = f"updating to revision {update.revision} for {elapsed}"
            advice = rollback_advice
        case UpdateState.PAUSED:
            what = (
                f"update to revision {update.revision} paused {ago}{reason}; manual action required"
            )
            advice = join((redeploy, rollback_advice, logs_advice))
        case UpdateState.ROLLBACK_STARTED:
            what = (
                f"revision {update.revision} failed{reason}; rolling back{_to(base)} for {elapsed}"
            )
            advice = as_advice("no action needed")
        case UpdateState.ROLLBACK_PAUSED:
            what = f"rollback from revision {update.revision}{_to(base)} also failed {ago}{reason}"
            advice = "deploy a working stack; list the revisions: " + command(
                f"skep stack history {name}"
            )
        case UpdateState.ROLLBACK_COMPLETED if is_automatic_rollback(update):
            what = f"revision {update.revision} failed {ago}{reason}"
            if partial is not None:
                what += f"; the other services were rolled back to revision {update.base_revision}"
            elif base:
                what += f"; rolled back to revision {base}"
            advice = join((redeploy, diff_advice, logs_advice))
        case _:
            return []
    findings = [Observation(about="update", what=what, advice=advice)]
    if partial is not None:
        advice = "if the earlier version can read the data: " + rollback
        findings.append(Observation(about="storage", what=partial.message, advice=advice))
    return findings


def _to(revision: int | None) -> str:
    return f" to revision {revision}" if revision else ""
