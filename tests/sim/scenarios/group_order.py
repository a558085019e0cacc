"""A node orders the starts and stops of a group by itself. Its engine checks the order."""

from __future__ import annotations

from skep.domain.rows.objects import Task
from skep.domain.spec.service import StackSpec
from tests.sim.cluster.cluster import SimCluster, errors_are_problems
from tests.sim.cluster.groups import build_member, converge
from tests.sim.cluster.lifecycle import read_tables
from tests.sim.environment.world import Violation, World
from tests.sim.scenarios.updates import start_cluster

WITHIN_S = 25.0
# Without a leader, the kill of an unhealthy task waits for its slot's turn.
KILLED_WITHIN_S = 60.0
MEMBERS = (
    build_member("vpn"),
    build_member("app", network="vpn"),
    build_member("logs", ipc="vpn"),
    build_member("debug", pid="app"),
)


async def group_order(world: World) -> None:
    """Crash an owner, and then make its successor unhealthy while no manager is reachable."""
    with errors_are_problems(world):
        cluster = SimCluster(world, has_storage=True, managers=1, workers=1)
        client, worker = await start_cluster(cluster), cluster.workers[0]
        await client.stacks.deploy(StackSpec(name="shop", services=MEMBERS))

        async def find_owner() -> Task:
            await converge(cluster, WITHIN_S)
            return next(p.task for p in cluster.list_running() if p.task.service_name == "vpn")

        worker.host.crash((await find_owner()).id)
        process = worker.host.find((await find_owner()).id)
        tasks = read_tables(cluster).all(Task)
        if failed := {t.service_name for t in tasks if t.status.error} - {"vpn"}:
            raise Violation(f"{sorted(failed)} failed because of their owner")
        assert process is not None
        cluster.cut_off_from_managers(worker)
        process.sick_at = world.now()
        await world.eventually(
            "the group stops without a leader",
            lambda: not worker.host.running(),
            within_s=KILLED_WITHIN_S,
        )
