"""Removes secrets from the log lines that clients quote in errors, which often end up in CI logs.

Only managers can do this. A client does not know external or earlier values, and a node forgets a
task's secrets when it exits.

What is redacted shows what matches, so a user who can make a task log guesses could recover a
secret. Lines are therefore compared only for users who could read the task's variables anyway.
"""

from __future__ import annotations

from skep.domain.base import replace
from skep.domain.identity import Caller
from skep.domain.messages.logs import LogEvent, LogNotice, LogNoticeKind
from skep.domain.redaction import redact_each
from skep.domain.rows.objects import Secret, Task
from skep.domain.rows.users import UserRole
from skep.domain.secret_variables import variable_secrets
from skep.errors import CallError
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.services.revisions import spec_of
from skep.manager.workloads.authorization.core.permissions import check_exec, limited_user


def hide_secrets(view: View, caller: Caller | None, event: LogEvent) -> LogEvent:
    """Return an event without the secrets of its task's variables, or else without its lines."""
    if not event.lines:
        return event
    task = view.get(Task, event.task_id or "")
    values = None if task is None else _list_values(view, task)
    if task is None or values is None:
        return _omit_lines(event, "the task's revision or secrets are no longer stored")
    if values and not _may_read(view, caller, task):
        return _omit_lines(event, "you may not read the secrets of the task's variables")
    if not values:
        return event
    texts = redact_each(
        values, (line.text.decode(errors="surrogateescape") for line in event.lines)
    )
    lines = (
        replace(line, text=text.encode(errors="surrogateescape"))
        for line, text in zip(event.lines, texts, strict=True)
    )
    return replace(event, lines=tuple(lines))


def _omit_lines(event: LogEvent, reason: str) -> LogEvent:
    problem = f"{reason}, so its logs are not quoted"
    notice = LogNotice(kind=LogNoticeKind.UNREADABLE)
    return replace(event, lines=(), problem=problem, reason=problem, notice=notice)


def _may_read(view: View, caller: Caller | None, task: Task) -> bool:
    try:
        if (user := limited_user(view, caller)) is None:
            return True
        check_exec(view, user, task)
    except CallError:
        return False
    return user.role is not UserRole.VIEWER


def _list_values(view: View, task: Task) -> list[str] | None:
    """Return the secrets of a task's variables, or None if they are unknown."""
    if (spec := spec_of(view, task.service_id, task.revision)) is None:
        return None
    rows = [view.get(Secret, use.id) for use in variable_secrets(spec.task.run).values()]
    values = [row.spec.data.decode(errors="replace") for row in rows if row is not None]
    return values if len(values) == len(rows) else None
