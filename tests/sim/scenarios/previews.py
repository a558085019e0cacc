"""A preview of a stack that has an alias on an external network and a writable bind mount.

Users try to give the preview both through each API call, before and after a leader change. No
stored spec of the preview may ever have them, and its expiry must leave production intact.
"""

from __future__ import annotations

from contextlib import suppress

from skep.client import Cluster
from skep.client.errors import FailedPrecondition
from skep.domain.base import replace
from skep.domain.rows.objects import Network, Revision, Service, Volume
from skep.domain.spec.preview import PreviewSpec
from skep.domain.spec.service import (
    DOCKER,
    NetworkSpec,
    NetworkUse,
    RunSpec,
    ServiceSpec,
    StackSpec,
    TaskSpec,
)
from skep.domain.spec.storage import Mount, MountKind
from skep.manager.database.store.core.tables import Tables
from tests.sim.cluster.cluster import SimCluster, errors_are_problems
from tests.sim.environment.world import Violation, World
from tests.sim.scenarios.updates import start_cluster, wait_for_services

PREVIEW = "shop-pr-7"
LIFETIME_S = 40.0
# Movable, so that this scenario's check reports a violation before the placement checker does.
BIND = Mount(kind=MountKind.BIND, source="/srv/pg", target="/pg", is_movable=True)
TASK = TaskSpec(
    engine=DOCKER,
    run=RunSpec(image="app", mounts=(BIND,)),
    networks=(NetworkUse(network="proxy", aliases=("shop-api",)),),
)


async def previews(world: World) -> None:
    """Deploy production and its preview, attack the isolation, and wait for the preview to
    expire.
    """
    with errors_are_problems(world):
        cluster = SimCluster(world, has_storage=True)
        client = await start_cluster(cluster)
        await client.networks.create(NetworkSpec(name="proxy"))
        await client.stacks.deploy(build_stack("shop"))
        preview = PreviewSpec(stack="shop", name="pr-7", allow=("network:proxy",))
        await client.stacks.deploy(build_stack(PREVIEW), lifetime_s=LIFETIME_S, preview=preview)
        await wait_for_services(cluster)
        await _try_to_share(cluster, client)
        leader = cluster.leader()
        assert leader is not None
        world.nodes[leader.config.node_id].crash()
        await _try_to_share(cluster, client)

        def has_expired() -> bool:
            return _list_names(cluster) == {"shop_db", "proxy"}

        await world.eventually("only production is left", has_expired, within_s=2 * LIFETIME_S)


def build_stack(name: str) -> StackSpec:
    """Return a stack with a bind mount, and an alias on the network "proxy"."""
    return StackSpec(name=name, services=(ServiceSpec(name=f"{name}_db", task=TASK),))


async def _try_to_share(cluster: SimCluster, client: Cluster) -> None:
    stack = build_stack(PREVIEW)
    (spec,) = stack.services
    with suppress(FailedPrecondition):
        await client.services.update(spec.name, spec)
    with suppress(FailedPrecondition):
        await client.stacks.deploy(replace(stack, preview_allow=("all",)))
    with suppress(FailedPrecondition):
        await client.stacks.deploy(stack, lifetime_s=LIFETIME_S)
    leader = cluster.leader()
    assert leader is not None
    check_isolation(leader.store.tables, spec.name)


def check_isolation(tables: Tables, service: str) -> None:
    """Check that no revision of a preview's service has the alias or the bind mount."""
    for revision in tables.all(Revision):
        task = revision.spec.task
        has_alias = any(use.network == "proxy" and use.aliases for use in task.networks)
        has_bind = any(mount.kind is MountKind.BIND for mount in task.run.mounts)
        if revision.spec.name == service and (has_alias or has_bind):
            raise Violation("a preview has production's alias or directory")


def _list_names(cluster: SimCluster) -> set[str]:
    leader = cluster.leader()
    if leader is None:
        return set()
    tables = leader.store.tables
    return {
        *(service.name for service in tables.all(Service)),
        *(network.name for network in tables.all(Network) if not network.is_ingress),
        *(volume.name for volume in tables.all(Volume) if volume.name.startswith(PREVIEW)),
    }
