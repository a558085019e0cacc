"""All machines are rebooted in turn while leaders crash.

Each machine must reboot exactly once, only after it is drained, and only while the other replicas
of each service are running. Only `systemctl reboot` is replaced with a model.
"""

from __future__ import annotations

from collections import Counter
from functools import partial

from skep.domain.rows.nodes import REBOOT_ATTRIBUTE, REBOOT_SUPPORTED, Availability, NodeDescription
from skep.domain.spec.service import (
    Placement,
    RunSpec,
    ServiceMode,
    ServiceSpec,
    StackSpec,
    TaskSpec,
)
from skep.domain.spec.storage import Mount, MountKind
from skep.runtime.env import Env
from skep.worker.adapters.reboot import Rebooter
from skep.worker.agent.agent import Agent
from tests.sim.cluster.cluster import SimCluster, errors_are_problems
from tests.sim.cluster.engine import TaskBehavior
from tests.sim.cluster.machine import Worker
from tests.sim.environment.world import SimNode, World
from tests.sim.scenarios.updates import start_cluster, wait_for_services

TWO_DOWN = "two replicas are down"
CRASH_INTERVAL_S = (5.0, 20.0)


async def reboots(world: World) -> None:
    """Reboot all workers, some faster and some slower than the node timeout."""
    with errors_are_problems(world):
        cluster, boots = SimCluster(world), Counter[str]()
        for worker in cluster.workers:
            worker.boot_id = f"{worker.name}-0"
            worker.volumes.notes = ((REBOOT_ATTRIBUTE, REBOOT_SUPPORTED),)
            worker.equip = partial(_equip, cluster, worker, boots)
        client = await start_cluster(cluster)
        mount = Mount(kind=MountKind.VOLUME, source="shop_data{{.Task.Slot}}", target="/data")
        run = RunSpec(command=("db",), mounts=(mount,))
        task = TaskSpec(run=run, placement=Placement(max_replicas_per_node=1))
        db = ServiceSpec(name="shop_db", task=task, replicas=3)
        web = ServiceSpec(name="shop_web", task=TaskSpec(run=RunSpec(command=("web",))), replicas=3)
        # Unlike the database, it has no disruption budget.
        proxy = ServiceSpec(name="shop_proxy", task=web.task, mode=ServiceMode.GLOBAL)
        await client.stacks.deploy(StackSpec(name="shop", services=(db, web, proxy)))
        await wait_for_services(cluster)

        def check() -> None:
            running = Counter(process.assignment.spec.name for process in cluster.list_running())
            if running[db.name] < 2 or running[proxy.name] < len(cluster.workers) - 1:
                world.problem(f"violation: {TWO_DOWN}")
            world.after(0.2, check)

        check()
        crash_leaders(cluster)
        names = [worker.name for worker in cluster.workers]
        reboot = await client.reboots.start(names, accept=await client.reboots.plan(names))
        await client.operations.wait(reboot.id)
        assert boots == dict.fromkeys(names, 1)
        assert {node.availability for node in await client.nodes.list()} == {Availability.ACTIVE}


def crash_leaders(cluster: SimCluster) -> None:
    """Crash and restart the leader at random intervals, from now on."""
    world = cluster.world

    def crash() -> None:
        if (leader := cluster.leader()) is not None:
            process = world.nodes[leader.config.node_id]
            process.crash()
            world.after(3.0, partial(_boot, process))
        world.after(rng.uniform(*CRASH_INTERVAL_S), crash)

    rng = world.rng("reboot faults")
    world.after(rng.uniform(0.0, CRASH_INTERVAL_S[0]), crash)


def _boot(*processes: SimNode) -> None:
    for process in processes:
        process.boot()


def _equip(
    cluster: SimCluster,
    worker: Worker,
    boots: Counter[str],
    env: Env,
    agent: Agent,
    description: NodeDescription,
) -> None:
    world = cluster.world

    def power_cycle() -> None:
        if worker.host.assignments() or not all(peer.agent.is_up for peer in cluster.workers):
            world.problem(f"violation: {worker.name} reboots with tasks, or with another machine")
        boots[worker.name] += 1
        worker.boot_id = f"{worker.name}-{boots[worker.name]}"
        # Tasks start slowly after a reboot.
        worker.host.behavior = TaskBehavior(mean_call_s=3.0)
        worker.agent.crash(is_power_lost=True)
        worker.proxy.crash(is_power_lost=True)
        world.after(outage_s, partial(_boot, worker.proxy, worker.agent))

    async def reboot() -> str:
        world.after(env.rng.uniform(0.1, 4.0), power_cycle)
        return ""

    outage_s = env.rng.uniform(1.0, 15.0)
    worker.directed = Rebooter(env, worker.boot_id, reboot, lambda _: None).apply_directive
