"""A writable relative mount stops pinning its service only while it equals what was shipped."""

from __future__ import annotations

from skep.client import Cluster
from skep.domain.base import replace
from skep.domain.options.option import with_value
from skep.domain.rows.nodes import Availability, Node
from skep.domain.rows.operations import Operation, OperationPhase
from skep.domain.spec.service import UpdateOrder
from skep.domain.spec.storage import MountKind
from tests.sim.checkers.data import Process
from tests.sim.cluster.cluster import SimCluster, errors_are_problems
from tests.sim.cluster.lifecycle import read_tables
from tests.sim.environment.world import Violation, World
from tests.sim.operations.machines import Machines
from tests.sim.scenarios import shipped_files
from tests.sim.scenarios.shipped_files import MOUNT, Shop
from tests.sim.scenarios.updates import start_cluster

APP = with_value(shipped_files.APP, "update.order", UpdateOrder.STOP_FIRST)
READER = with_value(APP, "task.run.mounts", (replace(MOUNT, is_read_only=True),))


class _Machines(Machines):
    """Machines whose tasks write to their volumes only if the scenario does."""

    def _write(self, process: Process) -> None:
        pass


class _Scene:
    def __init__(self, cluster: SimCluster, client: Cluster) -> None:
        self.cluster = cluster
        self.client = client
        self.shop = Shop(cluster, client)

    def find_task(self) -> Process | None:
        return next(iter(self.cluster.list_running()), None)

    async def await_task(self) -> Process:
        await self.cluster.world.eventually(
            "the service runs", lambda: bool(self.find_task()), within_s=60
        )
        return self.cluster.list_running()[0]

    async def drain(self) -> bool:
        """Drain the service's node and activate it again. Return whether the service has left."""
        machine = (await self.await_task()).machine
        await self.cluster.world.eventually("old copies are deleted", self._is_clean, within_s=60)
        await self.client.nodes.update(machine, availability=Availability.DRAIN)
        await self.client.wait_drained([machine], timeout_s=120)
        if not all(row.is_finished for row in await self.client.operations.list()):
            raise Violation("a node counts as drained while its files are being moved")
        await self.client.nodes.update(machine, availability=Availability.ACTIVE)
        return (await self.await_task()).machine != machine

    def _is_clean(self) -> bool:
        return not any(node.removed_volumes for node in read_tables(self.cluster).all(Node))

    async def is_copy(self) -> bool:
        spec = (await self.client.services.get(APP.name)).service.spec
        return spec.task.run.mounts[0].kind is MountKind.TMPFS


async def shipped_moves(world: World) -> None:
    """Drain nodes and add `:ro`, before and after the application has written to its mount."""
    with errors_are_problems(world):
        cluster = SimCluster(world, is_calm=True, workers=2, has_storage=True)
        _Machines(cluster, is_calm=True)
        scene = _Scene(cluster, await start_cluster(cluster))
        await scene.shop.release(b"one", APP)
        # The second move returns to the first node.
        for _ in range(2):
            if not await scene.drain():
                raise Violation("unchanged files kept a service on a drained node")
            if any(worker.volumes.prune(()) for worker in cluster.workers):
                raise Violation("a prune deleted a relative mount")
        await scene.shop.release(b"two", READER)
        if not await scene.is_copy():
            raise Violation("unchanged files stayed in their volume")
        await scene.shop.release(b"two", APP)

        def write_late(operation: Operation) -> None:
            if operation.phase is OperationPhase.STOPPING:
                scene.shop.files[b"log"] = b"data"

        cluster.checker.operations.observers = [write_late]
        if await scene.drain():
            raise Violation("a drain moved the application's data")
        await scene.shop.release(b"two", READER)
        if await scene.is_copy():
            raise Violation("a copy replaced the application's data")
