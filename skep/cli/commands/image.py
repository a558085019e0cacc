"""`skep image ...`: images in the cluster's built-in registry."""

from __future__ import annotations

import contextlib
import time
from typing import NamedTuple

from skep import client
from skep.build import engine
from skep.build.pipeline import ImageName, push_with_progress
from skep.cli.cluster import session
from skep.cli.cluster.image_progress import reporting
from skep.cli.errors import Exit, Failure
from skep.cli.parser.storage import (
    ImageListOptions,
    ImagePruneOptions,
    ImagePushOptions,
    ImageRemoveOptions,
)
from skep.cli.terminal import output
from skep.cli.views.table import show
from skep.client import Cluster
from skep.domain.base import SECOND_NS
from skep.domain.rows.images import Image, image_users, split_holders
from skep.domain.spec.imagename import DEFAULT_TAG, parse_image
from skep.explain.images import describe_copies
from skep.explain.text import ago, data_size, join_names, to_seconds
from skep.listing.fields import Field, Fields

RECENT_NS = 3600 * SECOND_NS


class _Row(NamedTuple):
    """A table row: an image with its storage nodes and the services that use it."""

    image: Image
    nodes: tuple[str, ...]
    services: tuple[str, ...]
    copies: str


_FIELDS: Fields[_Row] = (
    Field("name", "IMAGE", lambda row: row.image.name),
    Field("tag", "TAG", lambda row: row.image.tag),
    Field("digest", "DIGEST", lambda row: row.image.digest, lambda text: text[:19]),
    Field("size_bytes", "SIZE", lambda row: row.image.size_bytes, data_size),
    Field("pushed", "PUSHED", lambda row: to_seconds(row.image.pushed_at_ns), ago),
    Field("nodes", "NODES", lambda row: row.nodes, lambda names: join_names(names) or "none"),
    Field("copies", "COPIES", lambda row: row.copies),
    Field("failure", "", lambda row: row.image.failure),
    Field("services", "SERVICES", lambda row: row.services, join_names),
    Field("image", "", lambda row: row.image.reference),
)


@session.on_cluster
async def ls(cluster: Cluster, options: ImageListOptions) -> None:
    """List the images in the built-in registry."""
    images = await cluster.images.list(allow_stale=options.stale)
    nodes = await cluster.nodes.list(allow_stale=options.stale)
    services = await cluster.services.list(allow_stale=options.stale)
    users = image_users(view.service.spec for view in services)
    rows = [
        _Row(
            image,
            tuple(node.name for node in split_holders(image, nodes)[0]),
            users.get(image.id, ()),
            describe_copies(image, nodes),
        )
        for image in images
    ]
    show(rows, _FIELDS, options, key="image")


@session.on_cluster
async def push(cluster: Cluster, options: ImagePushOptions) -> None:
    """Push an image from the local container engine to the cluster."""
    reference = parse_image(options.name or options.image)
    if options.name and reference.digest:
        raise Failure(
            f"{options.name}: cannot specify a digest; digests are computed from image content",
            Exit.USAGE,
        )
    # Official Docker Hub images are named without the "library/" namespace.
    name = f"{reference.repository.removeprefix('library/')}:{reference.tag or DEFAULT_TAG}"
    with reporting() as reporter:
        local_engine = await engine.find_engine(reporter)
        try:
            image = await local_engine.inspect_image(options.image)
        except engine.CommandError as error:
            raise Failure(
                f"image {options.image} not found in {local_engine.program}: {error}"
            ) from None
        sent = await push_with_progress(
            cluster.images, local_engine, image, ImageName(name, name), reporter
        )
    print(sent.image)


@session.on_cluster
async def rm(cluster: Cluster, options: ImageRemoveOptions) -> None:
    """Remove images that are not used by any service."""
    images = await cluster.images.list()
    for ref in options.refs:
        matches = [image for image in images if _matches_ref(ref, image)]
        if not matches:
            raise Failure(f"image {ref} not found; run 'skep image ls' to list images", Exit.USAGE)
        for image in matches:
            await cluster.images.remove(image.id)
            print(image.id)


def _matches_ref(ref: str, image: Image) -> bool:
    """Return whether `ref` refers to the image, by name with optional tag and digest."""
    name, _, digest = ref.removeprefix("skep.internal/").partition("@")
    if digest:
        return digest == image.digest and name.partition(":")[0] in ("", image.name)
    return name in (image.name, f"{image.name}:{image.tag}", image.digest)


@session.on_cluster
async def prune(cluster: Cluster, options: ImagePruneOptions) -> None:
    """Remove all unused images, except those pushed recently."""
    before_ns, removed_bytes = time.time_ns() - RECENT_NS, 0
    for image in await cluster.images.list():
        if image.pushed_at_ns < before_ns:
            with contextlib.suppress(client.FailedPrecondition, client.NotFound):
                await cluster.images.remove(image.id)
                print(image.id)
                removed_bytes += image.size_bytes
    output.note(f"{data_size(removed_bytes)} removed")
