"""The images of a stack on their way from its folder to the cluster, before it is deployed."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Coroutine, Iterable, Mapping, Set
from typing import Any, NamedTuple, TypeVar

from skep import client
from skep.build import engine as engines
from skep.build.building import build_all, check_folders, local_name
from skep.build.engine import CommandError, Engine, LocalImage
from skep.build.push import Sent, send
from skep.build.reporting import Reporter
from skep.client.images import Images
from skep.client.objects import Nodes
from skep.domain.base import SECOND_NS
from skep.domain.options.option import with_value
from skep.domain.rows.images import Image
from skep.domain.rows.nodes import Node
from skep.domain.spec.imagename import OWN_SERVER
from skep.domain.spec.service import DOCKER
from skep.errors import ErrorKind, OperationError
from skep.explain.text import ago, counted, data_size, span
from skep.rpc.registry import load_server
from skep.stackfile import ImageBuild, ReadStack

T = TypeVar("T")

# On the machine that builds, of each service. The cluster has its own, for rollbacks.
KEPT = 5
_BUILT = "built-"
_GO_NAMES = {"x86_64": "amd64", "aarch64": "arm64"}


class ImageName(NamedTuple):
    """The names of an image that is being pushed."""

    target: str
    """The repository and tag in the cluster, such as "shop/web:1"."""
    display: str
    """The name to use in messages."""


class PushError(OperationError):
    """The cluster rejected an image or became unreachable during the push."""

    def __init__(self, image: str, cause: client.ClientError) -> None:
        self.summary = f"the image of {image} can't be sent"
        """The message without its cause."""
        self.cause = cause
        super().__init__(f"{self.summary}: {cause}")


async def with_built(images: Images, stack: ReadStack, reporter: Reporter) -> ReadStack:
    """The stack with the images that were built before. Raises OperationError."""
    stored = await images.list() if stack.builds else ()
    return _with_images(
        stack, {build.service: _built_before(build, stored, reporter) for build in stack.builds}
    )


async def released(images: Images, nodes: Nodes, stack: ReadStack, reporter: Reporter) -> ReadStack:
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
    check_folders(stack.builds)
    # A missing right is reported before a long build.
    async with _in_background(engines.find(reporter)) as finding:
        members, _ = await asyncio.gather(nodes.list(), _check_right(images, stack.builds[0]))
    engine = finding.result()
    archs = _archs(members)
    builds = [for_nodes(build, engine, archs, reporter) for build in stack.builds]
    name, started = stack.spec.name, time.monotonic()
    await asyncio.gather(build_all(engine, name, builds, reporter), asyncio.to_thread(load_server))
    reporter.info(f"built {counted(len(builds), 'image')} in {_since(started)}")
    built = [await _built(engine, build, local_name(build, name), archs) for build in builds]
    found = {}
    for build, image in zip(builds, built, strict=True):
        target = ImageName(f"{build.repository}:{build.tag}", build.key)
        async with _in_background(_keep_newest(engine, build, local_name(build, name))):
            sent = await sent_with_progress(images, engine, image, target, reporter)
        found[build.service] = sent.image
    return _with_images(stack, found)


@contextlib.asynccontextmanager
async def _in_background(work: Coroutine[Any, Any, T]) -> AsyncIterator[asyncio.Task[T]]:
    """Run `work` concurrently with the block, and wait for it even if the block fails. An event
    loop can hang if it shuts down while a task is starting a subprocess."""
    task = asyncio.create_task(work)
    try:
        yield task
    except BaseException:
        await asyncio.gather(task, return_exceptions=True)
        raise
    await task


async def _check_right(images: Images, build: ImageBuild) -> None:
    async with images.push(build.repository) as push:
        await push.find(())


async def sent_with_progress(
    images: Images, engine: Engine, image: LocalImage, name: ImageName, reporter: Reporter
) -> Sent:
    """Push an image, and report its size and the duration. Raises OperationError or PushError."""
    shown, started = name.display, time.monotonic()
    try:
        sent = await send(
            images,
            engine,
            image,
            name.target,
            lambda line: reporter.push_progress(f"image of {shown}: {line}"),
        )
    except client.ClientError as error:
        raise PushError(shown, error) from error
    finally:
        reporter.push_finished()
    reporter.info(
        f"image of {shown}: {data_size(sent.size_bytes)}, {data_size(sent.sent_bytes)} of it sent "
        f"in {_since(started)}"
    )
    return sent


def _since(started: float) -> str:
    return span(int((time.monotonic() - started) * SECOND_NS))


def _with_images(stack: ReadStack, images: Mapping[str, str]) -> ReadStack:
    """The stack with these images, by the names of services."""
    services = tuple(
        with_value(each, "task.run.image", images.get(each.name, each.task.run.image))
        for each in stack.spec.services
    )
    return stack._replace(spec=with_value(stack.spec, "services", services))


def _built_before(build: ImageBuild, images: Iterable[Image], reporter: Reporter) -> str:
    """The newest image of a service that the cluster has; without one, that of the file."""
    for image in images:
        if image.name == build.repository and image.tag == build.tag:
            pushed = ago(image.pushed_ns / SECOND_NS)
            reporter.info(f"image of {build.key}: {image.reference}, sent {pushed}")
            return image.reference
    if build.image:
        return build.image
    raise OperationError(
        f"{build.place}: the cluster has no image of '{build.key}' yet; 'skep deploy --build-only' "
        "builds and sends it",
        ErrorKind.INVALID,
    )


# ------------------------------------------------------------------------------------- platforms


def _archs(nodes: Iterable[Node]) -> Set[str]:
    """The architectures of the nodes that run containers."""
    archs = (node.description.arch for node in nodes if DOCKER in node.description.engines)
    return {_GO_NAMES.get(arch, arch) for arch in archs if arch}


def for_nodes(build: ImageBuild, engine: Engine, archs: Set[str], reporter: Reporter) -> ImageBuild:
    """The build for the nodes' platform, if the file names none and the engine's is another. Raises
    OperationError if they have several."""
    if build.platform or "platforms" in build.options or archs <= {engine.arch}:
        return build
    if len(archs) > 1:
        raise OperationError(
            f"{build.place}: the nodes need {_named(archs)}; add the one to build the image for to "
            f"the service, as in 'platform: linux/{min(archs)}', and only such nodes run it",
            ErrorKind.INVALID,
        )
    platform = _named(archs)
    reporter.info(f"building the image of {build.key} for {platform}, as the nodes need it")
    return build._replace(platform=platform)


async def _built(engine: Engine, build: ImageBuild, image: str, archs: Set[str]) -> LocalImage:
    """An image that was built. Raises OperationError if no node can run it."""
    try:
        found = await engine.image(image)
    except CommandError as error:
        raise OperationError(
            f"{build.place}: the build has left no image {image}: {error}"
        ) from None
    if archs and found.arch not in archs:
        raise OperationError(
            f"{build.place}: the image of '{build.key}' is for {found.os}/{found.arch}, and the "
            f"nodes need {_named(archs)}; add 'platform: linux/{min(archs)}' to the service",
            ErrorKind.INVALID,
        )
    return found


def _named(archs: Set[str]) -> str:
    return " or ".join(f"linux/{arch}" for arch in sorted(archs))


# -------------------------------------------------------------------------------------- old ones


async def _keep_newest(engine: Engine, build: ImageBuild, image: str) -> None:
    """Mark a built image by a tag of its own, and remove the oldest ones that have such a tag. An
    image with other names or with containers stays."""
    repository = f"{OWN_SERVER}/{build.repository}"
    with contextlib.suppress(CommandError):
        tag = f"{_BUILT}{time.strftime('%Y%m%d-%H%M%S', time.gmtime())}"
        await engine.call("tag", image, f"{repository}:{tag}")
        words = ("--no-trunc", "--format", "{{.Tag}} {{.ID}}", repository)
        listed = (await engine.call("image", "ls", *words)).splitlines()
        for old in outdated(listed):
            with contextlib.suppress(CommandError):
                await engine.call("rmi", f"{repository}:{old}")


def outdated(lines: Iterable[str]) -> list[str]:
    """The tags to remove, of lines with a tag and an image's id. An image that was built again
    keeps its newest tag."""
    rows = sorted((line.split() for line in lines if line.startswith(_BUILT)), reverse=True)
    kept: dict[str, str] = {}
    for tag, id_ in rows:
        if len(kept) < KEPT:
            kept.setdefault(id_, tag)
    return [tag for tag, _ in rows if tag not in kept.values()]
