"""A disk changes at the last moment, so that only the node's own checks can protect the data."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Mapping

from skep.client.errors import ClientError
from skep.domain.messages.session import Assignment
from skep.domain.rows.objects import Volume
from skep.domain.rows.states import TaskState
from tests.sim.cluster import lifecycle
from tests.sim.cluster.cluster import errors_are_problems
from tests.sim.cluster.database_stacks import Databases
from tests.sim.cluster.databases import Kind
from tests.sim.environment.world import World
from tests.sim.scenarios.moves import VOLUME, start_database

STARTED_WITHOUT_DATA = "a task started without the latest data"
NOT_RECORDED = "started before its copy was recorded"
WRONG_COPY = "a job used another copy than the recorded one"
# A node inspects its copies every five seconds.
NOTICED_S = 8.0


async def last_moment(world: World) -> None:
    """Unmount the disk between the exit of a task and the start of its prepared successor."""
    with errors_are_problems(world):
        databases = await _create(world, Kind.LOCAL)
        home = databases.home
        (old,) = home.host.running()
        await databases.for_each(databases.client.services.restart)

        def is_successor_prepared() -> bool:
            tasks = home.view.core.tasks if home.view and home.view.core else ()
            return any(task.status.state is TaskState.READY for task in tasks)

        await world.eventually("the successor is prepared", is_successor_prepared, within_s=30.0)
        home.host.crash(old)
        home.volumes.unmount_disk()
        await _expect_no_task(databases)
        home.volumes.remount_disk()
        await _expect_data(databases)


async def unrecorded_copy(world: World) -> None:
    """Deploy new databases. A write to a copy that is not recorded could be lost unnoticed."""
    with errors_are_problems(world):
        databases = Databases(world)
        databases.keep_only(Kind.LOCAL, Kind.BIND)
        on_start = databases.home.host.on_start

        def check(assignment: Assignment, files: Mapping[str, bytes]) -> None:
            for mount in assignment.spec.task.run.mounts:
                volume = lifecycle.read_tables(databases.cluster).named(Volume, mount.source)
                if volume is None or not any(copy.id for copy in volume.ledger.held):
                    world.problem(f"violation: {assignment.task.name} {NOT_RECORDED}")
            on_start(assignment, files)

        databases.home.host.on_start = check
        # The leader takes longer to record a copy than the node takes to prepare a task.
        databases.home.host.behavior.mean_call_s = 1e-4
        await databases.create()


async def stale_data_root(world: World) -> None:
    """Copy Docker's data root safely, and then under running tasks just before a power failure."""
    with errors_are_problems(world):
        databases = await _create(world, Kind.LOCAL, Kind.IMAGE)
        cluster, home = databases.cluster, databases.home
        await databases.scale(0)
        await databases.settle(replicas=0)
        home.volumes.move_data_root("/mnt/second")
        await databases.scale(1)
        await _expect_data(databases)

        home.volumes.move_data_root("/mnt/third")
        for process in cluster.list_running():
            cluster.checker.data.write(process, is_single=True)
        lifecycle.cut_power(home)
        home.proxy.boot()
        home.agent.boot()
        await _expect_no_task(databases)
        home.volumes.use_data_root("/mnt/second")
        await _expect_data(databases)


async def replaced_before_jobs(world: World) -> None:
    """Replace a volume just before it is moved, and just before it is deleted."""
    with errors_are_problems(world):
        cluster, client = await start_database(world)
        source = cluster.list_running()[0].machine
        home, target, *_ = sorted(cluster.workers, key=lambda worker: worker.name != source)
        await client.services.scale("shop_db", replicas=0)
        await asyncio.sleep(NOTICED_S)
        original = home.volumes.local[VOLUME]
        home.volumes.create_volume(VOLUME, {-1})
        with contextlib.suppress(ClientError):
            await client.operations.wait((await client.moves.start(VOLUME, target.name)).id)
        if (moved := target.volumes.local.get(VOLUME)) is not None and moved.generations:
            world.problem(f"violation: {WRONG_COPY}")

        home.volumes.local[VOLUME] = original
        await client.stacks.remove("shop")
        await asyncio.sleep(NOTICED_S)
        other = home.volumes.create_volume(VOLUME, {-1})
        await client.volumes.remove(VOLUME)
        await asyncio.sleep(NOTICED_S)
        if home.volumes.local.get(VOLUME) is not other:
            world.problem(f"violation: {WRONG_COPY}")


async def _create(world: World, *kinds: Kind) -> Databases:
    databases = Databases(world)
    databases.keep_only(*kinds)
    await databases.create()
    return databases


async def _expect_no_task(databases: Databases) -> None:
    await asyncio.sleep(2 * NOTICED_S)
    if databases.cluster.list_running():
        databases.world.problem(f"violation: {STARTED_WITHOUT_DATA}")


async def _expect_data(databases: Databases) -> None:
    await databases.settle()
    databases.observe()
    for violation in (item for cell in databases.cells.values() for item in cell.violations):
        databases.world.problem(f"violation: {violation}")
