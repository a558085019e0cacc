"""An operator turns a database into a cluster, and makes the usual mistakes on the way.

Slot 1 must never leave the volume that it has written to, and no other member may start while
slot 1 still runs without `x-members`.
"""

from __future__ import annotations

import asyncio
import contextlib

from skep.client import Cluster
from skep.client.errors import ClientError
from skep.domain.base import SECOND_NS
from skep.domain.members import SLOT
from skep.domain.rows.objects import Service, Task
from skep.domain.rows.states import TaskState
from skep.domain.spec.service import (
    FailureAction,
    Placement,
    RunSpec,
    ServiceSpec,
    StackSpec,
    TaskSpec,
    UpdatePolicy,
)
from skep.domain.spec.storage import Mount, MountKind
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.services.revisions import spec_of
from tests.sim.cluster.cluster import SimCluster, errors_are_problems
from tests.sim.cluster.operator_services import Bad, with_release
from tests.sim.environment.world import World
from tests.sim.scenarios.updates import start_cluster, wait_for_services

PLAIN, PER_SLOT = "shop_data", f"shop_data-{SLOT}"
OBSERVED_S = 12.0
INTERVAL_S = 0.1


async def member_data(world: World) -> None:
    """Add `x-members` to a service that has data, with each wrong step before the right one."""
    with errors_are_problems(world):
        cluster = SimCluster(world)
        operator = _Operator(cluster, await start_cluster(cluster))
        await operator.deploy(_spec(PLAIN, has_members=False))
        for volume, replicas in ((PER_SLOT, 1), (PLAIN, 3)):
            await operator.attempt(_spec(volume, replicas))
        await operator.deploy(_spec(PLAIN))
        await operator.deploy(_spec(PLAIN, 3))
        await operator.attempt(_spec(PER_SLOT, 3))


async def failed_members(world: World) -> None:
    """Let the first members that write any data fail, with `failure_action: rollback`."""
    with errors_are_problems(world):
        cluster = SimCluster(world)
        operator = _Operator(cluster, await start_cluster(cluster))
        await operator.deploy(_spec(PLAIN, 0, has_members=False))
        await operator.attempt(with_release(_spec(PER_SLOT), "r2", Bad.LATE))


def _spec(volume: str, replicas: int = 1, *, has_members: bool = True) -> ServiceSpec:
    mount = Mount(kind=MountKind.VOLUME, source=volume, target="/data")
    # The variable makes the addition of members replace the tasks, as the hostname would.
    run = RunSpec(command=("db",), env=(("MEMBERS", str(has_members)),), mounts=(mount,))
    return ServiceSpec(
        name="shop_db",
        task=TaskSpec(run=run, placement=Placement(max_replicas_per_node=1)),
        replicas=replicas,
        has_members=has_members,
        update=UpdatePolicy(failure_action=FailureAction.ROLLBACK, monitor_ns=5 * SECOND_NS),
    )


class _Operator:
    def __init__(self, cluster: SimCluster, client: Cluster) -> None:
        self._cluster, self._client = cluster, client
        self._written = ""

    async def deploy(self, spec: ServiceSpec) -> None:
        await self._client.stacks.deploy(StackSpec(name="shop", services=(spec,)))
        await self._observe()
        await wait_for_services(self._cluster)

    async def attempt(self, spec: ServiceSpec) -> None:
        """Deploy a spec that may be rejected or fail."""
        with contextlib.suppress(ClientError):
            await self._client.stacks.deploy(StackSpec(name="shop", services=(spec,)))
        await self._observe()

    async def _observe(self) -> None:
        for _ in range(int(OBSERVED_S / INTERVAL_S)):
            await asyncio.sleep(INTERVAL_S)
            if (leader := self._cluster.leader()) is not None:
                self._check(leader.store.tables)

    def _check(self, view: View) -> None:
        world = self._cluster.world
        tasks = [task for task in view.all(Task) if task.is_wanted]
        for task in tasks:
            spec = spec_of(view, task.service_id, task.revision)
            if task.slot != 1 or spec is None or task.status.state is not TaskState.RUNNING:
                continue
            self._written = self._written or spec.task.run.mounts[0].source
            if not spec.has_members and any(other.slot > 1 for other in tasks):
                world.problem("violation: an empty member started before the one with the data")
        for service in view.all(Service):
            if self._written not in ("", service.spec.task.run.mounts[0].source):
                world.problem(f"violation: the service has left its data in {self._written}")
