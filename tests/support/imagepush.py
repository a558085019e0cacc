"""Sends images of an engine to a cluster as `skep image push` does."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from typing import Any
from unittest import mock

from skep.build.engine import DOCKER, Engine
from skep.build.push import PushResult, push_image
from skep.cli.cluster.session import CALL_DEADLINE_S
from skep.client import connect
from skep.client.pushtarget import PushTarget
from tests.support.dockerd import Dockerd
from tests.support.local_cluster import LocalCluster

Work = Callable[[], object]


def push(
    docker: Dockerd,
    cluster: LocalCluster,
    image: str,
    name: str,
    cut: tuple[int, Work] | None = None,
) -> PushResult:
    """Send an image, which becomes `name` ("shop/web:1"). `cut` is called once so many bytes have
    been sent, before more are. Raises ClientError."""
    write = PushTarget.write if cut is None else _cutting(*cut)
    with mock.patch.object(PushTarget, "write", write):
        (sent,) = push_all(docker, cluster, (image, name))
    return sent


def push_all(docker: Dockerd, cluster: LocalCluster, *images: tuple[str, str]) -> list[PushResult]:
    """Send several images at the same time, each with its new name."""

    async def run() -> list[PushResult]:
        engine = Engine(DOCKER, (), {**os.environ, "DOCKER_HOST": docker.url})
        managers, identity = cluster.sdk.info().managers, cluster.identity
        async with connect(managers, identity=identity, deadline_s=CALL_DEADLINE_S) as client:
            sending = [
                push_image(client.images, engine, await engine.inspect_image(image), name, _ignore)
                for image, name in images
            ]
            return await asyncio.gather(*sending)

    return asyncio.run(run())


def _ignore(progress: str) -> None:
    pass


def _cutting(at: int, work: Work) -> Any:
    write, working = PushTarget.write, list[asyncio.Task[object]]()

    async def cutting(target: PushTarget, name: str, upload: str, data: bytes) -> None:
        if target.sent_bytes > at and not working:
            working.append(asyncio.create_task(asyncio.to_thread(work)))
        if working:
            await working[0]
        await write(target, name, upload, data)

    return cutting
