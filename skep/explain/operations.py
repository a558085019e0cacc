"""Describes the progress and the outcome of operations."""

from __future__ import annotations

from skep.domain.rows.operations import (
    Operation,
    OperationKind,
    OperationPhase,
    OperationWait,
    WaitReason,
)
from skep.domain.tasktext import Text
from skep.explain.text import megabytes, printable, short_id

_WAITS = {
    WaitReason.OPERATION: "waiting for the {subject} (operation {id})",
    WaitReason.CAPACITY: "waiting for other {subject} to finish",
    WaitReason.BUDGET: "waiting for the disruption budget of {subject}",
    WaitReason.USER: "waiting for a user to {subject}",
    WaitReason.NODE: "waiting for node {subject}",
    WaitReason.PLACEMENT: "waiting for an eligible node",
    WaitReason.TASK_PREPARATION: "waiting for the target to prepare {subject}",
    WaitReason.TASK_HEALTH: "waiting for {subject} to become healthy",
    WaitReason.TASK_EXIT: "waiting for {subject} to exit",
    WaitReason.RUN: "waiting for {subject} to finish",
    WaitReason.UPDATE: "waiting for the update of {subject}",
    WaitReason.STORAGE: "waiting for the shared storage",
    WaitReason.RETRY: "retrying",
    WaitReason.ELECTION: "waiting for the new leader to contact the other managers",
}
_ACTIVITIES = {
    OperationKind.MOVE: "moved",
    OperationKind.BACKUP: "backed up",
    OperationKind.EXPORT: "exported",
    OperationKind.IMPORT: "imported",
    OperationKind.RESTORE: "restored",
    OperationKind.VERIFICATION: "verified",
}


def display_id(operation: Operation) -> str:
    """Return the short form of an operation's ID, which commands accept."""
    return operation.id if operation.kind.is_derived else short_id(operation.id)


def describe_activity(kind: OperationKind) -> str:
    """Return the words that complete "the volume is being", such as "moved"."""
    return _ACTIVITIES.get(kind, f"used by a {kind.value}")


def describe_wait(wait: OperationWait | None) -> str:
    """Return what an operation is waiting for, or "" if it is not waiting."""
    if wait is None:
        return ""
    standard = _WAITS[wait.reason].format(subject=wait.subject, id=short_id(wait.operation_id))
    if wait.detail and wait.reason is WaitReason.RETRY:
        return printable(f"{standard}: {wait.detail}")
    return printable(wait.detail or standard)


def describe_status(operation: Operation) -> str:
    """Return the details that go with an operation's phase, in one line. They may be empty."""
    if operation.is_finished:
        return _join(operation.error, operation.warning)
    done, total = operation.done_bytes, operation.total_bytes
    progress = f"{megabytes(done)} of {megabytes(total)}" if total else megabytes(done)
    canceled = f"canceled by {operation.canceled_by}" if operation.canceled_by else ""
    wait = describe_wait(operation.waiting_for)
    return _join(operation.error or canceled, wait or (progress if done else ""))


def describe_progress(operation: Operation) -> str:
    """Return an operation's title, phase and status in one line."""
    parts = printable(operation.title), operation.phase.value, describe_status(operation)
    return ": ".join(filter(None, parts))


def describe_failure(operation: Operation) -> str:
    """Return the error message for an operation that has failed or was canceled."""
    verb = "failed" if operation.phase is OperationPhase.FAILED else "has stopped"
    return f"the {printable(operation.title)} {verb}: {describe_status(operation)}"


def _join(*texts: Text) -> str:
    return "; ".join(printable(line) for text in texts for line in str(text).splitlines() if line)
