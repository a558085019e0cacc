"""An admin changes the ingress subnet and the MTU of a mesh while one node is cut off.

The subnet moves away and back, with other addresses than before. No task may restart, and every
machine must end up with the managers' addresses and MTU, including the machine that missed it all.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from ipaddress import IPv4Network

from skep.client import Cluster, FailedPrecondition
from skep.domain.host_networks import ROUTES_ATTRIBUTE
from skep.domain.mesh import MeshLocation
from skep.domain.messages.preflight import CheckJoinResponse
from skep.domain.rows.nodes import ENCRYPTION_ATTRIBUTE, MTU_ATTRIBUTE, WIREGUARD_KEY_ATTRIBUTE
from skep.domain.rows.objects import Task
from skep.domain.spec.service import Port, RunSpec, ServiceMode, ServiceSpec, TaskSpec
from skep.errors import OperationError
from skep.machine import pools
from skep.manager.api.preflight.core.ranges import with_ranges
from skep.manager.database.store.core.tables import View
from skep.netproxy.kernel.wireguard.core import KEY_BYTES, encode_key
from tests.sim.cluster.cluster import SimCluster, errors_are_problems
from tests.sim.environment.world import Violation, World
from tests.sim.scenarios.attachments import wait_for_networks
from tests.sim.scenarios.updates import start_cluster

LAN, JOINING_LAN, FINAL_SUBNET = "10.79.3.0/24", "10.255.9.0/24", "10.255.0.0/20"
FINAL_MTU = 1200
WITHIN_S = 30.0


async def renumbering(world: World) -> None:
    """Change the settings, and compare every machine with the database."""
    with errors_are_problems(world):
        cluster = SimCluster(world)
        cluster.mesh_mtu = 1360
        for number, worker in enumerate(cluster.workers, start=1):
            worker.mesh = MeshLocation()
            worker.attributes = (
                (ENCRYPTION_ATTRIBUTE, "wireguard"),
                (MTU_ATTRIBUTE, "1500"),
                (ROUTES_ATTRIBUTE, LAN if number == 1 else ""),
                (WIREGUARD_KEY_ATTRIBUTE, encode_key(bytes((number,)) * KEY_BYTES)),
            )
        client = await start_cluster(cluster)
        await client.update(node_timeout_s=600)
        task, ports = TaskSpec(run=RunSpec(command=("web",))), (Port(target=80, published=80),)
        await client.services.create(
            ServiceSpec(name="web", task=task, ports=ports, mode=ServiceMode.GLOBAL)
        )
        await wait_for_networks(cluster)
        task_ids = {task.id for task in _view(cluster).all(Task)}
        cluster.isolate(cluster.workers[0].name)
        await _try_unusable_settings(client)
        await client.update(ingress_subnet=_take_advice_for_join(cluster))
        await asyncio.sleep(world.rng("renumbering").uniform(0.0, 2.0))
        await client.update(ingress_subnet=FINAL_SUBNET)
        await client.update(mesh_mtu=FINAL_MTU)
        world.network.heal_all()
        deadline = world.now() + WITHIN_S
        while problems := list(_list_differences(cluster)):
            if world.now() > deadline:
                raise Violation("; ".join(problems))
            await asyncio.sleep(0.5)
        await wait_for_networks(cluster)
        if {task.id for task in _view(cluster).all(Task)} != task_ids:
            raise Violation("tasks were replaced")


async def _try_unusable_settings(client: Cluster) -> None:
    for subnet, mtu in (("10.79.0.0/16", None), (None, 1456)):
        try:
            await client.update(ingress_subnet=subnet, mesh_mtu=mtu)
        except FailedPrecondition:
            continue
        raise Violation(f"{subnet or mtu} was accepted, but does not work on every node")


def _take_advice_for_join(cluster: SimCluster) -> str:
    """Return the subnet that is suggested to a machine with a conflicting network."""
    plan = with_ranges(CheckJoinResponse(), _view(cluster), JOINING_LAN)
    try:
        pools.check_ingress(plan.ingress_subnets, {IPv4Network(JOINING_LAN): "LAN"}, "")
    except OperationError:
        return plan.spare_subnet
    raise Violation("a machine with a conflicting network may join")


def _view(cluster: SimCluster) -> View:
    leader = cluster.leader()
    assert leader is not None
    return leader.store.tables


def _list_differences(cluster: SimCluster) -> Iterator[str]:
    for worker in cluster.workers:
        ingress = worker.kernel.plan.ingress
        if ingress is None or ingress.mesh_mtu != FINAL_MTU:
            yield f"{worker.name} has the old MTU"
        for task in _view(cluster).tasks_of_node(worker.node_id):
            (allocated,) = (item.address for item in task.attachments)
            if [link.address for link in worker.kernel.links.get(task.id, ())] != [allocated]:
                yield f"{task.name} does not have its address on {worker.name}"
