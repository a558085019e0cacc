"""Pushes images from an engine to a cluster, like `skep image push`."""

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
    """Push an image as `name`, such as "shop/web:1". Raises ClientError.

    `cut` is a byte count and a callback. After that many bytes, the push pauses until the callback
    returns.
    """
    write = PushTarget.write if cut is None else _cutting(*cut)
    with mock.patch.object(PushTarget, "write", write):
        (result,) = push_all(docker, cluster, (image, name))
    return result


def push_all(docker: Dockerd, cluster: LocalCluster, *images: tuple[str, str]) -> list[PushResult]:
    """Push several images concurrently. Each is given as (image, new name)."""

    async def run() -> list[PushResult]:
        engine = Engine(DOCKER, (), {**os.environ, "DOCKER_HOST": docker.url})
        managers, identity = cluster.sdk.info().managers, cluster.identity
        async with connect(managers, identity=identity, deadline_s=CALL_DEADLINE_S) as client:
            pushes = [
                push_image(client.images, engine, await engine.inspect_image(image), name, _ignore)
                for image, name in images
            ]
            return await asyncio.gather(*pushes)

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
