"""More tags move on Docker Hub than may be fetched, while leaders crash and a user keeps asking.

The checks must stay within their limits, and a result that is unknown must not be up to date.
"""

from __future__ import annotations

import asyncio
from collections import Counter

import pytest

from skep.client import Cluster
from skep.domain.base import replace
from skep.domain.messages.session import CheckStep, ImageRequest, ImageResponse
from skep.domain.rows.image_checks import ImageCheck, ImageState
from skep.domain.rows.notifications import Incident
from skep.domain.spec.service import DOCKER, ENGINES, RunSpec, ServiceSpec, TaskSpec
from skep.manager.controllers.image_checks.core import limits, schedule
from skep.manager.controllers.notifications.adapters import sender
from skep.manager.controllers.notifications.core import images
from skep.manager.server import optional
from skep.worker.engine.protocol import ResolvedImage
from tests.sim.cluster.cluster import SimCluster, errors_are_problems
from tests.sim.cluster.lifecycle import read_tables
from tests.sim.environment.world import World
from tests.sim.scenarios.notifications import restart_leader
from tests.sim.scenarios.updates import start_cluster
from tests.support.inbox import URL, Inbox

IMAGES, FETCHES_LIMIT = 10, 6
OLD, NEW = "sha256:" + "a" * 64, "sha256:" + "b" * 64
GAP_S, RETRY_AFTER_S = 4.0, 30


class _Hub:
    """A registry in which all tags have the same digest."""

    def __init__(self, world: World) -> None:
        self.digest, self.is_limited = OLD, False
        self.requests = Counter[CheckStep | None]()
        self._world = world

    async def resolve(self, *_: object, **__: object) -> ResolvedImage:
        return ResolvedImage(self.digest, (("", self.digest),))

    async def check(self, request: ImageRequest) -> ImageResponse:
        self.requests[request.check] += 1
        if self.requests[CheckStep.PLATFORMS] > FETCHES_LIMIT:
            self._world.problem("violation: the checks exceed the rate limit")
        await asyncio.sleep(0.3)
        response = ImageResponse(request_id=request.request_id)
        if self.is_limited:
            return replace(response, error="status 429", retry_after_s=RETRY_AFTER_S)
        return replace(response, digest=self.digest, platforms=(("", self.digest),))


async def image_checks(world: World) -> None:
    """Move all tags, crash leaders during the checks, and then let the registry demand a pause."""
    hub, inbox, rng = _Hub(world), Inbox(), world.rng("image checks")
    with errors_are_problems(world), pytest.MonkeyPatch.context() as patch:
        patch.setattr(sender, "send", inbox.send)
        patch.setattr(optional, "FIRST_IMAGE_CHECK_S", 3.0)
        patch.setattr(limits, "HUB_FETCHES_LIMIT", FETCHES_LIMIT)
        patch.setattr(schedule, "HUB_MIN_GAP_NS", int(GAP_S * 1e9))
        patch.setattr(images, "MESSAGE_INTERVAL_NS", 0)
        cluster = SimCluster(world, workers=2)
        for worker in cluster.workers:
            worker.engines, worker.resolver, worker.check_image = ENGINES, hub, hub.check
        client = await start_cluster(cluster)
        await client.notifications.add(URL)
        for number in range(IMAGES + 1):
            task = TaskSpec(run=RunSpec(image=f"app{number % IMAGES}"), engine=DOCKER)
            await client.services.create(ServiceSpec(name=f"app{number}", task=task, replicas=0))
        await asyncio.sleep(8.0)
        await restart_leader(cluster, 0.0)
        await asyncio.sleep(6.0)
        states = await _count_states(client)
        if (states, hub.requests) != (
            {ImageState.UP_TO_DATE: IMAGES + 1},
            {CheckStep.DIGEST: IMAGES},
        ):
            world.problem(f"violation: each tag must be checked once: {states} {hub.requests}")
        hub.digest = NEW
        for _ in range(2):
            crash = asyncio.ensure_future(restart_leader(cluster, rng.uniform(0.0, 3.0)))
            await client.images.check()
            await crash
        await _check_results(cluster, client, inbox)
        await _check_backoff(world, client, hub)
        await client.update(checks_images=False)
        await world.eventually(
            "the rows are deleted", lambda: not read_tables(cluster).count(ImageCheck), within_s=5.0
        )


async def _count_states(client: Cluster) -> Counter[ImageState]:
    views = await client.services.list()
    return Counter(view.image_status.state for view in views if view.image_status)


async def _check_results(cluster: SimCluster, client: Cluster, inbox: Inbox) -> None:
    await asyncio.sleep(18.0)
    await client.images.check()
    await asyncio.sleep(18.0)
    states, tables = await _count_states(client), read_tables(cluster)
    if ImageState.UP_TO_DATE in states or ImageState.UNKNOWN not in states:
        cluster.world.problem(f"violation: unexpected states after the tags have moved: {states}")
    bodies = {message.id: message.body for message in inbox.messages["webhook"]}.values()
    lines = [line for body in bodies for line in body.splitlines() if line.startswith("- app")]
    moved = sum(check.has_platforms for check in tables.all(ImageCheck))
    if len(lines) != moved or tables.count(Incident):
        cluster.world.problem(f"violation: {moved} images must each be reported once: {lines}")


async def _check_backoff(world: World, client: Cluster, hub: _Hub) -> None:
    hub.is_limited = True
    await client.images.check()
    sent = hub.requests.total()
    await client.images.check()
    if hub.requests.total() != sent or set(await _count_states(client)) != {ImageState.UNKNOWN}:
        world.problem("violation: Retry-After was ignored")
