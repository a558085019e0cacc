"""A followed tag moves to a bad image and to its fix, while a user deploys and leaders are lost."""

from __future__ import annotations

import asyncio

import pytest

from skep.client import Cluster
from skep.domain.base import SECOND_NS
from skep.domain.messages.control import ResolveImage
from skep.domain.messages.session import ImageRequest, ImageResponse
from skep.domain.rows.objects import Service
from skep.domain.rows.stacks import Stack
from skep.domain.rows.updates import UpdateState
from skep.domain.spec.auto_update import AutoUpdateSpec
from skep.domain.spec.service import DOCKER, ENGINES, RunSpec, ServiceSpec, StackSpec, TaskSpec
from skep.errors import Retryable
from skep.manager.workloads.images.core import checks
from skep.worker.engine.protocol import ResolvedImage
from tests.sim.checkers.auto_updates import AutoUpdateChecker
from tests.sim.cluster.cluster import SimCluster, errors_are_problems
from tests.sim.cluster.operator_services import BAD_MANIFEST
from tests.sim.environment.world import World
from tests.sim.scenarios.stacks import check_stack_consistent, inject_random_outage, wait_for_update
from tests.sim.scenarios.updates import start_cluster

FIRST, FIXED = "sha256:" + "1" * 64, "sha256:" + "2" * 64
STACK, IMAGE = "auto", "r.test/app"
WEB, WORKER = "auto_web", "auto_worker"
CHECK_INTERVAL_S, WATCH_S = 5, 75
# A check, the next scheduled time, and the retry of an update that is waiting.
DUE_WITHIN_S = 75.0
RELEASED_WITHIN_S = 300.0


class Registry:
    """A registry with one tag. Every push changes the digest of its index."""

    def __init__(self) -> None:
        self._pushes = 0
        self.push(FIRST)

    def push(self, manifest: str) -> None:
        self._pushes += 1
        self._image = ResolvedImage(f"sha256:{self._pushes:064x}", (("", manifest),))

    async def resolve(self, image: str, *_: object) -> ResolvedImage:
        if not image.startswith(IMAGE):
            raise Retryable("the registry is unreachable")
        return self._image

    async def check(self, request: ImageRequest) -> ImageResponse:
        image = await self.resolve(request.image)
        return ImageResponse(
            request_id=request.request_id, digest=image.digest, platforms=image.platforms
        )


async def auto_updates(world: World) -> None:
    """Push a bad image during a watch, push it again once the history is gone, and then a fix."""
    rng, registry = world.rng("auto updates"), Registry()
    with errors_are_problems(world), pytest.MonkeyPatch.context() as patch:
        patch.setattr(checks, "AUTO_UPDATE_INTERVAL_NS", CHECK_INTERVAL_S * SECOND_NS)
        cluster = SimCluster(world, workers=2)
        for worker in cluster.workers:
            worker.engines, worker.resolver, worker.check_image = ENGINES, registry, registry.check
        client = await start_cluster(cluster)
        attach_checker(cluster)
        await _deploy(cluster, client, 0)
        await client.services.scale(WEB, 2)
        registry.push(BAD_MANIFEST)

        def is_rolled_back() -> bool:
            stack = _get_stack(cluster)
            update = None if stack is None else stack.update
            return update is not None and update.state is UpdateState.ROLLBACK_COMPLETED

        await world.eventually("the bad image fails", is_rolled_back, within_s=RELEASED_WITHIN_S)
        for number in range(1, 12):
            await _deploy(cluster, client, number)
        inject_random_outage(world, cluster, rng)
        registry.push(BAD_MANIFEST)
        await asyncio.sleep(DUE_WITHIN_S)
        registry.push(FIXED)
        await asyncio.sleep(rng.uniform(0.0, DUE_WITHIN_S))
        inject_random_outage(world, cluster, rng)
        await world.eventually(
            "the fix is released", lambda: is_fixed(cluster), within_s=RELEASED_WITHIN_S
        )
        await _deploy(cluster, client, 12)
        if not is_fixed(cluster):
            world.problem("violation: a deploy has undone an image update")
        check_stack_consistent(world, cluster)


def attach_checker(cluster: SimCluster) -> None:
    """Check each revision of the stack."""
    checker = AutoUpdateChecker(lambda text: cluster.world.problem(f"violation: {text}"))

    def check() -> None:
        if (leader := cluster.leader()) and (stack := _get_stack(cluster)):
            checker.check(leader.store.tables, stack)

    cluster.after_commits(check)


def _get_stack(cluster: SimCluster) -> Stack | None:
    leader = cluster.leader()
    return None if leader is None else leader.store.tables.named(Stack, STACK)


def is_fixed(cluster: SimCluster) -> bool:
    """Return whether the fix is released, and the scaled count is preserved."""
    leader = cluster.leader()
    web = None if leader is None else leader.store.tables.named(Service, WEB)
    if web is None or web.update is None or web.update.state is not UpdateState.COMPLETED:
        return False
    return web.spec.replicas == 2 and web.spec.task.run.image_platforms[-1] == ("", FIXED)


async def _deploy(cluster: SimCluster, client: Cluster, number: int) -> None:
    await start_deploy(client, number, WATCH_S)
    await wait_for_update(cluster.world, cluster)


async def start_deploy(client: Cluster, number: int, watch_s: int) -> None:
    """Deploy a revision that differs from the previous one only in a label."""
    task = TaskSpec(run=RunSpec(image=IMAGE, stop_grace_ns=2 * SECOND_NS), engine=DOCKER)
    settings = AutoUpdateSpec(schedule="* * * * *", stable_for_ns=0)
    services = tuple(
        ServiceSpec(name=name, task=task, labels=(("number", str(number)),), auto_update=settings)
        for name in (WEB, WORKER)
    )
    spec = StackSpec(
        name=STACK, services=services, preserve_replicas=(WEB,), watch_ns=watch_s * SECOND_NS
    )
    await client.stacks.deploy(spec, resolve_image=ResolveImage.CHANGED)
