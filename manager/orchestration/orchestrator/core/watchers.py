"""Tracks which members of a group need a pass when another member changes."""

from __future__ import annotations

from collections.abc import Container, Sequence

from skep.domain.base import ServiceId
from skep.domain.messages.control import WatchAction
from skep.domain.rows.objects import Service, Task
from skep.manager.database.store.core.command import Change
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.orchestrator.core.slots import is_progressing
from skep.manager.orchestration.services.group_rules import group_of


class Watchers:
    """An index of the services that the last pass over each service has read."""

    def __init__(self) -> None:
        self._watched: dict[ServiceId, Sequence[ServiceId]] = {}
        self.by_service: dict[ServiceId, dict[ServiceId, None]] = {}
        """The watchers of each service that has any."""

    def watch(self, watcher: ServiceId, services: Sequence[ServiceId]) -> None:
        """Replace the services that a service watches."""
        for service_id in self._watched.pop(watcher, ()):
            del self.by_service[service_id][watcher]
            if not self.by_service[service_id]:
                del self.by_service[service_id]
        for service_id in services:
            self.by_service.setdefault(service_id, {})[watcher] = None
        if services:
            self._watched[watcher] = services

    def list_for_task(self, change: Change, settled: Container[ServiceId]) -> list[ServiceId]:
        """Return the watchers of a task. Those that are settled ignore its normal progress."""
        task, old = change.row, change.old
        assert isinstance(task, Task), task
        is_routine = (
            change.action is WatchAction.UPDATE
            and isinstance(old, Task)
            and is_progressing(old)
            and is_progressing(task)
            and not task.status.error
            and task.role is old.role
        )
        watchers = self.by_service[task.service_id]
        return [watcher for watcher in watchers if not (is_routine and watcher in settled)]

    def list_for_service(self, view: View, service: Service) -> list[ServiceId]:
        """Return the former and the current members of a changed service's group."""
        group = group_of(view, service)
        rows = (view.named(Service, name) for name in (() if group is None else group.members))
        return [*self.by_service.get(service.id, ()), *(row.id for row in rows if row)]
