"""A node's image store, and images to push to it."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest import mock

from skep.runtime.env import real_env
from skep.worker.images.adapters.node import ImageSettings, NodeImages
from skep.worker.images.adapters.store import BlobStore
from tests.support.images import Image, image_of, layer_of

CANARY = image_of((layer_of({"canary": b"the bank's canary"}),))
# An identical manifest and a modified one, both without the blobs.
COPIED = replace(CANARY, blobs={})
FORGED = replace(COPIED, manifest=CANARY.manifest + b" ")


@contextlib.asynccontextmanager
async def node_images(managers: Any, directory: Path) -> AsyncIterator[NodeImages]:
    settings = ImageSettings(directory=str(directory), host="", port=0, engine="")
    images = NodeImages(real_env("w1", mock.Mock(), mock.Mock()), settings, managers, mock.Mock())
    images.pull_cache.info = mock.AsyncMock(return_value={})
    images.store.prepare()
    try:
        yield images
    finally:
        await images.close()


def push(store: BlobStore, stack: str, image: Image) -> None:
    scope = store.for_stack(stack)
    blobs = tuple(scope.add(data) for data in (image.manifest, *image.blobs.values()))
    store.add_pushed_image(scope, image.digest, blobs)
