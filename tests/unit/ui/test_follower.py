"""Tests that viewers receive a snapshot followed by incremental updates."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from skep import client
from skep.client import Cluster
from skep.domain.base import replace
from skep.domain.messages.control import WatchEvent
from skep.domain.messages.history import GetHistoryRequest, GetHistoryResponse
from skep.domain.spec.service import RunSpec, ServiceSpec, TaskSpec
from skep.ui.follower import MAX_QUEUED_BATCHES, Follower, Viewer
from tests.support.inprocess import ADDRESSES, InProcessCluster
from tests.support.inprocess.usage import constant_usage

SPEC = ServiceSpec(name="web", task=TaskSpec(run=RunSpec(command=("x",))))


def run(cluster: InProcessCluster, script: Callable[[Cluster, Viewer], Awaitable[None]]) -> None:
    """Run a script with a viewer of a cluster that has one service."""

    async def go() -> None:
        sdk = client.connect(ADDRESSES, env=cluster.env)
        await sdk.services.create(SPEC)
        follower = Follower(sdk, cluster.env, "test")
        viewer = follower.join()
        try:
            await script(sdk, viewer)
        finally:
            await follower.close()

    asyncio.run(go())


async def wait_for_document(viewer: Viewer, document_id: str) -> dict[str, Any]:
    """Wait for the document with this ID and return it."""
    while True:
        for candidate in json.loads(await viewer.next()).get("put", ()):
            if candidate["id"] == document_id:
                document: dict[str, Any] = candidate
                return document


def test_updates_follow_initial_snapshot(cluster: InProcessCluster) -> None:
    async def script(sdk: Cluster, viewer: Viewer) -> None:
        snapshot = json.loads(await viewer.next())
        assert snapshot["is_complete"]
        assert {"web", "w1", "m1"} <= {document.get("name") for document in snapshot["put"]}
        task = cluster.report(cluster.task("web.1"), is_healthy=False)
        assert (await wait_for_document(viewer, task.id))["look"] == "unhealthy"

    run(cluster, script)


@pytest.mark.slow
def test_resync_reloads_state(cluster: InProcessCluster) -> None:
    cluster.transport.stub("Watch")

    async def script(sdk: Cluster, viewer: Viewer) -> None:
        await viewer.next()
        late = await sdk.services.create(replace(SPEC, name="late"))
        stream = await cluster.transport.stream(0)
        stream.inject(WatchEvent(version=cluster.version, is_resync=True))
        assert (await wait_for_document(viewer, late.id))["name"] == "late"

    run(cluster, script)


def test_slow_viewer_gets_new_snapshot() -> None:
    async def go() -> None:
        viewer = Viewer(lambda: b"whole")
        viewer.notify_ready()
        assert await viewer.next() == b"whole"
        viewer.put(b"1")
        assert await viewer.next() == b"1"
        for _ in range(MAX_QUEUED_BATCHES + 1):
            viewer.put(b"2")
        assert await viewer.next() == b"whole"

    asyncio.run(go())


def test_usage_is_read_from_the_time_series(cluster: InProcessCluster) -> None:
    def usage(request: GetHistoryRequest) -> GetHistoryResponse:
        return constant_usage(request, 1.5, "web")

    cluster.transport.intercept("GetHistory", usage)

    async def script(sdk: Cluster, viewer: Viewer) -> None:
        service = cluster.service("web")
        assert (await wait_for_document(viewer, f"{service.id}/usage"))["cpu"] == 1.5

    run(cluster, script)
