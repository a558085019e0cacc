"""Describes restores, verifications and recoveries, for the CLI and the web UI."""

from __future__ import annotations

from skep.domain.base import SECOND_NS
from skep.domain.messages.restores import RecoveryChoice, RecoveryPlan
from skep.domain.rows.restores import Restore, RestorePart, RestoreTarget
from skep.explain.text import ago, format_time, short_id
from skep.explain.volume_recovery import name_command

CHOICES_LIMIT = 15


def describe_source(part: RestorePart) -> str:
    """Name the backup or the retained copy that a volume is restored from."""
    if part.retained is not None:
        return f"the copy retained at {format_time(part.retained.retained_at_ns)}"
    return f"backup {short_id(part.backup_id)} ({_describe_time(part.taken_at_ns)})"


def list_doubts(part: RestorePart) -> list[str]:
    """Return the warnings about a backup that is about to be restored."""
    warnings = [f"warning: this backup is suspect: {part.anomaly}"] if part.anomaly else []
    if part.is_possibly_inconsistent:
        warnings.append(
            "warning: this backup is possibly inconsistent, because a task was using the files"
        )
    return warnings


def ask_to_replace(restore: Restore) -> str:
    """Return the question that confirms a restore, or "" if it replaces no data."""
    if restore.target not in (RestoreTarget.EXISTING, RestoreTarget.LOST):
        return ""
    part = restore.parts[0]
    restarts = f", and restart {', '.join(restore.services)}" if restore.services else ""
    question = f"Replace all data in {part.display_name} with {describe_source(part)}{restarts}?"
    return f"{question} The current data will not be retained." if restore.no_retain else question


def describe_verified(restore: Restore) -> str:
    """Return what a completed verification has shown."""
    result = "passed the check" if restore.check else "can be restored"
    return f"{describe_source(restore.parts[0])} {result}"


def describe_choice(choice: RecoveryChoice) -> str:
    """Return what a choice for a recovery does, and what it loses."""
    effect = choice.effect
    if backups := choice.backups:
        names = " and ".join(f"{row.kind.value} backup {short_id(row.id)}" for row in backups)
        effect = f"restore {names} ({_describe_time(min(row.taken_at_ns for row in backups))})"
    return f"{effect}, which loses {choice.loss}" if choice.loss else effect


def format_choice(ref: str, choice: RecoveryChoice, node: str, source: str) -> str:
    """Return the command that selects a choice for a volume or service."""
    words = [name_command(ref), f"--{choice.action.value}"]
    if choice.backups:
        words.append(short_id(max(choice.backups, key=lambda row: row.taken_at_ns).id))
        words += ["--allow-empty"] if choice.empty else []
    words += ["--from", source] if source else []
    words += ["--node", node] if (node := node or choice.node) else []
    return " ".join(words)


def list_recent(plan: RecoveryPlan) -> list[RecoveryChoice]:
    """Return a plan's choices, without the older backups."""
    return [c for index, c in enumerate(plan.choices) if index < CHOICES_LIMIT or not c.backups]


def _describe_time(at_ns: int) -> str:
    return f"{format_time(at_ns)}, {ago(at_ns / SECOND_NS)}"
