"""Build a stack's images and push them to the cluster before the stack is deployed."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Coroutine, Iterable, Mapping, Set
from typing import Any, NamedTuple, TypeVar

from skep import client
from skep.build import engine as engines
from skep.build.builder import build_all, local_name, validate_contexts
from skep.build.engine import CommandError, Engine, LocalImage
from skep.build.push import PushResult, push_image
from skep.build.reporting import Reporter
from skep.client.images import Images
from skep.client.objects import Nodes
from skep.domain.base import SECOND_NS
from skep.domain.options.option import with_value
from skep.domain.rows.images import Image
from skep.domain.rows.nodes import Node
from skep.domain.spec.imagename import BUILTIN_REGISTRY
from skep.domain.spec.service import DOCKER
from skep.errors import ErrorKind, OperationError
from skep.explain.text import ago, data_size, format_duration, pluralize
from skep.rpc.registry import load_server
from skep.stackfile import ImageBuild, ParsedStack

T = TypeVar("T")

# Images retained per service on the build machine. The cluster retains its own for rollbacks.
RETAINED_IMAGES = 5
_BUILT = "built-"
_GO_NAMES = {"x86_64": "amd64", "aarch64": "arm64"}


class ImageName(NamedTuple):
    """The target name and display name of an image being pushed."""

    target: str
    """The repository and tag in the cluster, such as "shop/web:1"."""
    display: str
    """The name to use in messages."""


class PushError(OperationError):
    """An image push failed because it was rejected or the cluster became unreachable."""

    def __init__(self, image: str, cause: client.ClientError) -> None:
        self.summary = f"failed to push the image for {image}"
        """The error message, excluding the cause."""
        self.cause = cause
        super().__init__(f"{self.summary}: {cause}")


async def resolve_built_images(
    images: Images, stack: ParsedStack, reporter: Reporter
) -> ParsedStack:
    """Resolve the stack's images to previously built images, without building.

    Raises:
        OperationError: A service has no image in either the cluster or the stack file.
    """
    stored = await images.list() if stack.builds else ()
    return _with_images(
        stack, {build.service: _find_built_image(build, stored, reporter) for build in stack.builds}
    )


async def build_and_push(
    images: Images, nodes: Nodes, stack: ParsedStack, reporter: Reporter
) -> ParsedStack:
    """Build the stack's images and push them to the cluster.

    Returns:
        The stack, with each built image referenced by its digest.

    Raises:
        OperationError: A build context is missing, no engine is available, or a build failed.
        PushError: An image could not be pushed.
        ClientError: The cluster is unreachable, or the caller is not allowed to push.
    """
    if not stack.builds:
        return stack
    validate_contexts(stack.builds)
    # Report a missing push permission before starting a long build.
    async with _in_background(engines.find_engine(reporter)) as engine_task:
        cluster_nodes, _ = await asyncio.gather(
            nodes.list(), _check_push_permission(images, stack.builds[0])
        )
    engine = engine_task.result()
    archs = _node_archs(cluster_nodes)
    builds = [select_platform(build, engine, archs, reporter) for build in stack.builds]
    name, started = stack.spec.name, time.monotonic()
    await asyncio.gather(build_all(engine, name, builds, reporter), asyncio.to_thread(load_server))
    reporter.info(f"built {pluralize(len(builds), 'image')} in {_format_elapsed(started)}")
    local_images = [
        await _inspect_built_image(engine, build, local_name(build, name), archs)
        for build in builds
    ]
    references = {}
    for build, image in zip(builds, local_images, strict=True):
        target = ImageName(f"{build.repository}:{build.tag}", build.key)
        async with _in_background(_tag_and_prune(engine, build, local_name(build, name))):
            result = await push_with_progress(images, engine, image, target, reporter)
        references[build.service] = result.image
    return _with_images(stack, references)


@contextlib.asynccontextmanager
async def _in_background(work: Coroutine[Any, Any, T]) -> AsyncIterator[asyncio.Task[T]]:
    """Run `work` in the background for the duration of the `async with` block.

    The task is awaited even if the block raises, because an event loop can hang if it shuts down
    while a task is starting a subprocess.
    """
    task = asyncio.create_task(work)
    try:
        yield task
    except BaseException:
        await asyncio.gather(task, return_exceptions=True)
        raise
    await task


async def _check_push_permission(images: Images, build: ImageBuild) -> None:
    async with images.push(build.repository) as push:
        await push.find(())


async def push_with_progress(
    images: Images, engine: Engine, image: LocalImage, name: ImageName, reporter: Reporter
) -> PushResult:
    """Push an image, reporting its progress, size and duration.

    Raises:
        OperationError: The engine failed to push or export the image.
        PushError: The cluster rejected the image or became unreachable.
    """
    display_name, started = name.display, time.monotonic()
    try:
        result = await push_image(
            images,
            engine,
            image,
            name.target,
            lambda line: reporter.push_progress(f"image for {display_name}: {line}"),
        )
    except client.ClientError as error:
        raise PushError(display_name, error) from error
    finally:
        reporter.push_finished()
    reporter.info(
        f"image for {display_name}: {data_size(result.size_bytes)}, "
        f"{data_size(result.sent_bytes)} uploaded in {_format_elapsed(started)}"
    )
    return result


def _format_elapsed(started: float) -> str:
    return format_duration(int((time.monotonic() - started) * SECOND_NS))


def _with_images(stack: ParsedStack, images: Mapping[str, str]) -> ParsedStack:
    """Return the stack with its images replaced. `images` is keyed by service name."""
    services = tuple(
        with_value(service, "task.run.image", images.get(service.name, service.task.run.image))
        for service in stack.spec.services
    )
    return stack._replace(spec=with_value(stack.spec, "services", services))


def _find_built_image(build: ImageBuild, images: Iterable[Image], reporter: Reporter) -> str:
    """Return the service's latest image in the cluster, falling back to the one in the file."""
    for image in images:
        if image.name == build.repository and image.tag == build.tag:
            pushed = ago(image.pushed_at_ns / SECOND_NS)
            reporter.info(f"image for {build.key}: {image.reference}, pushed {pushed}")
            return image.reference
    if build.image:
        return build.image
    raise OperationError(
        f"{build.location}: the cluster has no image for '{build.key}' yet; run 'skep deploy "
        "--build-only' to build and push it",
        ErrorKind.INVALID,
    )


