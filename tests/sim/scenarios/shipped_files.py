"""Edits to a writable relative mount, through each kind of rollback and with a lost node."""

from __future__ import annotations

import contextlib
import stat

from skep.client import Cluster, FailedPrecondition
from skep.domain import shipping
from skep.domain.base import SECOND_NS, replace
from skep.domain.bundles import Entry
from skep.domain.project import volume_name
from skep.domain.rows.shipments import NO_CHOICES, FileChoices
from skep.domain.spec.canary import CanaryPolicy, UpdateStrategy
from skep.domain.spec.order import Condition, Dependency
from skep.domain.spec.service import (
    DOCKER,
    FailureAction,
    RestartCondition,
    RestartPolicy,
    RunSpec,
    ServiceMode,
    ServiceSpec,
    StackSpec,
    TaskSpec,
    UpdateOrder,
    UpdatePolicy,
)
from skep.domain.spec.storage import LocalPath, Mount, MountKind, ProjectMount, TrackedFiles
from tests.sim.cluster.cluster import SimCluster, errors_are_problems
from tests.sim.cluster.operator_services import Bad, with_release
from tests.sim.environment.world import Violation, World
from tests.sim.scenarios.updates import start_cluster, wait_for_services

VOLUME = volume_name("shop", "conf")
# The checkout with this version of the tracked file also has an untracked one.
WITH_SEED = b"first"
MOUNT = Mount(
    kind=MountKind.BIND, source="/conf", target="/conf", project=ProjectMount(path="conf")
)
RUN = RunSpec(image="app:1", command=("app",), mounts=(MOUNT,), stop_grace_ns=SECOND_NS)
APP = ServiceSpec(
    name="shop_app",
    task=TaskSpec(run=RUN, engine=DOCKER),
    update=UpdatePolicy(monitor_ns=SECOND_NS, order=UpdateOrder.START_FIRST),
)


class Shop:
    def __init__(self, cluster: SimCluster, client: Cluster) -> None:
        self.cluster = cluster
        self.client = client

    async def deploy(
        self, text: bytes, *services: ServiceSpec, choices: FileChoices = NO_CHOICES
    ) -> int:
        order = tuple(
            Dependency(service=APP.name, on=spec.name, condition=Condition.COMPLETED)
            for spec in services
            if spec.mode.is_job
        )
        spec = StackSpec(
            name="shop", services=services, dependencies=order, local_paths=(_describe(text),)
        )
        return (await self.client.stacks.deploy(spec, prune=True, choices=choices)).stack.revision

    async def release(
        self, text: bytes, *services: ServiceSpec, choices: FileChoices = NO_CHOICES
    ) -> None:
        revision = await self.deploy(text, *services, choices=choices)
        await self.client.stacks.wait("shop", revision=revision, timeout_s=120)

    async def down(self) -> None:
        removed = (await self.client.stacks.down("shop")).changed
        await self.client.wait_removed(removed, timeout_s=60)

    async def expect_rejection(self, text: bytes, why: str) -> None:
        with contextlib.suppress(FailedPrecondition):
            await self.deploy(text, APP)
            raise Violation(f"an edit was deployed although {why}")

    async def expect(self, text: bytes, what: str) -> None:
        await self.cluster.world.eventually(what, lambda: self.files.get(b"f") == text, within_s=30)

    @property
    def files(self) -> dict[bytes, bytes]:
        found = (worker.volumes.local.get(VOLUME) for worker in self.cluster.workers)
        return next((directory.project.files for directory in found if directory), {})


async def shipped_files(world: World) -> None:
    """Deploy edits that succeed, fail, are aborted, conflict, and cannot be compared."""
    with errors_are_problems(world):
        cluster = SimCluster(world, is_calm=True, has_storage=True)
        shop = Shop(cluster, await start_cluster(cluster))
        await shop.release(WITH_SEED, APP)
        await shop.release(b"two", APP)
        await shop.expect(b"two", "an edit is written")
        if shop.files.get(b"db") != b"seed":
            raise Violation("a deploy from a fresh clone has deleted an untracked file")

        # Neither of these rollbacks replaces the running task.
        job = replace(
            APP, name="shop_migrate", mode=ServiceMode.REPLICATED_JOB, update=UpdatePolicy()
        )
        job = replace(
            job, task=replace(job.task, restart=RestartPolicy(condition=RestartCondition.NONE))
        )
        await shop.deploy(b"migration", with_release(job, "r", Bad.CRASH), APP)
        await shop.expect(b"migration", "a job gets the edit")
        await shop.expect(b"two", "a failed migration's files are rolled back")
        await shop.release(b"two", APP)
        canary = CanaryPolicy(strategy=UpdateStrategy.CANARY, share=0)
        await shop.deploy(b"canary", replace(APP, canary=canary))
        await shop.expect(b"canary", "a canary gets the edit")
        await shop.client.services.abort(APP.name)
        await shop.expect(b"two", "an aborted canary's files are rolled back")
        await wait_for_services(cluster)

        earlier = (await shop.client.services.get(APP.name)).service.spec
        shop.files[b"f"] = b"data"
        await shop.expect_rejection(b"three", "the application had changed the file")
        await shop.release(b"three", APP, choices=FileChoices(use_local=("conf/f",)))
        await shop.expect(b"three", "the chosen version is written")
        # Outside a deploy, no rollback of the stack restores the files.
        crashing = with_release(replace(earlier, canary=CanaryPolicy()), "r", Bad.CRASH)
        policy = replace(APP.update, failure_action=FailureAction.ROLLBACK)
        await shop.client.services.change(APP.name, lambda _: replace(crashing, update=policy))
        await shop.expect(b"two", "an update of a service writes its files")
        await shop.expect(b"three", "a failed update's files are rolled back")

        await _take_down(shop)
        next(w for w in cluster.workers if VOLUME in w.volumes.local).agent.crash()
        await shop.expect_rejection(b"four", "its node could not be reached")


async def _take_down(shop: Shop) -> None:
    """Check that the deploy after `down` is a first deploy only if the volume has been deleted."""
    await shop.down()
    await shop.release(b"edited", APP)
    await shop.expect(b"edited", "an edit is written after the stack was down")
    await shop.down()
    await shop.client.stacks.rollback("shop", force=True)
    await shop.client.stacks.wait("shop", timeout_s=120)
    await shop.expect(b"three", "the files of a stack that was down are rolled back")
    shop.files[b"f"] = b"data"
    await shop.down()
    await shop.expect_rejection(b"again", "the application had changed the file before it stopped")
    await shop.client.volumes.remove(VOLUME)
    await shop.cluster.world.eventually(
        "the files are deleted", lambda: not shop.files, within_s=30
    )
    await shop.release(b"fresh", APP)
    await shop.expect(b"fresh", "a deleted volume is seeded with the local files")


def _describe(text: bytes) -> LocalPath:
    root = Entry(path=b"", mode=stat.S_IFDIR | 0o755, is_tracked=True)
    file = Entry(path=b"f", mode=stat.S_IFREG | 0o644, data=text, is_tracked=True)
    local = shipping.describe("conf", [root, file])
    tracked = TrackedFiles(digest=local.digest, bundle=local.bundle)
    if text == WITH_SEED:
        seed = Entry(path=b"db", mode=file.mode, data=b"seed")
        local = shipping.describe("conf", [root, seed, file])
    return replace(local, tracked=tracked)
