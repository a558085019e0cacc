"""Removes secrets from the log lines that clients quote in errors, which often end up in CI logs.

Only managers can do this. A client does not know external or earlier values, and a node forgets a
task's secrets when it exits.
"""

from __future__ import annotations

from skep.domain.base import replace
from skep.domain.messages.logs import LogEvent, LogNotice, LogNoticeKind
from skep.domain.redaction import redact_each
from skep.domain.rows.objects import Secret, Task
from skep.domain.secret_variables import variable_secrets
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.services.revisions import spec_of


def hide_secrets(view: View, event: LogEvent) -> LogEvent:
    """Return an event without the secrets of its task's variables, or else without its lines."""
    values = _list_values(view, event.task_id or "") if event.lines else []
    if values is None:
        problem = "the task's revision or secrets are no longer stored, so its logs are not quoted"
        notice = LogNotice(kind=LogNoticeKind.UNREADABLE)
        return replace(event, lines=(), problem=problem, reason=problem, notice=notice)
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


def _list_values(view: View, task_id: str) -> list[str] | None:
    """Return the secrets of a task's variables, or None if they are unknown."""
    task = view.get(Task, task_id)
    if task is None or (spec := spec_of(view, task.service_id, task.revision)) is None:
        return None
    rows = [view.get(Secret, use.id) for use in variable_secrets(spec.task.run).values()]
    values = [row.spec.data.decode(errors="replace") for row in rows if row is not None]
    return values if len(values) == len(rows) else None
