"""The images of a stack on their way from its folder to the cluster, before it is deployed."""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import sys
import time
from collections.abc import Iterable, Mapping, Set

from skep import client
from skep.build import engine as engines
from skep.build.building import build_all, check_folders, local_name
from skep.build.engine import CommandError, Engine, LocalImage
from skep.build.push import Sent, send
from skep.cli.errors import Exit, Failure, as_failure
from skep.cli.terminal.output import Progress, note
from skep.client import Cluster
from skep.domain.base import SECOND_NS
from skep.domain.options.option import with_value
from skep.domain.rows.images import Image
from skep.domain.rows.nodes import Node
from skep.domain.spec.imagename import OWN_SERVER
from skep.domain.spec.service import DOCKER
from skep.explain.text import ago, counted, data_size, span
from skep.rpc.registry import load_server
from skep.stackfile import ImageBuild, ReadStack

# On the machine that builds, of each service. The cluster has its own, for rollbacks.
KEPT = 5
_BUILT = "built-"
_GO_NAMES = {"x86_64": "amd64", "aarch64": "arm64"}


async def with_built(cluster: Cluster, stack: ReadStack) -> ReadStack:
    """The stack with the images that were built before. Raises Failure."""
    images = await cluster.images.list() if stack.builds else ()
    return _with_images(
        stack, {build.service: _built_before(build, images) for build in stack.builds}
    )


async def released(cluster: Cluster, stack: ReadStack, options: argparse.Namespace) -> ReadStack:
    """The stack with images that the cluster has, by their digests: those of its `builds` are built
    and sent first, or with --no-build taken from earlier ones. Raises Failure."""
    if not stack.builds or getattr(options, "no_build", False):
        return await with_built(cluster, stack)
    check_folders(stack.builds)
    # A missing right is reported before a long build.
    nodes, engine, _ = await asyncio.gather(
        cluster.nodes.list(), engines.find(), _check_right(cluster, stack.builds[0])
    )
    archs = _archs(nodes)
    builds = [for_nodes(build, engine, archs) for build in stack.builds]
    is_quiet = bool(getattr(options, "quiet", False))
    name, started = stack.spec.name, time.monotonic()
    await asyncio.gather(
        build_all(engine, name, builds, is_quiet=is_quiet), asyncio.to_thread(load_server)
    )
    note(f"built {counted(len(builds), 'image')} in {_since(started)}")
    images = [await _built(engine, build, local_name(build, name), archs) for build in builds]
    found = {}
    for build, image in zip(builds, images, strict=True):
        sent, _ = await asyncio.gather(
            sent_with_progress(
                cluster, engine, image, f"{build.repository}:{build.tag}", build.key
            ),
            _keep_newest(engine, build, local_name(build, name)),
        )
        found[build.service] = sent.image
    return _with_images(stack, found)


async def _check_right(cluster: Cluster, build: ImageBuild) -> None:
    async with cluster.images.push(build.repository) as push:
        await push.find(())


async def build_only(cluster: Cluster, stack: ReadStack, options: argparse.Namespace) -> None:
    """Build and send a stack's images, and print their names. Raises Failure."""
    if not stack.builds:
        raise Failure("no service of the stack has 'build'; leave out --build-only", Exit.USAGE)
    names = {build.service for build in stack.builds}
    for service in (await released(cluster, stack, options)).spec.services:
        if service.name in names:
            print(service.task.run.image)


async def sent_with_progress(
    cluster: Cluster, engine: Engine, image: LocalImage, name: str, shown: str
) -> Sent:
    """Send an image, and print its size and how long it took. Raises Failure."""
    # A log needs only the result.
    progress, started = Progress(is_quiet=not sys.stderr.isatty()), time.monotonic()
    try:
        sent = await send(
            cluster, engine, image, name, lambda line: progress.say(f"image of {shown}: {line}")
        )
    except client.ClientError as error:
        raise _refused(error, shown) from None
    finally:
        progress.done()
    note(
        f"image of {shown}: {data_size(sent.size_bytes)}, {data_size(sent.sent_bytes)} of it sent "
        f"in {_since(started)}"
    )
    return sent


def _refused(error: client.ClientError, shown: str) -> Failure:
    found = as_failure(error)
    assert found is not None
    return Failure(f"the image of {shown} can't be sent: {found}", found.code)


def _since(started: float) -> str:
    return span(int((time.monotonic() - started) * SECOND_NS))


def _with_images(stack: ReadStack, images: Mapping[str, str]) -> ReadStack:
    """The stack with these images, by the names of services."""
    services = tuple(
        with_value(each, "task.run.image", images.get(each.name, each.task.run.image))
        for each in stack.spec.services
    )
    return stack._replace(spec=with_value(stack.spec, "services", services))


def _built_before(build: ImageBuild, images: Iterable[Image]) -> str:
    """The newest image of a service that the cluster has; without one, that of the file."""
    for image in images:
        if image.name == build.repository and image.tag == build.tag:
            pushed = ago(image.pushed_ns / SECOND_NS)
            note(f"image of {build.key}: {image.reference}, sent {pushed}")
            return image.reference
    if build.image:
        return build.image
    raise Failure(
        f"{build.place}: the cluster has no image of '{build.key}' yet; 'skep deploy --build-only' "
        "builds and sends it",
        Exit.USAGE,
    )


# ------------------------------------------------------------------------------------- platforms


def _archs(nodes: Iterable[Node]) -> Set[str]:
    """The architectures of the nodes that run containers."""
    archs = (node.description.arch for node in nodes if DOCKER in node.description.engines)
    return {_GO_NAMES.get(arch, arch) for arch in archs if arch}


def for_nodes(build: ImageBuild, engine: Engine, archs: Set[str]) -> ImageBuild:
    """The build for the nodes' platform, if the file names none and the engine's is another. Raises
    Failure if they have several."""
    if build.platform or "platforms" in build.options or archs <= {engine.arch}:
        return build
    if len(archs) > 1:
        raise Failure(
            f"{build.place}: the nodes need {_named(archs)}; add the one to build the image for to "
            f"the service, as in 'platform: linux/{min(archs)}', and only such nodes run it",
            Exit.USAGE,
        )
    platform = _named(archs)
    note(f"building the image of {build.key} for {platform}, as the nodes need it")
    return build._replace(platform=platform)


async def _built(engine: Engine, build: ImageBuild, image: str, archs: Set[str]) -> LocalImage:
    """An image that was built. Raises Failure if no node can run it."""
    try:
        found = await engine.image(image)
    except CommandError as error:
        raise Failure(f"{build.place}: the build has left no image {image}: {error}") from None
    if archs and found.arch not in archs:
        raise Failure(
            f"{build.place}: the image of '{build.key}' is for {found.os}/{found.arch}, and the "
            f"nodes need {_named(archs)}; add 'platform: linux/{min(archs)}' to the service",
            Exit.USAGE,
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
