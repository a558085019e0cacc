"""Retained logs: whose they are, how much a node keeps, and how they are filtered."""

from __future__ import annotations

from skep.domain.base import SECOND_NS, ServiceId, StackId, Struct, TaskId


class LogRetention(Struct, frozen=True, kw_only=True):
    """How much of the logs of removed tasks each node keeps. Zero in either field keeps none."""

    max_age_ns: int = 7 * 24 * 3600 * SECOND_NS
    """Measured from when the node retained the log."""
    max_size_bytes: int = 1024**3
    """The compressed size of all retained logs on one node."""


class LogOrigin(Struct, frozen=True, kw_only=True):
    """The task that wrote a retained log. It outlives the task's row."""

    task_id: TaskId
    task_name: str
    service_id: ServiceId
    service_name: str
    stack_id: StackId | None = None
    revision: int = 0
    """The revision of the service."""
    user: str = ""
    """The account that is charged for the log's size; see `Principal.user`."""
    has_failed: bool = False
    finished_at_ns: int = 0
    """When the task finished, or 0 if that is unknown. It tells crash loops apart."""

    @property
    def owner_id(self) -> str:
        """The ID of the row that grants access to the log, and whose removal deletes it."""
        return self.stack_id or self.service_id


class LogFilter(Struct, frozen=True, kw_only=True):
    """Selects log lines."""

    pattern: str = ""
    """A regular expression in RE2 syntax that must match part of the line."""
    since_ns: int | None = None
    """Wall time of the oldest line."""
    until_ns: int | None = None
    """Wall time before which lines must have been written."""


class LogScope(Struct, frozen=True, kw_only=True):
    """Selects retained logs. Nodes search by it, and the leader validates their results by it."""

    owner_ids: tuple[str, ...]
    """The owners that the reader is authorized for; see `LogOrigin.owner_id`."""
    service_name: str = ""
    """Empty for all services."""
    revisions: tuple[int, ...] = ()
    """Empty for all revisions."""
    task_prefixes: tuple[str, ...] = ()
    """Prefixes of task IDs. Empty for all tasks."""

    def has_version(self, service_name: str, first_revision: int, last_revision: int) -> bool:
        """Return whether the scope has any of these revisions of a service, whoever owns it."""
        return self.service_name in ("", service_name) and (
            not self.revisions
            or any(first_revision <= number <= last_revision for number in self.revisions)
        )

    def includes(self, origin: LogOrigin) -> bool:
        """Return whether the scope has a task's log."""
        return (
            origin.task_id.startswith(self.task_prefixes or "")
            and self.has_version(origin.service_name, origin.revision, origin.revision)
            and origin.owner_id in self.owner_ids
        )
