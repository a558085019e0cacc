"""Random stacks with every kind of storage, and scenarios for individual data safeguards.

`tests.sim.checkers.data` detects the violations.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Iterator
from functools import partial

import pytest

from skep.client.errors import ClientError
from skep.domain import fencing
from skep.domain.base import SECOND_NS, replace
from skep.domain.messages.control import ResolveImage
from skep.domain.rows.objects import Service, Task, Volume
from skep.domain.spec.order import Condition, Dependency
from skep.domain.spec.service import Placement, StackSpec
from tests.sim.cluster.cluster import SimCluster, calm_workers, errors_are_problems, make_nemesis
from tests.sim.cluster.database_stacks import IMMEDIATE_S, STOP_AFTER_S
from tests.sim.cluster.databases import Kind, make_database, make_reader
from tests.sim.cluster.lifecycle import cut_power, read_tables
from tests.sim.cluster.machine import Worker
from tests.sim.cluster.operator_data import DataOperator
from tests.sim.environment.nemesis import Nemesis
from tests.sim.environment.world import Violation, World
from tests.sim.scenarios.storms import describe_services
from tests.sim.scenarios.updates import start_cluster, wait_for_services

STORM_S = 60.0
# Some outages end before a fenced task may be replaced, and some after.
OUTAGE_S = (5.0, 45.0)
REPAIRS = 3
REPAIRED_WITHIN_S = 90


async def data_storm(world: World) -> None:
    """Update, rename, scale and move databases under all fault types and long outages."""
    await _run_databases(world, has_faults=True)


async def calm_data(world: World) -> None:
    """Run `data_storm` without faults, so that far more operations complete."""
    await _run_databases(world, has_faults=False)


async def tampered_data(world: World) -> None:
    """Run `data_storm` while a system administrator prunes, unmounts and moves the disks."""
    await _run_databases(world, has_faults=bool(world.seed % 2), is_tampered=True)


async def _run_databases(world: World, *, has_faults: bool, is_tampered: bool = False) -> None:
    with errors_are_problems(world), pytest.MonkeyPatch.context() as patch:
        patch.setattr(fencing, "DEFAULT_STOP_AFTER_NS", STOP_AFTER_S * SECOND_NS)
        cluster = SimCluster(world, has_storage=True)
        for worker in cluster.workers:
            worker.volumes.connect_storage(network_mount=worker is not cluster.workers[-1])
            worker.host.behavior.ignores_signal = 0.5
        operator = DataOperator(cluster, await start_cluster(cluster))
        until = world.now() + STORM_S
        acting: Awaitable[object] = operator.run(until)
        if is_tampered:
            acting = asyncio.gather(acting, _tamper(cluster, until))
        if has_faults:
            nemesis = make_nemesis(cluster)
            await asyncio.gather(acting, nemesis.run(STORM_S), _cause_outages(cluster, nemesis))
            nemesis.heal()
        else:
            await acting
        calm_workers(cluster)
        await repair_databases(cluster, operator)


async def unrecorded_volume(world: World) -> None:
    """Isolate a node while it prepares a database's first task.

    Managers never learn of the image's volume on that node, and start the database elsewhere.
    """
    with errors_are_problems(world):
        cluster = SimCluster(world, has_storage=True)
        client = await start_cluster(cluster)
        for worker in cluster.workers:
            worker.host.behavior.mean_call_s = 0.5
        await client.services.create(make_database("db", Kind.IMAGE, ""))

        isolated: list[Worker] = []

        def isolate_assigned() -> None:
            if not isolated:
                isolated.extend(worker for worker in cluster.workers if worker.kernel.attached)
                for worker in isolated:
                    cluster.isolate(worker.name)

        # Polling would sometimes give the node time to report the volume.
        world.always(isolate_assigned)
        await world.eventually("the task is assigned", lambda: bool(isolated), within_s=IMMEDIATE_S)
        await wait_for_services(cluster)


async def common_files(world: World) -> None:
    """Run two replicas that read a volume that another service has filled.

    In the second stack, the readers are constrained to one node. That determines where the writer
    must be placed, although it starts first.
    """
    with errors_are_problems(world):
        cluster = SimCluster(world, has_storage=True)
        client = await start_cluster(cluster)
        for name, constraints in (("free", ()), ("bound", ("node.hostname == w5",))):
            writer = make_database(f"{name}_db", Kind.LOCAL, f"{name}_data")
            reader = make_reader(f"{name}_reader", writer)
            task = replace(reader.task, placement=Placement(constraints=constraints))
            stack = StackSpec(
                name=name,
                services=(writer, replace(reader, task=task)),
                dependencies=(
                    Dependency(service=reader.name, on=writer.name, condition=Condition.HEALTHY),
                ),
            )
            await client.stacks.deploy(stack, resolve_image=ResolveImage.NEVER)
            await world.eventually(
                "both readers run",
                partial(cluster.starts.__contains__, f"{reader.name}.2"),
                within_s=IMMEDIATE_S,
            )
            await wait_for_services(cluster)


async def late_reader(world: World) -> None:
    """Start the readers of a host path right after its disk was unmounted."""
    with errors_are_problems(world):
        cluster = SimCluster(world, has_storage=True, managers=1, workers=1)
        client, (worker,) = await start_cluster(cluster), cluster.workers
        writer = make_database("shop_db", Kind.BIND, "data")
        reader = replace(make_reader("shop_reader", writer), replicas=0)
        stack = StackSpec(name="shop", services=(writer, reader))
        await client.stacks.deploy(stack, resolve_image=ResolveImage.NEVER)
        await wait_for_services(cluster)
        await client.services.scale(writer.name, 0)
        await world.eventually("it stops", lambda: not cluster.list_running(), within_s=IMMEDIATE_S)
        worker.volumes.unmount_disk()
        await client.services.scale(reader.name, 1)
        await asyncio.sleep(IMMEDIATE_S)
        worker.volumes.remount_disk()
        await world.eventually("it starts", lambda: bool(cluster.list_running()), within_s=STORM_S)


async def _cause_outages(cluster: SimCluster, nemesis: Nemesis) -> None:
    """Isolate one machine at a time, for longer than the nemesis does."""
    world, rng = cluster.world, cluster.world.rng("outages")
    end = world.now() + STORM_S
    while world.now() < end:
        await asyncio.sleep(rng.uniform(1.0, 10.0))
        machine = rng.choice(cluster.workers).name
        nemesis.note("outage", machine)
        cluster.isolate(machine)
        await asyncio.sleep(min(rng.uniform(*OUTAGE_S), max(end - world.now(), 0.0)))
        world.network.heal_all()


async def _tamper(cluster: SimCluster, until: float) -> None:
    """Change the disks of machines without telling Skep, until the given time."""
    world, rng = cluster.world, cluster.world.rng("tampering")
    while world.now() < until:
        await asyncio.sleep(rng.uniform(1.0, 8.0))
        worker = rng.choice([w for w in cluster.workers if w.volumes.local] or cluster.workers)
        event = rng.choice(("prune", "late disk", "data root"))
        world.trace.fault(event, worker.name)
        if event == "prune":
            worker.volumes.prune(worker.host.running())
        elif event == "data root":
            worker.volumes.move_data_root(f"/mnt/{world.now()}")
        else:
            cut_power(worker)
            worker.volumes.unmount_disk()
            cluster.boot()
            await asyncio.sleep(rng.uniform(0.0, 15.0))
            worker.volumes.remount_disk()


async def repair_databases(cluster: SimCluster, operator: DataOperator) -> None:
    """Get all databases running again, so that their data is checked one last time."""
    errors: list[str] = []
    for _ in range(REPAIRS):
        try:
            await operator.repair()
        except ClientError as error:
            # For example, a service of the same name is still being removed.
            errors.append(str(error))
            await asyncio.sleep(IMMEDIATE_S)
            continue
        for _ in _count_repair_seconds(cluster, operator):
            await asyncio.sleep(1.0)
            if not _describe(cluster, operator):
                return
            if _needs_decision(cluster):
                break  # A node has only now reported what happened to its disk.
        else:
            break
    problems = (*errors, *_describe(cluster, operator))
    raise Violation(f"not converged: {'; '.join(problems)}")


def _count_repair_seconds(cluster: SimCluster, operator: DataOperator) -> Iterator[int]:
    """Yield the seconds of a repair, and then those that healthy tasks need after a crash loop."""
    yield from range(REPAIRED_WITHIN_S)
    tasks = (task for task in read_tables(cluster).all(Task) if operator.owns(task.service_name))
    periods_ns = (task.steady_after_ns for task in tasks if task.status.is_available)
    yield from range(max(periods_ns, default=0) // SECOND_NS + 1)


def _needs_decision(cluster: SimCluster) -> bool:
    ledgers = (row.ledger for row in read_tables(cluster).all(Volume) if row.lock is None)
    return any(ledger.losses or ledger.diverged for ledger in ledgers)


def _describe(cluster: SimCluster, operator: DataOperator) -> list[str]:
    """Describe why the operator's services have not converged."""
    if (leader := cluster.leader()) is None:
        return ["no leader"]
    if not any(operator.owns(row.name) for row in leader.store.tables.all(Service)):
        return ["no services"]
    return describe_services(leader.store.tables, operator.owns)
