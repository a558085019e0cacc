"""Services reserve and share cards, while they are updated and nodes, leaders and cards fail."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from random import Random

from skep.client import Cluster
from skep.client.errors import ClientError
from skep.domain.base import SECOND_NS, replace
from skep.domain.rows.nodes import Availability
from skep.domain.rows.objects import Service, Task
from skep.domain.spec.container import ContainerSpec, Device, GenericResource
from skep.domain.spec.service import (
    DOCKER,
    RestartPolicy,
    RunSpec,
    ServiceMode,
    ServiceSpec,
    TaskSpec,
    UpdateOrder,
    UpdatePolicy,
)
from tests.sim.checkers.devices import CARDS, DeviceModel
from tests.sim.cluster.cluster import SimCluster, calm_workers, errors_are_problems, make_nemesis
from tests.sim.cluster.engine import TaskBehavior
from tests.sim.cluster.lifecycle import read_tables
from tests.sim.cluster.reverts import revert, take_snapshot
from tests.sim.environment.world import World
from tests.sim.scenarios.updates import start_cluster
from tests.support.cdi import gpus

WITHIN_S = 120.0
STORM_S = 35.0
NAMES = ("a", "b", "c", "d")
# Long enough for the managers to place a task, if they were going to.
PLACED_S = 1.0
# A driver call can keep a process alive for longer than the managers wait for a predecessor.
STUCK = TaskBehavior(ignores_signal=1.0, unkillable_s=40.0)

ONE_CARD, DIRECTORY = gpus(1), ContainerSpec(devices=(Device(source="/dev/dri"),))
REQUESTS = (
    *(ONE_CARD, ONE_CARD, gpus(2), gpus(), gpus(0, "0"), gpus(0, "GPU-b"), DIRECTORY),
    ContainerSpec(devices=(Device(source="/dev/nvidia1"),)),
    ContainerSpec(generic_resources=(GenericResource(kind="NVIDIA-GPU", value=1),)),
)


def _spec(name: str, container: ContainerSpec, replicas: int = 1, image: str = "v1") -> ServiceSpec:
    run = RunSpec(image=image, container=container, stop_grace_ns=SECOND_NS, drain_timeout_ns=0)
    task = TaskSpec(run=run, engine=DOCKER, restart=RestartPolicy(delay_ns=0))
    return ServiceSpec(name=name, task=task, replicas=replicas, update=UpdatePolicy(monitor_ns=0))


class _Lab:
    """A manager, and a worker with two cards."""

    client: Cluster

    def __init__(self, world: World) -> None:
        self.cluster = SimCluster(world, has_storage=True, managers=1, workers=1)
        self.model = DeviceModel(self.cluster, 2)
        self.worker = self.cluster.workers[0]
        self.host = self.worker.host

    async def create(self, name: str, container: ContainerSpec, replicas: int = 1) -> None:
        await self.client.services.create(_spec(name, container, replicas))
        await asyncio.sleep(PLACED_S)

    async def wait_for(self, *expected: str) -> None:
        """Wait until exactly these processes run, given as "service:image"."""

        def list_running() -> list[str]:
            specs = (row.spec for row in self.host.assignments())
            return sorted(f"{spec.name}:{spec.task.run.image}" for spec in specs)

        await self.cluster.world.eventually(
            f"{expected} run", lambda: list_running() == [*expected], within_s=WITHIN_S
        )


@contextlib.asynccontextmanager
async def _open_lab(world: World) -> AsyncIterator[_Lab]:
    with errors_are_problems(world):
        lab = _Lab(world)
        lab.client = await start_cluster(lab.cluster)
        yield lab


async def scarce_cards(world: World) -> None:
    """More tasks want a card than there are, before and after a failover and a card's loss."""
    async with _open_lab(world) as lab:
        await lab.create("train", ONE_CARD, 3)
        await lab.wait_for("train:v1", "train:v1")
        await lab.create("plain", DIRECTORY)
        await lab.client.services.remove("plain")
        lab.cluster.processes[0].crash()
        lab.cluster.processes[0].boot()
        await lab.create("late", ONE_CARD)
        lab.model.plug(lab.worker, 3, 0, 2)
        await asyncio.sleep(PLACED_S)
        await lab.wait_for("train:v1", "train:v1")
        lab.model.plug(lab.worker, 4)
        await lab.wait_for("late:v1", *3 * ["train:v1"])


async def stuck_holders(world: World) -> None:
    """A card's holder is replaced, and then removed, while its process cannot be killed."""
    async with _open_lab(world) as lab:
        await lab.create("train", gpus(2))
        await lab.create("late", ONE_CARD)
        lab.host.behavior = STUCK
        await lab.client.services.update("train", _spec("train", gpus(2), image="v2"))
        await lab.wait_for("train:v2")
        await lab.client.services.remove("train")
        await lab.wait_for("late:v1")


