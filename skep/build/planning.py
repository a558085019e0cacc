"""Determines which images a deploy would release, without changing anything in the cluster.

Only the builder knows whether the source has changed, so the images are built locally, usually from
its cache, and compared with the cluster's images.
"""

from __future__ import annotations

import contextlib
import hashlib
from collections.abc import Sequence

from skep.build import archive, pipeline
from skep.build.builder import validate_contexts
from skep.build.engine import CommandError, Engine, LocalImage, find_engine
from skep.build.reporting import Reporter
from skep.client.images import Images
from skep.client.objects import Nodes
from skep.domain.base import replace
from skep.domain.digest import UNPUSHED_DIGEST
from skep.domain.rows.images import Image
from skep.errors import OperationError
from skep.stackfile import ParsedStack


async def plan_images(
    images: Images, nodes: Nodes, stack: ParsedStack, reporter: Reporter
) -> ParsedStack:
    """Return the stack with the images that a deploy would use.

    An image that the cluster does not have yet gets the digest `UNPUSHED_DIGEST`.

    Raises:
        OperationError: A build context is missing, or a build failed.
    """
    builds = pipeline.used_builds(stack)
    validate_contexts(builds)
    references = {item.cluster_image: f"{item.cluster_image}@{UNPUSHED_DIGEST}" for item in builds}
    stored = await images.list()
    # An image that has never been pushed is new, whatever its source is.
    builds = [build for build in builds if any(row.name == build.repository for row in stored)]
    try:
        engine = await find_engine(reporter) if builds else None
    except OperationError:
        reporter.info("assuming that the source has changed, because no engine can build it here")
        engine = None
    if engine is not None:
        reporter.info("building locally to compare the source with the cluster's images")
        local = await pipeline.build_images(engine, await nodes.list(), stack, builds, reporter)
        await local.retain(set_names=False)
        for build in builds:
            candidates = [row for row in stored if row.name == build.repository]
            if match := await _find_stored(engine, local.image_of(build), candidates):
                references[build.cluster_image] = replace(match, tag=build.tag).reference
    return pipeline.with_images(stack, references)


async def _find_stored(engine: Engine, image: LocalImage, stored: Sequence[Image]) -> Image | None:
    """Return the latest stored image with the same content, or None."""

    def find(digest: str) -> Image | None:
        return next((row for row in stored if digest in (b.digest for b in row.blobs)), None)

    if (match := find(f"sha256:{image.id.removeprefix('sha256:')}")) or not image.is_manifest_id:
        return match
    # The image may have been pushed from an archive, which has a different manifest.
    with contextlib.suppress(CommandError, archive.IncompleteArchiveError):
        saved = await engine.save(image.id, lambda stream: archive.read(stream, image.layers))
        return find(f"sha256:{hashlib.sha256(saved.config).hexdigest()}")
    return None
