"""A model of the load on autoscaled services, which checks that they scale down only if it fits."""

from __future__ import annotations

from collections import defaultdict

from skep.domain.base import SECOND_NS, TaskId
from skep.domain.checks.autoscale import cpu_target
from skep.domain.messages.execution import QueueJob
from skep.domain.rows.objects import Service, Task
from skep.errors import Rejected
from tests.sim.cluster.cluster import SimCluster
from tests.sim.cluster.lifecycle import read_tables

TOO_FEW = "was scaled down below its load"
STEP_S = 0.25
# The autoscaler's period and averaging window, after which it must know about a higher load.
NOTICED_S = 40.0


class Load:
    """Provides the workers' CPU counters and queue lengths. Create it before they boot.

    Attributes:
        cpus: The CPUs that each service uses in total. Its serving tasks share them evenly.
        queues: The length of each queue, by URL. Other URLs cannot be read.
    """

    def __init__(self, cluster: SimCluster) -> None:
        self.cpus: dict[str, float] = {}
        self.queues: dict[str, int] = {}
        self._cluster = cluster
        self._used_ns: defaultdict[TaskId, int] = defaultdict(int)
        self._needed: defaultdict[str, list[float]] = defaultdict(list)
        self._checked: set[object] = set()
        for worker in cluster.workers:
            worker.read_cpu_ns = lambda machine: self._used_ns[machine.assignment.task.id]
            worker.read_queue = self._read_queue
        self._step()

    async def _read_queue(self, job: QueueJob) -> int:
        if job.spec.url not in self.queues:
            raise Rejected("connection refused")
        return self.queues[job.spec.url]

    def _step(self) -> None:
        workers, leader = self._cluster.workers, self._cluster.leader()
        running = (row.task for worker in workers for row in worker.host.assignments())
        loaded = (task for task in running if task.service_name in self.cpus)
        rows = (read_tables(self._cluster).get(Task, task.id) for task in loaded)
        # A lost task keeps working. One that is starting or has been told to stop gets no work.
        serving = [task for task in rows if task and task.is_wanted and task.is_available]
        for name, cpus in self.cpus.items():
            tasks = [task for task in serving if task.service_name == name]
            for task in tasks:
                self._used_ns[task.id] += int(cpus / len(tasks) * STEP_S * SECOND_NS)
        for service in leader.store.tables.all(Service) if leader else ():
            self._check(service)
        self._cluster.world.after(STEP_S, self._step)

    def _check(self, service: Service) -> None:
        world, policy = self._cluster.world, service.spec.autoscale
        if policy is None:
            return
        if not policy.min_replicas <= service.spec.replicas <= policy.max_replicas:
            world.problem(f"violation: {service.name} has left its autoscaling range")
        needed = self.cpus.get(service.name, 0.0) / (cpu_target(service.spec) or float("inf"))
        if (queue := policy.queue) is not None:
            needed = max(needed, self.queues.get(queue.url, float("inf")) / queue.target)
        recent = self._needed[service.id]
        recent.append(needed)
        del recent[: -int(NOTICED_S / STEP_S)]
        for decision in service.autoscale.decisions if service.autoscale else ():
            is_new = (service.id, decision) not in self._checked
            self._checked.add((service.id, decision))
            if is_new and decision.to_replicas < min(decision.from_replicas, *recent):
                world.problem(f"violation: {service.name} {TOO_FEW}: {decision}")
