"""Tells nodes which owners of their retained logs still exist.

A node queries only the owners of tasks that it was assigned, and IDs are never reused. A leader
that has the node's position in its history therefore knows that a missing owner was removed. Other
leaders must not respond; see `skep.manager.orchestration.dispatcher.core.ahead`.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field

from skep.domain.logs import LogRetention
from skep.domain.messages.session import LogDirective
from skep.domain.rows.objects import Cluster, Service
from skep.domain.rows.stacks import Stack
from skep.manager.database.store.core.command import Change
from skep.manager.database.store.core.tables import View


def owner_exists(view: View, owner_id: str) -> bool:
    """Return whether a stack or service exists, and is not being removed."""
    row = view.get(Stack, owner_id) or view.get(Service, owner_id)
    return row is not None and not row.is_removing


def affects_logs(change: Change) -> bool:
    """Return whether a change removes a possible owner of logs, or changes their limits."""
    row, old = change.row, change.old
    if isinstance(row, Stack | Service):
        return row is old or row.is_removing
    return (
        isinstance(row, Cluster)
        and isinstance(old, Cluster)
        and row.log_retention != old.log_retention
    )


@dataclass
class LogOwners:
    """The existing owners that a node has queried in one session, and the limits that it knows."""

    _watched: set[str] = field(default_factory=set)
    _retention: LogRetention | None = None

    def query(self, view: View, owner_ids: Iterable[str]) -> LogDirective:
        """Return the response to a query, and watch the owners that exist."""
        exists = {owner_id: owner_exists(view, owner_id) for owner_id in owner_ids}
        existing = tuple(owner_id for owner_id in exists if exists[owner_id])
        removed = tuple(owner_id for owner_id in exists if not exists[owner_id])
        self._watched.update(existing)
        self._watched.difference_update(removed)
        self._retention = next((row.log_retention for row in view.all(Cluster)), LogRetention())
        return LogDirective(retention=self._retention, existing=existing, removed=removed)

    def update(self, view: View, changed_ids: set[str]) -> LogDirective | None:
        """Return the directive to send after rows have changed, or None if there is none."""
        if (previous := self._retention) is None:
            return None
        directive = self.query(view, sorted(changed_ids & self._watched))
        return directive if directive.removed or directive.retention != previous else None
