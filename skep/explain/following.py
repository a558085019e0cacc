"""Describes stacks that follow a Git repository. Import it only if there is such a stack."""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

from skep.domain.messages.git import UnfollowStackResponse
from skep.domain.rows.git import GitSpec, GitState, GitView
from skep.explain.advice import command
from skep.explain.services import Observation, render_findings
from skep.explain.stack_diagnosis import StackDiagnosis
from skep.explain.text import format_duration, join_names, printable

SUBJECT = "git"
"""The subject of the findings about following."""
PRIVILEGED_WARNING = "everyone who can push to it gets admin permissions on this cluster"

_STATES = {
    GitState.FOLLOWING: ("good", "Following"),
    GitState.DEPLOYING: ("busy", "Deploying"),
    GitState.PAUSED: ("busy", "Paused"),
    GitState.AWAITING_RESUME: ("busy", "Awaiting resume"),
    GitState.POLL_FAILED: ("bad", "Poll failed"),
    GitState.POLL_OVERDUE: ("bad", "Poll overdue"),
    GitState.RETRYING: ("bad", "Retrying"),
    GitState.REJECTED: ("bad", "Commit rejected"),
    GitState.FAILED: ("bad", "Release failed"),
}


def describe_state(view: GitView) -> tuple[str, str]:
    """Return the severity class ("good", "busy" or "bad") and the title of a state."""
    return _STATES[view.state]


def has_problem(view: GitView) -> bool:
    """Return whether a stack cannot keep up with its repository, other than by a user's choice."""
    return describe_state(view)[0] == "bad"


def is_interrupted(view: GitView) -> bool:
    """Return whether following has a problem or is paused."""
    return view.state not in (GitState.FOLLOWING, GitState.DEPLOYING)


def short_reference(view: GitView | GitSpec) -> str:
    """Return the name of the branch or tag, such as "main"."""
    return view.reference.split("/", 2)[-1]


def describe_source(view: GitView | GitSpec) -> str:
    """Return text such as "branch main of https://example.org/shop.git"."""
    kind = "tag" if view.reference.startswith("refs/tags/") else "branch"
    return printable(f"{kind} {short_reference(view)} of {view.url}")


def describe_unfollowed(response: UnfollowStackResponse) -> list[str]:
    """Describe what has been removed when a stack stopped following its repository."""
    lines = [f"no longer following {response.url}; no service was changed"] if response.url else []
    if response.is_key_removed:
        lines.append("removed the age key, because the stack does not exist")
    return lines


def short_commit(commit: str) -> str:
    """Abbreviate a commit as the history does."""
    return commit[:7]


def summarize(view: GitView, now_ns: int) -> str:
    """Describe what a stack follows, its deployed commit and its last successful poll."""
    commit, polled_at_ns = short_commit(view.deployed_commit), view.polled_at_ns
    age = "none" if polled_at_ns is None else f"{format_duration(now_ns - polled_at_ns)} ago"
    state = "" if view.state is GitState.FOLLOWING else f" ({describe_state(view)[1].lower()})"
    return (
        f"follows {describe_source(view)}{state}; deployed commit: {commit or 'none'}; "
        f"last successful poll: {age}"
    )


def list_messages(view: GitView) -> list[str]:
    """Return the explanations of a stack's state, in a form that needs no title."""
    messages = list(map(str, view.messages))
    if view.state is GitState.POLL_FAILED:
        messages[0] = f"cannot poll the repository: {messages[0]}"
    elif view.state is GitState.PAUSED:
        messages[0] = f"deploys from Git are {messages[0]}"
    elif view.state is GitState.AWAITING_RESUME:
        messages[0] = f"deploys from Git are waiting, because {messages[0]}"
    return messages


def list_warnings(views: Iterable[GitView]) -> list[str]:
    """Return why stacks are not keeping up. Stacks with the same error share a line."""
    stacks: dict[str, list[str]] = {}
    for view in filter(is_interrupted, views):
        for message in list_messages(view):
            stacks.setdefault(message, []).append(view.stack)
    return [f"{join_names(names)}: {message}" for message, names in stacks.items()]


def list_notes(view: GitView, now_ns: int) -> list[str]:
    """Return the lines to print below a table about one stack."""
    warnings = [f"skep: warning: {warning}" for warning in list_warnings([view])]
    if view.state is GitState.FOLLOWING:
        warnings += (f"skep: from the last deploy: {text}" for text in list_messages(view))
    return [f"{view.stack} {summarize(view, now_ns)}", *warnings]


def extend_diagnosis(
    diagnosis: StackDiagnosis, view: GitView, now_ns: int, cli_flags: str
) -> StackDiagnosis:
    """Add what a stack follows to its diagnosis, and why it is not keeping up."""
    messages = list_messages(view) if is_interrupted(view) else []
    findings = render_findings((_to_finding(view, message) for message in messages), cli_flags)
    return msgspec.structs.replace(
        diagnosis,
        is_healthy=diagnosis.is_healthy and not has_problem(view),
        summary=f"{diagnosis.summary}; {summarize(view, now_ns)}",
        findings=(*diagnosis.findings, *findings),
    )


def _to_finding(view: GitView, message: str) -> Observation:
    """Separate the command at the end of a message, so that it gets the user's flags."""
    problem, _, advice = message.rpartition("; ")
    for line in (f"skep stack follow {view.stack}", "skep cluster resume"):
        if problem and advice.endswith(f": {line}"):
            steps = advice.removesuffix(line) + command(line)
            return Observation(subject=SUBJECT, message=problem, advice=steps)
    return Observation(subject=SUBJECT, message=message)