# ------------------------------------------------------------------------------------- platforms


def _node_archs(nodes: Iterable[Node]) -> Set[str]:
    """Return the architectures of the nodes that can run containers."""
    archs = (node.description.arch for node in nodes if DOCKER in node.description.engines)
    return {_GO_NAMES.get(arch, arch) for arch in archs if arch}


def select_platform(
    build: ImageBuild, engine: Engine, archs: Set[str], reporter: Reporter
) -> ImageBuild:
    """Set the build's platform to match the nodes, if necessary.

    This applies if the stack file specifies no platform and the engine's architecture differs from
    that of the nodes.

    Raises:
        OperationError: The nodes have more than one architecture.
    """
    if build.platform or "platforms" in build.options or archs <= {engine.arch}:
        return build
    if len(archs) > 1:
        raise OperationError(
            f"{build.location}: the nodes run {_format_platforms(archs)}; choose one by adding, "
            f"for example, 'platform: linux/{min(archs)}' to the service, which then runs only on "
            "matching nodes",
            ErrorKind.INVALID,
        )
    platform = _format_platforms(archs)
    reporter.info(f"building the image for {build.key} for {platform} to match the nodes")
    return build._replace(platform=platform)


async def _inspect_built_image(
    engine: Engine, build: ImageBuild, image: str, archs: Set[str]
) -> LocalImage:
    """Inspect a newly built image. Raise OperationError if no node can run it."""
    try:
        local_image = await engine.inspect_image(image)
    except CommandError as error:
        raise OperationError(
            f"{build.location}: image {image} not found after the build: {error}"
        ) from None
    if archs and local_image.arch not in archs:
        raise OperationError(
            f"{build.location}: the image for '{build.key}' was built for "
            f"{local_image.os}/{local_image.arch}, but the nodes require "
            f"{_format_platforms(archs)}; add 'platform: linux/{min(archs)}' to the service",
            ErrorKind.INVALID,
        )
    return local_image


def _format_platforms(archs: Set[str]) -> str:
    return " or ".join(f"linux/{arch}" for arch in sorted(archs))


# --------------------------------------------------------------------------------------- pruning


async def _tag_and_prune(engine: Engine, build: ImageBuild, image: str) -> None:
    """Tag a built image with a timestamp, and remove the oldest timestamp tags.

    An image that has other names or is used by a container is not deleted.
    """
    repository = f"{BUILTIN_REGISTRY}/{build.repository}"
    with contextlib.suppress(CommandError):
        tag = f"{_BUILT}{time.strftime('%Y%m%d-%H%M%S', time.gmtime())}"
        await engine.call("tag", image, f"{repository}:{tag}")
        args = ("--no-trunc", "--format", "{{.Tag}} {{.ID}}", repository)
        lines = (await engine.call("image", "ls", *args)).splitlines()
        for old_tag in outdated_tags(lines):
            with contextlib.suppress(CommandError):
                await engine.call("rmi", f"{repository}:{old_tag}")


def outdated_tags(lines: Iterable[str]) -> list[str]:
    """Return the tags to remove, given lines of the form "TAG IMAGE_ID".

    An image that was built more than once keeps only its latest tag.
    """
    rows = sorted((line.split() for line in lines if line.startswith(_BUILT)), reverse=True)
    retained: dict[str, str] = {}
    for tag, id_ in rows:
        if len(retained) < RETAINED_IMAGES:
            retained.setdefault(id_, tag)
    return [tag for tag, _ in rows if tag not in retained.values()]