async def forgotten_holders(world: World) -> None:
    """Processes hold cards without the managers' knowledge.

    A user starts an exited container again. Later, the manager is reverted to before its service.
    """
    async with _open_lab(world) as lab:
        await asyncio.sleep(PLACED_S)
        snapshot = take_snapshot(lab.cluster)
        await lab.create("train", gpus(2))
        await lab.create("late", gpus())
        (old,) = lab.host.running()
        lab.host.crash(old)
        await asyncio.sleep(0.01)
        lab.host.revive(old)
        await lab.client.services.remove("train")
        await asyncio.sleep(5 * PLACED_S)
        lab.host.crash(old)
        await lab.wait_for("late:v1")

        lab.host.behavior = TaskBehavior(ignores_signal=1.0, unkillable_s=5.0)
        revert(lab.cluster, snapshot)
        await lab.create("new", ONE_CARD)
        await asyncio.sleep(5 * PLACED_S)
        await lab.client.recovery.resume(force=True)
        await lab.wait_for("new:v1")


async def orphaned_holder(world: World) -> None:
    """A lost node returns after its task has been orphaned, but before the process has ended."""
    async with _open_lab(world) as lab:
        spec = _spec("train", gpus(2))
        fenced = replace(spec.task, stop_after_disconnect_ns=12 * SECOND_NS)
        await lab.client.services.create(replace(spec, task=fenced))
        await lab.wait_for("train:v1")
        await lab.create("late", ONE_CARD)
        lab.host.behavior = STUCK
        lab.cluster.cut_off_from_managers(lab.worker)
        await world.eventually(
            "the task is orphaned",
            lambda: any(task.is_terminal for task in read_tables(lab.cluster).all(Task)),
            within_s=WITHIN_S,
        )
        world.network.heal_all()
        await lab.wait_for("late:v1")


async def device_storm(world: World) -> None:
    """Run random operations under all faults. Afterward, every card must be available again."""
    with errors_are_problems(world):
        cluster = SimCluster(world, has_storage=True, workers=3)
        model, rng = DeviceModel(cluster, 1, 2, 3), world.rng("devices")
        client, nemesis = await start_cluster(cluster), make_nemesis(cluster)
        faults = asyncio.ensure_future(nemesis.run(STORM_S))
        while not faults.done():
            with contextlib.suppress(ClientError):
                await operate(cluster, client, model, rng)
            await asyncio.sleep(rng.expovariate(1.0))
        await faults
        nemesis.heal()
        calm_workers(cluster)
        await use_all_cards(cluster, client, model)


async def use_all_cards(cluster: SimCluster, client: Cluster, model: DeviceModel) -> None:
    """Replace the storm's services with the service "last", which must get every card."""
    for worker in cluster.workers:
        model.plug(worker, CARDS)
        await client.nodes.update(worker.name, availability=Availability.ACTIVE)
    for view in await client.services.list():
        if view.service.name in NAMES:
            with contextlib.suppress(ClientError):
                await client.services.remove(view.service.name)
    count = CARDS * len(cluster.workers)
    await client.services.create(_spec("last", ONE_CARD, count + 1))

    def are_in_use() -> bool:
        names = (process.task.service_name for process in cluster.list_running())
        return [name for name in names if name in (*NAMES, "last")] == ["last"] * count

    await cluster.world.eventually("every card is in use", are_in_use, within_s=WITHIN_S)


async def operate(cluster: SimCluster, client: Cluster, model: DeviceModel, rng: Random) -> None:
    """Take one random action. Raises ClientError if a request fails."""
    tables, worker = read_tables(cluster), rng.choice(cluster.workers)
    name = rng.choice(NAMES)
    service = tables.named(Service, name)
    spec = _spec(name, rng.choice(REQUESTS), rng.randint(1, 3), f"v{rng.randrange(3)}")
    order = rng.choice((None, None, *UpdateOrder))
    spec = replace(
        spec, update=replace(spec.update, order=order, healthy_deadline_ns=8 * SECOND_NS)
    )
    if name == "d":
        spec = replace(spec, mode=ServiceMode.GLOBAL, replicas=1)
    tasks = [task for task in tables.all(Task) if task.is_available and task.service_name in NAMES]
    match "create" if service is None else rng.choice(_OPERATIONS):
        case "create":
            await client.services.create(spec)
        case "update":
            await client.services.update(name, spec)
        case "rollback":
            await client.services.rollback(name)
        case "remove":
            await client.services.remove(name)
        case "restart" if tasks:
            await client.tasks.restart(rng.choice(tasks).id)
        case "drain":
            availability = rng.choice((Availability.DRAIN, *2 * [Availability.ACTIVE]))
            await client.nodes.update(worker.name, availability=availability)
        case "plug":
            count = rng.randint(1, CARDS)
            model.plug(worker, count, *rng.sample(range(count), k=rng.randrange(2)))
        case "stick":
            worker.host.behavior = TaskBehavior(
                ignores_signal=1.0, unkillable_s=rng.uniform(0.0, 20.0)
            )


_OPERATIONS = (*3 * ["update"], "rollback", "remove", "restart", "drain", "plug", "stick")
