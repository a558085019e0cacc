"""Connections to the tasks on a machine that has lost its agent, or its power.

While the machine is reachable, all connections stay open. Another machine that is isolated cannot
tell, and must not reset them. When the machine itself is isolated, its peers reset their ends. When
it returns, its own ends are reset too.
"""

from __future__ import annotations

import asyncio

from skep.domain.base import TaskId, replace
from skep.domain.rows.nodes import Node, NodeState
from skep.domain.rows.objects import Attachment, Task
from skep.domain.rows.states import TaskState
from skep.domain.spec.service import (
    NetworkSpec,
    NetworkUse,
    RunSpec,
    ServiceMode,
    ServiceSpec,
    TaskSpec,
)
from skep.domain.spec.storage import Mount, MountKind
from skep.netproxy.endpoint_watcher.actor import SAVE_PERIOD_S
from skep.netproxy.endpoint_watcher.saved import load
from skep.netproxy.network.core.dead_nodes import PERIOD_S
from skep.netproxy.network.dead_nodes import PROBE_TIMEOUT_S
from tests.sim.cluster.cluster import SimCluster, errors_are_problems
from tests.sim.cluster.connections import ClientConnection
from tests.sim.cluster.machine import CLUSTER, Worker
from tests.sim.environment.world import Violation, World
from tests.sim.scenarios.attachments import wait_for_networks
from tests.sim.scenarios.returning_nodes import inject_fault
from tests.sim.scenarios.updates import start_cluster

LOST_WITHIN_S = 12.0
# One probe interval, plus the time for the probe to time out.
NOTICED_WITHIN_S = PERIOD_S + PROBE_TIMEOUT_S + 1.0
RESET_WITHIN_S = 15.0


async def lost_machine(world: World) -> None:
    """Kill an agent, isolate its machine, and check when connections to it are reset."""
    with errors_are_problems(world):
        cluster = SimCluster(world)
        await start_cluster(cluster)
        clock = world.nodes["operator"].env.clock
        lost, isolated, *_ = cluster.workers
        connections = cluster.connections
        for worker in cluster.workers[1:]:
            connections.open(worker.name, lost.name)

        def is_down() -> bool:
            leader = cluster.leader()
            nodes = leader.store.tables.all(Node) if leader is not None else ()
            return any(n.name == lost.name and n.state is NodeState.DOWN for n in nodes)

        def halves_at(is_lost: bool) -> list[tuple[str, str]]:
            return [half for half in connections.halves if (half[0] == lost.name) is is_lost]

        lost.agent.crash()
        await world.eventually("the node is marked down", is_down, within_s=LOST_WITHIN_S)
        await clock.sleep(NOTICED_WITHIN_S)
        heal = inject_fault(world, isolated.agent, "cut")
        await clock.sleep(NOTICED_WITHIN_S)
        heal()
        # The isolated machine was itself considered lost in the meantime.
        if len(halves_at(False)) < len(cluster.workers) - 2:
            raise Violation(f"only {halves_at(False)} remain open, although the machine is alive")
        await clock.sleep(LOST_WITHIN_S)
        heal = inject_fault(world, lost.agent, "cut")
        await world.eventually(
            "clients notice the loss", lambda: not halves_at(False), within_s=NOTICED_WITHIN_S
        )
        heal()
        lost.agent.boot()
        await world.eventually(
            "servers notice the loss", lambda: not halves_at(True), within_s=LOST_WITHIN_S
        )


async def short_power_cuts(world: World) -> None:
    """Cut a machine's power for less than the node timeout, while clients hold idle connections.

    One client's netproxy restarts before it can react. Another one is down until the successor has
    connections at the same address, and then cannot reach it for a while.
    """
    with errors_are_problems(world):
        cluster = SimCluster(world)
        client = await start_cluster(cluster)
        await client.update(node_timeout_s=600)
        await client.networks.create(NetworkSpec(name="net"))
        task = TaskSpec(run=RunSpec(command=("web",)), networks=(NetworkUse(network="net"),))
        await client.services.create(ServiceSpec(name="app", mode=ServiceMode.GLOBAL, task=task))
        # The tasks of a numbered slot inherit its addresses.
        volume = Mount(kind=MountKind.VOLUME, source="data-{{.Task.Slot}}", target="/data")
        task = replace(task, run=RunSpec(command=("db",), mounts=(volume,)))
        await client.services.create(ServiceSpec(name="db", task=task))
        await wait_for_networks(cluster)
        await asyncio.sleep(2 * SAVE_PERIOD_S)
        connections = cluster.connections
        connections.find_task = lambda address: _find_task(cluster, address)
        old = _list_running(cluster)[0]
        victim = next(worker for worker in cluster.workers if worker.name == old.node_id)
        restarting, absent, *_ = others = [w for w in cluster.workers if w is not victim]
        connections.clients = [ClientConnection(w.name, old.attachments[0], old.id) for w in others]
        absent.proxy.crash()
        for process in (victim.agent, victim.proxy):
            process.crash(is_power_lost=True)
        await asyncio.sleep(1.0)
        for process in (victim.agent, victim.proxy):
            process.boot()
        await _restart_after_departure(restarting, old.attachments[0])
        await asyncio.sleep(RESET_WITHIN_S)
        new = _list_running(cluster)[0]
        if new.id == old.id or new.attachments != old.attachments:
            raise Violation(f"{new.name} has not inherited its address")
        fresh = ClientConnection(absent.name, new.attachments[0], new.id)
        connections.clients.append(fresh)
        world.network.cut(absent.name, str(new.node_id))
        absent.proxy.boot()
        await asyncio.sleep(RESET_WITHIN_S)
        world.network.heal_all()
        await world.eventually(
            "idle clients notice", lambda: connections.clients == [fresh], within_s=RESET_WITHIN_S
        )


async def _restart_after_departure(worker: Worker, address: Attachment) -> None:
    """Kill a netproxy when it has saved the endpoints without a task, and has done nothing else."""

    def has_saved() -> bool:
        saved = load(worker.proxy.env.disk, CLUSTER, worker.node_id)
        tasks = (t for s in saved.services for t in s.endpoints) if saved else ()
        return not any(address in task.attachments for task in tasks)

    await worker.world.eventually("the endpoints are saved", has_saved, within_s=RESET_WITHIN_S)
    worker.proxy.crash()
    worker.proxy.boot()


def _list_running(cluster: SimCluster) -> list[Task]:
    tasks = cluster.up_managers()[0].store.tables.all(Task)
    return [t for t in tasks if t.service_name == "db" and t.status.state is TaskState.RUNNING]


def _find_task(cluster: SimCluster, address: Attachment) -> tuple[str, TaskId] | None:
    for worker in cluster.workers:
        for request in worker.kernel.attached.values():
            if address in request.attachments:
                return worker.name, request.task_id
    return None
