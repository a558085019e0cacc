"""Selects the logs of removed tasks for a request, and the losses that concern it."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from skep.domain.logs import LogFilter, LogOrigin, LogScope
from skep.domain.messages.logs import (
    REPORTED_LOSSES_LIMIT,
    SKIPPED,
    LogNoticeKind,
    LogReport,
    MissingLogs,
    RetainedLogsRequest,
)
from skep.worker.logs.protocol import LogLoss, RetainedLog


class LogSelector:
    """Applies a request's scopes and time range."""

    def __init__(self, request: RetainedLogsRequest, lines: LogFilter) -> None:
        self._request = request
        self._lines = lines
        self.positions = dict(request.positions)
        self._found: set[int] = set()
        self._shown_services: set[str] = set()
        # A node can have thousands of logs, and a stack's revision has a scope for each service.
        self._scopes: dict[str, list[tuple[int, LogScope]]] = {}
        for index, scope in enumerate(request.scopes):
            self._scopes.setdefault(scope.service_name, []).append((index, scope))
        self.owner_ids = frozenset(id_ for scope in request.scopes for id_ in scope.owner_ids)

    def select(self, logs: Sequence[RetainedLog]) -> list[RetainedLog]:
        """Return the logs to send."""
        selected: list[RetainedLog] = []
        latest: dict[str, RetainedLog] = {}
        for log in sorted(logs, key=lambda log: log.last_line_at_ns):
            origin = log.origin
            indexes = [
                index for index, scope in self._list(origin.service_name) if scope.includes(origin)
            ]
            self._found.update(indexes)
            if not indexes or not self._overlaps(log.first_line_at_ns, log.last_line_at_ns):
                continue
            if self._request.is_latest_only and not self.is_named(origin):
                latest[origin.task_name] = log
            else:
                selected.append(log)
        selected += _drop_earlier_revisions(latest.values())
        self._shown_services = {log.origin.service_name for log in selected}
        return [log for log in selected if self.positions.get(log.origin.task_id) != SKIPPED]

    def is_named(self, origin: LogOrigin) -> bool:
        """Return whether the request names a task by its ID."""
        return any(scope.task_prefixes and scope.includes(origin) for _, scope in self._list(""))

    def has_report(self, origin: LogOrigin) -> bool:
        """Return whether `report` covers the gaps in a selected log."""
        return not (self._request.is_latest_only or self.is_named(origin))

    def report(self, losses: Sequence[LogLoss]) -> LogReport:
        """Return the report for the leader, after `select`."""
        missing = []
        for loss in losses:
            indexes = [
                index
                for index, scope in self._list(loss.service_name)
                if not scope.task_prefixes
                and loss.owner_id in scope.owner_ids
                and scope.has_version(loss.service_name, loss.first_revision, loss.last_revision)
            ]
            self._found.update(indexes)
            is_replaced = self._request.is_latest_only and loss.service_name in self._shown_services
            is_in_range = self._overlaps(loss.first_line_at_ns, loss.last_line_at_ns)
            if indexes and is_in_range and not is_replaced:
                missing.append(
                    MissingLogs(
                        owner_id=loss.owner_id,
                        service_name=loss.service_name,
                        kind=LogNoticeKind[loss.reason.name],
                        task_count=loss.task_count,
                        since_ns=loss.first_line_at_ns,
                        until_ns=loss.last_line_at_ns,
                    )
                )
        return LogReport(
            losses=tuple(missing[-REPORTED_LOSSES_LIMIT:]), found_scopes=tuple(sorted(self._found))
        )

    def _list(self, service_name: str) -> list[tuple[int, LogScope]]:
        return [*self._scopes.get(service_name, ()), *self._scopes.get("", ())]

    def _overlaps(self, first_ns: int, last_ns: int) -> bool:
        since_ns, until_ns = self._lines.since_ns, self._lines.until_ns
        return last_ns >= (since_ns or 0) and (until_ns is None or first_ns < until_ns)


def _drop_earlier_revisions(logs: Collection[RetainedLog]) -> list[RetainedLog]:
    """Keep the slots of the revision that each service ran last."""
    ordered = sorted(logs, key=lambda log: log.last_line_at_ns)
    revisions = {log.origin.service_name: log.origin.revision for log in ordered}
    return [log for log in ordered if log.origin.revision == revisions[log.origin.service_name]]
