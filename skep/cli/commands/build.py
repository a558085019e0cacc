"""`skep build` and `skep push`."""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence

from skep.build import bases, pipeline
from skep.build.engine import CommandError, Engine, find_engine, run_builder
from skep.build.reporting import Reporter
from skep.cli.cluster import confirmation, selection, session
from skep.cli.cluster.image_progress import reporting
from skep.cli.commands import stack_errors
from skep.cli.errors import Failure
from skep.cli.files import build_settings
from skep.cli.files.project import load_project
from skep.cli.files.stack_loading import Sources, stack_reader
from skep.cli.parser.build import BuildOptions, PushOptions
from skep.cli.terminal.output import note, warn
from skep.client import Cluster
from skep.client.cluster import prepare_write
from skep.stackfile import ImageBuild, ParsedStack


def build(options: BuildOptions) -> None:
    """Build the project's images, and store them in the cluster without deploying them."""
    if options.progress:
        os.environ["COMPOSE_PROGRESS"] = options.progress
    read, sources = _load(options)
    remembered = {"args": _read_build_args(options.build_args), "ssh": options.ssh}
    remembered = {key: value for key, value in remembered.items() if value}
    switches = {"no_cache": options.no_cache, "pull": options.pull}
    settings = {**remembered, **{key: True for key, is_on in switches.items() if is_on}}

    async def script(cluster: Cluster) -> None:
        if not options.dry_run:
            await prepare_write(cluster)
        stack = await _read_stack(cluster, read, sources, options)
        selected = pipeline.used_builds(stack)
        if not selected:
            note("no services to build")
            return
        if options.dry_run:
            for item in selected:
                print(f"would build {item.key}")
            return
        await confirmation.confirm_working_copy(
            cluster, stack.spec.name, sources, options, yes=options.yes, action="Upload images"
        )
        # As in Compose, the flags also reach the other services that build the same `image`.
        flagged = selected + [
            item
            for item in stack.builds
            if any(item.image == one.image and item.is_same_image(one) for one in selected)
            if item.image and item not in selected
        ]
        builds = tuple(
            build_settings.override(item, settings) if item in flagged else item
            for item in build_settings.apply(stack, skip=flagged).builds
        )
        stack = stack._replace(builds=builds)
        with reporting(quiet=options.quiet) as reporter:
            await pipeline.build_and_push(cluster.images, cluster.nodes, stack, reporter)
            build_settings.remember(flagged, remembered)
            if options.pull:
                await _update_bases(await find_engine(reporter), pipeline.used_builds(stack))
            if options.push:
                await _push(_list_tags(selected), reporter, ignore_failures=False)

    session.run(options, script)


def push(options: PushOptions) -> None:
    """Push the images that were built for the project to the registries that their names select."""
    read, sources = _load(options)

    async def script(cluster: Cluster) -> None:
        options.no_build = True
        tags = _list_tags(pipeline.used_builds(await _read_stack(cluster, read, sources, options)))
        if not tags:
            note("no images to push: no service has both 'build' and 'image'")
        elif options.dry_run:
            for tag in tags:
                print(f"would push {tag}")
        else:
            with reporting(quiet=options.quiet) as reporter:
                await _push(tags, reporter, ignore_failures=options.ignore_push_failures)

    session.run(options, script)


def _load(
    options: BuildOptions | PushOptions,
) -> tuple[Callable[[str, bool], ParsedStack], Sources]:
    project, sources = load_project(options)
    options.quiet = options.quiet or project.settings.quiet
    sources = sources._replace(
        run_commands=isinstance(options, BuildOptions) and not options.dry_run
    )
    # Without the secrets, their commands are not run.
    return stack_reader(sources, lambda stack: stack._replace(secrets=())), sources


async def _read_stack(
    cluster: Cluster,
    read: Callable[[str, bool], ParsedStack],
    sources: Sources,
    options: BuildOptions | PushOptions,
) -> ParsedStack:
    return await stack_errors.read_stack(
        cluster, read, sources, options, lambda stack: selection.select(stack, options)
    )


def _read_build_args(words: Sequence[str]) -> dict[str, str]:
    """Parse --build-arg. As in Docker, a name alone takes its value from the environment."""
    args = {}
    for word in words:
        name, separator, value = word.partition("=")
        if separator or name in os.environ:
            args[name] = value if separator else os.environ[name]
    return args


async def _update_bases(engine: Engine, builds: Sequence[ImageBuild]) -> None:
    """Update the engine's copies of the base images.

    BuildKit pulls only into its own cache, and prefers the engine's copy in a build without --pull,
    so the next deploy would return to the old base image.
    """
    for name in dict.fromkeys(name for item in builds for name in bases.list_bases(item)):
        try:
            image = await engine.inspect_image(name)
        except CommandError:
            continue
        try:
            await engine.call("pull", "-q", "--platform", f"{image.os}/{image.arch}", name)
        except CommandError as error:
            warn(f"the next build may use an older {name}, because pulling it failed: {error}")


def _list_tags(builds: Sequence[ImageBuild]) -> list[str]:
    """Return the names that Compose would push. It skips builds without an `image`."""
    tags = []
    for item in (item for item in builds if item.image):
        extra = item.options.get("tags")
        tags += [item.image, *(extra if isinstance(extra, list) else ())]
    return [*dict.fromkeys(tags)]


async def _push(tags: Sequence[str], reporter: Reporter, *, ignore_failures: bool) -> None:
    """Push images from the local engine, with its credentials. Raises Failure."""
    engine = await find_engine(reporter)
    for tag in tags:
        if code := await run_builder((engine.program, "push", tag), engine.environ, reporter):
            message = f"failed to push {tag}: {engine.program} exited with code {code}"
            if not ignore_failures:
                raise Failure(message)
            warn(message)
