"""A service that writes to its container is redeployed repeatedly on a node with a small disk.

The disk must never fill up. Then a task fills it completely and crashes while the agent is down.
The restarted agent cannot save its state, but must still free the space and run the service again.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Sequence
from dataclasses import dataclass, field

from skep.domain.base import SECOND_NS, TaskId, replace
from skep.domain.rows.nodes import NodeDescription
from skep.domain.spec.service import (
    PROCESS,
    Placement,
    RunSpec,
    ServiceSpec,
    TaskSpec,
    UpdatePolicy,
)
from skep.runtime.env import Env
from skep.runtime.pressure import DEFAULT_DISK_PERCENT, DiskUsage
from skep.worker.adapters.reclaimer import Leftovers, Reclaimer
from skep.worker.agent.agent import Agent
from skep.worker.core.diskspace import DiskCondition
from tests.sim.cluster.cluster import SimCluster, errors_are_problems
from tests.sim.cluster.machine import Worker
from tests.sim.cluster.operator_services import with_release
from tests.sim.environment.world import Violation, World
from tests.sim.scenarios.returning_nodes import inject_fault
from tests.sim.scenarios.updates import start_cluster, wait_for_services

DISK_BYTES = 200 << 20
TASK_BYTES = 45 << 20
DEPLOYS = 6
RECOVERED_WITHIN_S = 30.0


@dataclass
class SmallDisk:
    """One worker's disk. Implements `TaskLeftovers`.

    Each started task uses `TASK_BYTES`, unless `grown` overrides its size.
    """

    worker: Worker
    data_paths: tuple[str, ...] = ("/disk",)
    grown: dict[TaskId, int] = field(default_factory=dict)
    reclaimed: set[TaskId] = field(default_factory=set)

    def size_of(self, task_id: TaskId) -> int:
        task = self.worker.host.find(task_id)
        if task is None or task.started is None or task_id in self.reclaimed:
            return 0
        return self.grown.get(task_id, TASK_BYTES)

    @property
    def used_bytes(self) -> int:
        return min(sum(map(self.size_of, self.worker.host.all_held())), DISK_BYTES)

    async def measure(self, paths: Sequence[str]) -> list[DiskUsage]:
        return [DiskUsage(path, 1, self.used_bytes, DISK_BYTES - self.used_bytes) for path in paths]

    async def reclaim(
        self, task_id: TaskId, min_bytes: int = 0, scratch_volumes: tuple[str, ...] = ()
    ) -> bool:
        if task_id in self.worker.host.running():
            self.worker.world.problem(f"violation: running task {task_id} is reclaimed")
        if self.size_of(task_id) < max(min_bytes, 1):
            return False
        self.reclaimed.add(task_id)
        self.worker.agent.disk.behavior.is_full = self.used_bytes == DISK_BYTES
        return True

    async def remove_rotated_logs(self) -> AsyncGenerator[TaskId]:
        for task_id in tuple[TaskId, ...]():
            yield task_id

    def equip(self, env: Env, agent: Agent, description: NodeDescription) -> None:
        def describe(condition: DiskCondition) -> None:
            problem, warning = condition.problem, condition.warning
            agent.update_description(
                replace(description, disk_problem=problem, disk_warning=warning)
            )

        leftovers = Leftovers(self.data_paths, {PROCESS: self}, lambda: agent.view.core)
        Reclaimer(env, leftovers, self.measure, DEFAULT_DISK_PERCENT).start(describe)


async def disk_pressure(world: World) -> None:
    """Redeploy on a small disk, then fill the disk and check that the agent recovers."""
    with errors_are_problems(world):
        cluster = SimCluster(world)
        worker = world.rng("disk pressure").choice(cluster.workers)
        disk = SmallDisk(worker)
        worker.equip = disk.equip
        client = await start_cluster(cluster)
        spec = ServiceSpec(
            name="web",
            task=TaskSpec(
                run=RunSpec(command=("web",), stop_grace_ns=SECOND_NS),
                placement=Placement(constraints=(f"node.hostname == {worker.name}",)),
            ),
            update=UpdatePolicy(monitor_ns=2 * SECOND_NS),
        )
        await client.services.create(spec)
        await wait_for_services(cluster)
        for number in range(DEPLOYS):
            await client.services.update("web", with_release(spec, str(number)))
            await _wait_for_start(cluster, number + 2)
            if disk.used_bytes == DISK_BYTES:
                raise Violation(f"finished tasks have filled the disk of {worker.name}")
            await wait_for_services(cluster)
    # From here on, the agent logs errors because it cannot save its state.
    restart_agent = inject_fault(world, worker.agent, "kill")
    (task_id,) = worker.host.running()
    disk.grown[task_id] = DISK_BYTES
    worker.agent.disk.behavior.is_full = True
    worker.host.crash(task_id)
    restart_agent()
    await _wait_for_start(cluster, DEPLOYS + 2)
    await wait_for_services(cluster)


async def _wait_for_start(cluster: SimCluster, starts: int) -> None:
    await cluster.world.eventually(
        "web starts again", lambda: cluster.starts["web.1"] >= starts, within_s=RECOVERED_WITHIN_S
    )
