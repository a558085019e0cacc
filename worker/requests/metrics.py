"""Responds to the leader's polls for live metrics."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass

from skep.domain.base import SECOND_NS, ServiceId
from skep.domain.messages.execution import TaskUsage
from skep.domain.messages.livemetrics import (
    MetricsRequest,
    MetricsResponse,
    RouterCounters,
    TaskCpu,
)
from skep.runtime.env import Env
from skep.worker.core.task import TaskMachine


@dataclass
class MetricsReader:
    """Collects a node's current counters."""

    env: Env
    tasks: Callable[[], Iterable[TaskMachine]]
    """Returns the node's tasks."""
    read_usages: Callable[[Sequence[TaskMachine]], Awaitable[Sequence[TaskUsage | None]]]
    """Returns the cumulative resource usage of each task, or None if it is unknown."""
    read_router: Callable[[tuple[ServiceId, ...]], Awaitable[RouterCounters | None]]
    """Returns the ingress router's counters, or None if they are unavailable."""

    async def read(self, request: MetricsRequest) -> MetricsResponse:
        """Return the requested counters, omitting any that cannot be read."""
        router = await self.read_router(request.service_ids) if request.service_ids else None
        task_ids = set(request.task_ids)
        machines = [
            machine
            for machine in self.tasks()
            if machine.assignment.task.id in task_ids and machine.status.is_up
        ]
        usages = await self.read_usages(machines) if machines else ()
        return MetricsResponse(
            request_id=request.request_id,
            at_ns=int(self.env.now() * SECOND_NS),
            tasks=tuple(
                TaskCpu(
                    task_id=machine.assignment.task.id,
                    cpu_ns=usage.cpu_ns,
                    received_bytes=usage.received_bytes,
                )
                for machine, usage in zip(machines, usages, strict=True)
                if usage is not None and usage.cpu_ns is not None
            ),
            router=router,
        )
