"""A scripted scenario for relative mounts.

`tests.sim.checkers.storage` verifies that shipped content reaches only the nodes that need it, is
never on a disk in plaintext, and is not removed while in use.
"""

from __future__ import annotations

import stat

from skep.client import Cluster
from skep.domain import bundles
from skep.domain.base import SECOND_NS
from skep.domain.rows.objects import Secret
from skep.domain.spec.service import DOCKER, RunSpec, ServiceSpec, StackSpec, TaskSpec, UpdatePolicy
from skep.domain.spec.storage import LocalPath, LocalPathState, Mount, MountKind, ProjectMount
from tests.sim.cluster.cluster import SimCluster, errors_are_problems
from tests.sim.environment.world import Violation, World
from tests.sim.scenarios.updates import replace_only_task, start_cluster, wait_for_services


async def project_mounts(world: World) -> None:
    """Deploy from checkouts that differ in their content and in what they mount."""
    with errors_are_problems(world):
        cluster = SimCluster(world, is_calm=True, has_storage=True)
        client = await start_cluster(cluster)
        first = await _deploy(cluster, client, b"one", "data/db")
        await replace_only_task(cluster, client, "shop_app")
        # This checkout mounts the parent of the path that holds the data.
        second = await _deploy(cluster, client, b"two", "data")
        if second.get("/data/db") != first["/data/db"]:
            raise Violation("a deploy separated a service from the data of a relative mount")
        await client.stacks.remove("shop")

        def is_clean() -> bool:
            leader = cluster.leader()
            return leader is not None and not any(r.stack for r in leader.store.tables.all(Secret))

        await world.eventually("the shipped content is removed", is_clean, within_s=10.0)


async def _deploy(cluster: SimCluster, client: Cluster, text: bytes, data: str) -> dict[str, str]:
    """Deploy a read-only file and a writable directory, and return the sources by target."""
    file = bundles.describe("conf", [bundles.Entry(path=b"", mode=stat.S_IFREG, data=text)])
    paths = (file, LocalPath(path=data, state=LocalPathState.MISSING))
    mounts = tuple(
        Mount(
            kind=MountKind.BIND,
            source=f"/{text.decode()}/{local.path}",
            target=f"/{local.path}",
            is_read_only=local is file,
            project=ProjectMount(path=local.path),
        )
        for local in paths
    )
    run = RunSpec(image="app:1", command=("app",), mounts=mounts, stop_grace_ns=SECOND_NS)
    task, update = TaskSpec(run=run, engine=DOCKER), UpdatePolicy(monitor_ns=SECOND_NS)
    app = ServiceSpec(name="shop_app", task=task, update=update)
    response = await client.stacks.deploy(
        StackSpec(name="shop", services=(app,), local_paths=paths), accept_new_storage=True
    )
    await wait_for_services(cluster)
    return {mount.target: mount.source for mount in response.stack.spec.services[0].task.run.mounts}
