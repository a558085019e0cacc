"""Defers the connection holder until a service needs it, so that other nodes never load it."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from skep.domain.base import ServiceId, TaskId
from skep.domain.messages.endpoints import ServiceEndpoints
from skep.domain.messages.netproxy_errors import NetproxyError
from skep.netproxy.core.dataplane import AttachResult
from skep.netproxy.core.deltamap import changed
from skep.netproxy.core.holding import Holder, LocalTask
from skep.netproxy.core.snapshot import ClusterSnapshot
from skep.netproxy.network.core.attachments import Attachments


class LazyHolder:
    """Calls `create` for the first service that can sleep, and then delegates to the result."""

    def __init__(self, attached: Attachments, results: Mapping[TaskId, AttachResult]) -> None:
        self.create: Callable[[], Holder] | None = None
        self._attached = attached
        self._results = results
        self._holder: Holder | None = None
        self._services: Mapping[ServiceId, ServiceEndpoints] = {}

    @property
    def errors(self) -> tuple[NetproxyError, ...]:
        return () if self._holder is None else self._holder.errors

    async def divert(self, snapshot: ClusterSnapshot) -> ClusterSnapshot:
        before, self._services = self._services, snapshot.services
        if self._holder is None:
            touched = map(snapshot.services.get, changed(before, snapshot.services))
            if self.create is None or not any(service and service.sleep for service in touched):
                return snapshot
            self._holder = self.create()
        snapshot = await self._holder.divert(snapshot)
        await self.sync_tasks()
        return snapshot

    async def sync_tasks(self) -> None:
        """Pass the currently attached tasks to the holder."""
        if self._holder is not None:
            tasks = {
                task_id: LocalTask(attached.request, self._results[task_id].namespace)
                for task_id, attached in self._attached.by_task.items()
                if task_id in self._results
            }
            await self._holder.set_tasks(tasks)
