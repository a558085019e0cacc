"""Services scale to zero, and are woken by connections and by operations.

No connection may be refused, or still be open when its service reaches zero. `SleepClients` can be
used in any scenario.
"""

from __future__ import annotations

import asyncio
from unittest import mock

from skep.client import Cluster
from skep.domain.base import SECOND_NS, TaskId, replace
from skep.domain.options.option import with_value
from skep.domain.rows.backups import BackupKind
from skep.domain.rows.objects import Service
from skep.domain.spec.autoscale import AutoscaleSpec
from skep.domain.spec.backups import BackupPolicy, BackupSpec
from skep.domain.spec.order import Condition, Dependency
from skep.domain.spec.service import DOCKER, Port, RunSpec, ServiceSpec, StackSpec, TaskSpec
from skep.domain.spec.storage import Mount, MountKind
from skep.manager.operations.backups.adapters import backend as adapter
from skep.manager.operations.backups.core import sources
from skep.manager.orchestration.endpoints.core.sleep import is_diverted
from skep.netproxy.core.holding import HOLDER_ID
from tests.sim.cluster.cluster import SimCluster, calm_plane, errors_are_problems
from tests.sim.cluster.engine import READY_CHECK
from tests.sim.cluster.machine import Worker
from tests.sim.environment.connection import IncarnationDead
from tests.sim.environment.world import World
from tests.sim.scenarios.backups import DESTINATION
from tests.sim.scenarios.updates import start_cluster, wait_for_services
from tests.support.fake_backups import FakeBackend, wait_for_backup

LOST = "a connection was lost to sleep"
UNVERIFIED = "a release completed without a task"
WITHIN_S = 60.0


def sleeper(name: str, port: int, idle_s: int = 2) -> ServiceSpec:
    """Return the spec of a service that scales to zero."""
    return ServiceSpec(
        name=name,
        task=TaskSpec(run=RunSpec(command=("serve",))),
        ports=(Port(target=port, published=port),),
        autoscale=AutoscaleSpec(min_replicas=0, max_replicas=1, idle_timeout_ns=idle_s * SECOND_NS),
    )


class SleepClients:
    """Clients of one service's published port."""

    def __init__(self, cluster: SimCluster, name: str) -> None:
        self._cluster = cluster
        self._name = name

    @property
    def service(self) -> Service:
        """The service's row on the most current manager."""
        store = max((node.store for node in self._cluster.up_managers()), key=lambda s: s.version)
        service = store.tables.named(Service, self._name)
        assert service is not None, self._name
        return service

    def is_asleep(self) -> bool:
        """Return whether the service is sleeping, and its processes have exited."""
        names = (process.assignment.spec.name for process in self._cluster.list_running())
        return self.service.is_sleeping and self._name not in names

    async def wait_asleep(self) -> None:
        """Wait until `is_asleep`."""
        await self._cluster.world.eventually(
            f"{self._name} sleeps", self.is_asleep, within_s=WITHIN_S
        )

    async def visit(self, worker: Worker, open_s: float = 0.0) -> None:
        """Connect through a node, and stay connected. Raises OSError if no task accepts."""
        # While a change is being applied, connections may still follow the previous rules.
        listener = next((i for i in worker.plane.before if i.service_name == self._name), None)
        if listener is None or not listener.candidates:
            raise ConnectionRefusedError(LOST)
        if (task_id := listener.candidates[0].task_id) == HOLDER_ID:
            gate = worker.sockets.gates[listener.service_id]
            try:
                connections, number = await gate.connect(
                    None, listener.target, lambda task: self._dial(task.task_id)
                )
            except IncarnationDead:
                raise ConnectionResetError("the node's netproxy is down") from None
        else:
            connections, number = await self._dial(task_id)
        await asyncio.sleep(open_s)
        if open_s and self.service.is_sleeping:
            self._cluster.world.problem(f"violation: {LOST}")
        connections.remove(number)

    async def _dial(self, task_id: TaskId) -> tuple[set[int], int]:
        for worker in self._cluster.workers:
            if task_id in worker.host.running():
                sockets = worker.sockets
                sockets.opened[task_id] += 1
                sockets.connections[task_id].add(sockets.opened[task_id])
                return sockets.connections[task_id], sockets.opened[task_id]
        raise ConnectionRefusedError(LOST)


