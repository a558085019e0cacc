"""A group on a node that it nearly fills, and a group whose data starts on different nodes."""

from __future__ import annotations

import re

from skep.client.errors import FailedPrecondition
from skep.domain.base import TaskId, replace
from skep.domain.messages.control import ResolveImage
from skep.domain.options.option import with_value
from skep.domain.rows.objects import Task
from skep.domain.spec.service import (
    ENGINES,
    Placement,
    Resources,
    ServiceSpec,
    StackSpec,
    UpdateOrder,
)
from skep.domain.spec.storage import Mount, MountKind
from tests.sim.cluster.cluster import SimCluster, errors_are_problems
from tests.sim.cluster.databases import join
from tests.sim.cluster.groups import POLICY, build_member, converge
from tests.sim.cluster.lifecycle import read_tables
from tests.sim.cluster.operator_services import with_release
from tests.sim.cluster.volumes import DATA
from tests.sim.environment.world import Violation, World
from tests.sim.operations.scene import FILES, INCOMING, OWNER, STACK, open_scene
from tests.sim.scenarios.updates import start_cluster

NOT_REPLACED = "the group runs with new tasks"
SPLIT = "a group was deployed with its data on different nodes"
LEFT_BEHIND = "the move has completed, but an owner still runs on its source"

WITHIN_S = 15.0
_ON_W2 = "node.hostname == w2"


def _reserve(spec: ServiceSpec, cpus: float, *constraints: str) -> ServiceSpec:
    placement = Placement(constraints=constraints)
    task = replace(spec.task, reservations=Resources(cpu_nano=int(cpus * 1e9)), placement=placement)
    return replace(spec, task=task, update=replace(POLICY, order=UpdateOrder.STOP_FIRST))


async def full_node(world: World) -> None:
    """Restart the dependent and update the owner while another service waits for capacity."""
    vpn, rival = _reserve(build_member("vpn"), 1), _reserve(build_member("rival"), 2, _ON_W2)
    app = _reserve(build_member("app", network="vpn"), 2.5, _ON_W2)
    cluster = SimCluster(world, managers=1, workers=2)
    for worker in cluster.workers:
        worker.engines = ENGINES

    def list_running() -> dict[str, TaskId]:
        return {row.task.service_name: row.task.id for row in cluster.list_running()}

    def is_serving() -> bool:
        return (
            sum(task.is_wanted and task.is_available for task in read_tables(cluster).all(Task))
            == 2
        )

    async def await_successors(*old_ids: str) -> None:
        await world.eventually(
            NOT_REPLACED,
            lambda: (
                list_running().keys() == {"vpn", "app"}
                and not {*old_ids} & {*list_running().values()}
            ),
            within_s=WITHIN_S,
        )
        if any(task.node_id == "w1" for task in read_tables(cluster).all(Task)):
            raise Violation("the owner was placed on a node that does not suit its dependent")

    with errors_are_problems(world):
        client = await start_cluster(cluster)
        stack = StackSpec(name="shop", services=(vpn, app))
        await client.stacks.deploy(stack, resolve_image=ResolveImage.NEVER)
        await await_successors()
        await client.services.create(rival)
        cluster.workers[1].host.crash(old_id := list_running()["app"])
        await await_successors(old_id)
        await world.eventually("the instance serves", is_serving, within_s=WITHIN_S)
        old_ids = list_running().values()
        await client.services.change("vpn", lambda spec: with_release(spec, "next"))
        await await_successors(*old_ids)


async def split_data(world: World) -> None:
    """Add a member that has its data on another node, and follow the advice in the rejection."""
    async with open_scene(world, has_groups=True) as scene:
        specs = scene.specs | {INCOMING.service: join(scene.specs[INCOMING.service], OWNER)}
        try:
            await scene.deploy(specs)
        except FailedPrecondition as error:
            ((volume, node),) = re.findall(r"'skep volume move (\S+) (\S+)'", error.message)
        else:
            raise Violation(SPLIT)
        await scene.client.operations.wait((await scene.client.moves.start(volume, node)).id)
        await scene.deploy(specs)
        await scene.settle()
        # Both volumes and the owner must move, even if only the owner is running.
        await scene.client.stacks.stop(STACK, names := [FILES.service, INCOMING.service])
        scene.specs = {name: spec for name, spec in scene.specs.items() if name not in names}
        await scene.settle()
        await scene.client.operations.wait((await scene.client.moves.start(volume, "w3")).id)
        if [row.machine for row in scene.list_processes(OWNER)] != ["w3"]:
            raise Violation(LEFT_BEHIND)
        await scene.settle()


async def distant_data(world: World) -> None:
    """Add a member with a new volume while a service with data on another node joins."""

    def build_writer(name: str, network: str = "") -> ServiceSpec:
        mount = Mount(kind=MountKind.VOLUME, source=name, target=DATA)
        return with_value(build_member(name, network=network), "task.run.mounts", (mount,))

    with errors_are_problems(world):
        cluster = SimCluster(world, managers=1, workers=2, has_storage=True)
        client = await start_cluster(cluster)
        for writers in ([build_writer("app")], [build_writer(n, "vpn") for n in ("logs", "app")]):
            services = build_member("vpn"), *writers
            await client.stacks.deploy(StackSpec(name="shop", services=services))
            await converge(cluster, 2 * WITHIN_S)
