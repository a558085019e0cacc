"""Messages that are part of the protocol because another component parses them.

Messages are for users, and code must not depend on their wording. The ones here are the exception:
Skep 0.2.0 sends, stores or parses them without a structured equivalent, so they must not be
reworded. New information belongs in a field or in `CallError.details`, not here.
"""

from __future__ import annotations

import re

# Task status messages.

NEVER_STARTED_MESSAGE = "never started"
"""Status message of a task that was shut down before it started."""

PREPARED_MESSAGE = "prepared"
STARTED_MESSAGE = "started"
HEALTHY_MESSAGE = "healthy"
STOPPED_MESSAGE = "stopped"
FINISHED_MESSAGE = "finished"

FIXED_TASK_MESSAGES = frozenset(
    {
        NEVER_STARTED_MESSAGE,
        PREPARED_MESSAGE,
        STARTED_MESSAGE,
        HEALTHY_MESSAGE,
        STOPPED_MESSAGE,
        FINISHED_MESSAGE,
    }
)
"""Status messages that contain no task data, so managers show them to every user."""

EXIT_CODE = "exit code"
"""Precedes the exit code in the reason that an engine records for a task's exit."""

ENGINE_SHUTDOWN = "without live-restore"
"""Part of the error of a task that was stopped from outside, or by a shutdown of its engine."""


def mentions_exit_code(error: str, exit_code: int) -> bool:
    """Return whether a task's error already includes its exit code."""
    return EXIT_CODE in error or str(exit_code) in error


def with_attempts(error: str, attempts: int) -> str:
    """Append the number of attempts to the error of a task that could not be started."""
    return f"{error} (tried {attempts} times)"


def without_attempts(error: str) -> str:
    """Return a task's error without the suffix that `with_attempts` adds."""
    return error.partition(" (tried ")[0]


# Netproxy errors.

ALL_PORTS = "published ports"
"""Subject of errors that affect all published ports of a node. No service name contains a space."""

PORT_IN_USE = "Address already in use"
"""Follows "port N: " when another process on the node has bound the port."""

PORT_KEPT = "kept free for a program of this node that had it before"
"""Follows "port N: " when the port is reserved for a process that had bound it earlier."""

_PORT = re.compile(rf"\bport (\d{{1,5}})\b(?:: ({PORT_IN_USE}|{PORT_KEPT}))?")


def parse_port_error(error: str) -> tuple[list[str], bool]:
    """Return the ports in a netproxy error, and whether another process holds them.

    The error names each affected port as "port N". If any are held, only those are returned.
    """
    matches = _PORT.findall(error)
    held = [number for number, reason in matches if reason]
    return sorted(held or [number for number, _ in matches], key=int), bool(held)


def split_subject(message: str) -> tuple[str, str]:
    """Split "SUBJECT: TEXT" into its two parts. The text is empty if there is no separator.

    The subject of a netproxy error is a service name or `ALL_PORTS`. The subject of a validation
    error is the path of the invalid field; see `skep.errors.refuse`.
    """
    subject, _, text = message.partition(": ")
    return subject, text


# Node descriptions.


def split_attribute(attribute: str) -> tuple[str, str]:
    """Split a "STATE" or "STATE: REASON" node attribute into the state and the reason."""
    state, _, reason = attribute.partition(":")
    return state.strip(), reason.strip()


def without_advice(problem: str) -> str:
    """Return the first part of a node's "PROBLEM; ADVICE" disk problem."""
    return problem.partition(";")[0]


# API errors.

TRY_AGAIN = "; try again"
"""Suffix of a manager's temporary errors. Clients remove it after they have retried."""

_NOT_CONNECTED = "is not connected"


def node_not_connected(node_name: str) -> str:
    """Return the error for a request to a node that has no session with the leader."""
    return f"node {node_name} {_NOT_CONNECTED}"


def is_node_not_connected(message: str) -> bool:
    """Return whether an error was produced by `node_not_connected`."""
    return message.endswith(_NOT_CONNECTED)


def is_transport_error(message: str, address: str) -> bool:
    """Return whether an error comes from the connection to `address` rather than from a handler.

    Transport errors start with the address, even if a manager forwards them.
    """
    return message.startswith((f"{address}:", f"{address} "))


# Logs.

_LOGS_UNAVAILABLE = re.compile(r"(.+?): the (?:rest of the )?output of \S+ can't be had")


def legacy_log_problem_reason(problem: str) -> str:
    """Return the reason in a 0.2.0 manager's error about one task's logs, or "" for other errors.

    Later managers send it as `LogEvent.reason`.
    """
    match = _LOGS_UNAVAILABLE.fullmatch(problem)
    return match[1] if match else ""


# Chart annotations.


def revision_annotation(revision: int, reason: str | None = None) -> str:
    """Return the stored annotation text for a rollout or a rollback."""
    return f"revision {revision}" if reason is None else f"revision {revision}: {reason}"


def annotated_revision(text: str) -> str:
    """Return the "revision N" part of a `revision_annotation`."""
    return text.partition(":")[0]


def is_data_unavailable(error: str, down_nodes: list[str]) -> bool:
    """Return whether a scheduling error reports data that is lost, or on one of these nodes."""
    if re.search("was lost with node|predates the cluster restore|which no longer exists", error):
        return True
    return any(name in down_nodes for name in re.findall(r" is on node ([\w.-]+)", error))