async def falling_asleep(world: World) -> None:
    """Connect through a slow node during attempts to sleep, and while the leader crashes."""
    rng = world.rng("sleep")
    with errors_are_problems(world):
        cluster = SimCluster(world)
        client, web = await start_cluster(cluster), SleepClients(cluster, "web")
        spec = with_value(sleeper("web", 80, 8), "task.placement.constraints", ("node.id==w1",))
        await client.services.create(with_value(spec, "task.run.ready", READY_CHECK))
        await wait_for_services(cluster)
        for number in range(4):
            worker = rng.choice(cluster.workers[1:])
            worker.plane_behavior.mean_apply_s = 1.0
            await world.eventually(
                "an attempt", lambda: is_diverted(web.service), within_s=WITHIN_S
            )
            if number == 3 and (leader := cluster.leader()) is not None:
                process = world.nodes[leader.config.node_id]
                process.crash()
                process.boot()
            await asyncio.sleep(rng.uniform(0.0, 1.5))
            await web.visit(worker, 3.0)
            calm_plane(worker.plane_behavior)
        cluster.workers[0].sockets.can_measure = False
        await web.visit(cluster.workers[0], 12.0)
        cluster.workers[0].sockets.can_measure = True
        await web.wait_asleep()


async def waking(world: World) -> None:
    """Wake a database in every way. It must find the same volumes each time."""
    with (
        errors_are_problems(world),
        mock.patch.object(adapter, "ResticBackend", return_value=FakeBackend()),
        mock.patch.object(sources, "why_cannot_back_up", return_value=""),
    ):
        cluster = SimCluster(world, has_storage=True)
        client, leader = await start_cluster(cluster), cluster.leader()
        assert leader is not None
        await leader.store.update(lambda tx: tx.create(DESTINATION))
        db, web = SleepClients(cluster, "shop_db"), SleepClients(cluster, "shop_web")

        def locate_db() -> list[object]:
            running = cluster.list_running()
            return [(p.machine, p.mounts) for p in running if p.assignment.spec.name == "shop_db"]

        await _deploy(client, "1")
        original = locate_db()
        await db.wait_asleep()
        await web.wait_asleep()

        await _deploy(client, "2")
        if cluster.starts["shop_web.1"] != 2:
            world.problem(f"violation: {UNVERIFIED}")
        assert cluster.starts["shop_db.1"] == 2
        await db.wait_asleep()
        await web.wait_asleep()

        await web.visit(cluster.workers[0], 1.0)
        assert locate_db() == original != []
        await db.wait_asleep()

        backup = await wait_for_backup(client, *await client.backups.start("shop_data"))
        assert backup.kind is BackupKind.DUMP
        await db.wait_asleep()
        assert cluster.starts["shop_db.1"] == 4


async def _deploy(client: Cluster, version: str) -> None:
    mounts = (
        Mount(kind=MountKind.VOLUME, source="shop_data", target="/data"),
        Mount(kind=MountKind.VOLUME, target="/anonymous"),
    )
    db = replace(
        sleeper("shop_db", 5432),
        task=TaskSpec(engine=DOCKER, run=RunSpec(image="db", command=("serve",), mounts=mounts)),
        backup=BackupSpec(
            dump="dump",
            restore="load",
            volumes=("/data",),
            policy=BackupPolicy(destination=DESTINATION.id),
        ),
    )
    web = with_value(sleeper("shop_web", 80), "task.run.args", (version,))
    dependency = Dependency(service=web.name, on=db.name, condition=Condition.STARTED)
    await client.stacks.deploy(
        StackSpec(name="shop", services=(db, web), dependencies=(dependency,))
    )
    await client.stacks.wait("shop", timeout_s=WITHIN_S)
