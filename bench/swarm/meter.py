"""Random metrics for simulated workers, with as many samples as a busy node has."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from random import Random

from skep.domain.ingress import is_router
from skep.domain.messages.history import MEASURES, VIRTUAL_IP_SERIES, Sample, Subject
from skep.domain.messages.livemetrics import MetricsRequest, MetricsResponse, RouterCounters
from skep.worker.core.task import TaskMachine

# Enough that the values in one report rarely repeat, because managers compress reports.
VALUES_PER_SUBJECT = 4096


@dataclass
class SimulatedMeter:
    """Samples a node, its tasks, one port of each of their services, and its router's hosts."""

    rng: Random
    tasks: Callable[[], Iterable[TaskMachine]]
    routes: Sequence[tuple[str, str]]
    """The service and host of each route in the cluster."""

    async def read(self) -> tuple[Sample, ...]:
        """Return one batch of samples for the metrics history."""
        running = [machine.assignment for machine in self.tasks() if machine.status.is_up]
        slots = {(item.task.service_name, item.task.slot_name) for item in running}
        routes = self.routes if any(is_router(item.spec) for item in running) else ()
        return (
            self._sample(Subject.NODE, "", ""),
            *(self._sample(Subject.TASK, *slot) for slot in slots),
            *(self._sample(Subject.PORT, service, VIRTUAL_IP_SERIES) for service in dict(slots)),
            *(self._sample(Subject.HOST, *route) for route in routes),
        )

    def _sample(self, subject: Subject, service: str, name: str) -> Sample:
        values = _list_values(subject)[int(self.rng.random() * VALUES_PER_SUBJECT)]
        return Sample(subject=subject, service=service, name=name, values=values)


@functools.cache
def _list_values(subject: Subject) -> list[tuple[float, ...]]:
    rng = Random(0)
    return [tuple(rng.random() for _ in MEASURES[subject]) for _ in range(VALUES_PER_SUBJECT)]


async def read_counters(request: MetricsRequest) -> MetricsResponse:
    """Respond to the leader's poll like a router that has served no requests."""
    router = RouterCounters(epoch="1") if request.service_ids else None
    return MetricsResponse(request_id=request.request_id, router=router)
