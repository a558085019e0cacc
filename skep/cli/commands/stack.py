"""`skep stack ...`."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable

from skep import client, stackfile
from skep.cli.cluster import deletion, service_wait, session, stack_wait, storage_notes
from skep.cli.commands import preview
from skep.cli.errors import Exit, Failure, as_failure
from skep.cli.files.stacks import (
    Sources,
    check_name,
    raw_stack,
    shown_stack,
    stack_paths,
    stack_reader,
)
from skep.cli.options import RolloutOptions
from skep.cli.parser.stack import (
    StackChangeOptions,
    StackConfigOptions,
    StackDeployOptions,
    StackFileOptions,
    StackRemoveOptions,
    StackServicesOptions,
    StackTasksOptions,
)
from skep.cli.terminal import output
from skep.cli.views import shown
from skep.client import Cluster, conflicts
from skep.domain.base import replace
from skep.domain.messages.control import DeployStackResponse, ResolveImage
from skep.domain.messages.files import VolumeView
from skep.domain.spec.service import DOCKER
from skep.explain import images
from skep.explain.stackerrors import placed
from skep.stackfile import ReadStack

# New services must run for so long. Most programs that can't work at all end sooner.
NEW_SERVICE_S = 1.0


def deploy(options: StackDeployOptions) -> None:
    """Create or update a stack, and wait until it runs."""
    # Wrong options and a missing file are reported before an unreachable cluster.
    preview.check_options(options)
    if options.build_only and options.no_build:
        raise Failure("--build-only and --no-build exclude each other", Exit.USAGE)
    sources = sources_of(options)
    read = stack_reader(sources)

    async def script(cluster: Cluster) -> None:
        # The meaning of the files may depend on the engine.
        engine = (await cluster.info()).cluster.default_engine
        stack = read(engine, engine == DOCKER or DOCKER in await cluster.nodes.engines())
        if not options.preview:
            check_name(stack, sources.paths)
        elif stack.builds:
            await preview.check_name(cluster, stack.spec.name, options)
        if options.build_only:
            from skep.cli.cluster.images import build_only

            await build_only(cluster, stack, quiet=options.quiet)
            return
        answer = await deploy_and_wait(cluster, stack, options)
        if answer.stack.expires_ns is not None:
            await preview.report(cluster, answer.stack)

    session.run(options, script)


def config(options: StackConfigOptions) -> None:
    """Print stack files merged and normalized."""
    sources = sources_of(options)
    if options.no_interpolate:
        values = raw_stack(sources)
    else:
        # --quiet only checks the files, as a deployment would.
        is_strict = options.strict or options.quiet
        stack = shown_stack(sources, options.engine or "", is_strict=is_strict)
        values = stackfile.stack_values(stack.spec, stack.origins, stack.undefined)
        values = stackfile.with_builds(values, stack.builds)
    if not options.quiet:
        output.write(values, shape=options.format)


def sources_of(options: StackFileOptions) -> Sources:
    """The stack files that a command is about."""
    name, variables = "", {}
    if isinstance(options, StackChangeOptions):
        name, variables = options.preview, preview.read_variables(options)
    paths = stack_paths(options.files, is_preview=bool(name))
    return Sources(paths, options.name, options.env_files, options.profiles, variables, name)


async def deploy_and_wait(
    cluster: Cluster, stack: ReadStack, options: StackDeployOptions
) -> DeployStackResponse:
    """Deploy, print what changed, and wait."""
    if stack.builds:
        from skep.cli.cluster.images import prepare_images

        stack = await prepare_images(cluster, stack, no_build=options.no_build, quiet=options.quiet)
    spec = stack.spec
    how = ResolveImage(options.resolve_image)
    before = await _files(cluster, stack)
    _note(await conflicts.shared_volumes(cluster, stack))
    try:
        answer = await cluster.stacks.deploy(
            spec,
            configs=stack.configs,
            secrets=stack.secrets,
            is_prune=options.prune,
            resolve_image=how,
            is_kept=options.keep,
            lifetime_s=preview.lifetime_s(options),
            preview=preview.identify(spec.name, options),
        )
    except client.ClientError as error:
        found = as_failure(error)
        assert found is not None
        raise Failure(placed(str(found), stack), found.code) from None
    _note(f"preview: {note}" for note in answer.preview_notes)
    after = await _files(cluster, stack)
    _note(f"created {name}" for name in sorted(after - before))
    _note(f"removed {name}" for name in sorted(before - after))
    if how is ResolveImage.NEVER:
        answer = replace(answer, image_problems=())
    await report_and_wait(cluster, answer, options)
    return answer


async def report_and_wait(
    cluster: Cluster, answer: DeployStackResponse, options: RolloutOptions
) -> None:
    """Print what a deploy has changed, and wait until it runs."""
    for name in answer.networks_created:
        output.note(f"created network {name}")
    ends = await stack_wait.ends(cluster, answer)
    for what, names in (
        ("created", answer.created),
        ("updated", answer.updated),
        ("unchanged", answer.unchanged),
        ("removed", answer.removed),
    ):
        for name in names:
            output.note(f"{what} {name}{ends.get(name, '')}")
    for new, old in answer.renamed:
        output.note(
            f"{new} replaces {old} and takes over its data; it starts once {old} has stopped"
        )
    for scaled in answer.scaled_down:
        output.note(
            f"scaled {scaled.name} down from {scaled.before} to {scaled.after}, as the stack file "
            "says; without 'replicas' there it keeps its number"
        )
    _note(images.warnings(answer.stack.spec.services, dict(answer.image_problems)))
    _note(await conflicts.warnings(cluster, answer.stack.spec.services))
    _note([f"skep: warning: {node}: {alert}" for node, alert in answer.disk_alerts])
    services = answer.stack.spec.services
    changes = () if answer.stack.update is None else answer.stack.update.services
    later = {change.name for change in changes if change.is_waiting}
    changed = [
        each
        for each in services
        if each.name in (*answer.created, *answer.updated) and each.name not in later
    ]
    written = [spec for spec in services if spec.name in (*answer.created, *answer.updated)]
    await storage_notes.print_placement(cluster, written, services)
    await service_wait.warn_of_interruptions(cluster, changed, answer.created)
    for name in answer.kept:
        output.note(f"kept {name}, which the stack no longer names; --prune removes it")
    for name in answer.jobs_kept:
        output.note(f"{name} isn't run by a rollback; what it has done stays done")
    if not options.detach:
        # A new service has nothing to replace, but the rest of the stack may.
        changed = [each for each in services if each.name in answer.updated]
        limits = await service_wait.limits(cluster, options.timeout, changed)
        # Managers of earlier releases don't watch new services.
        is_watched = answer.stack.update is not None or not answer.created
        stable_s = 0.0 if is_watched else NEW_SERVICE_S
        await stack_wait.wait(
            cluster, answer.stack, limits, stable_s=stable_s, quiet=options.quiet, deploy=answer
        )
        if answer.removed:
            gone = {name: name for name in answer.removed}
            await service_wait.until_removed(cluster, gone, limits.total_s)
        await storage_notes.print_unmounted(cluster, answer.stack.spec)
    await storage_notes.print_anonymous(cluster, written)


def _note(lines: Iterable[str]) -> None:
    for line in lines:
        output.note(line)


async def _files(cluster: Cluster, stack: ReadStack) -> set[str]:
    """The stack's configs and secrets, if it has any of its own to write."""
    found: set[str] = set()
    if stack.configs or stack.secrets:
        name = stack.spec.name
        with contextlib.suppress(client.NotFound):
            found |= {f"config {v.config.name}" for v in await cluster.configs.list(stack=name)}
        with contextlib.suppress(client.NotFound):
            found |= {f"secret {view.name}" for view in await cluster.secrets.list(stack=name)}
    return found


@session.on_cluster
async def ps(cluster: Cluster, options: StackTasksOptions) -> None:
    """List a stack's tasks, including ended ones."""
    await shown.show(cluster, "stack.ps", options)


@session.on_cluster
async def services(cluster: Cluster, options: StackServicesOptions) -> None:
    """List a stack's services."""
    await shown.show(cluster, "stack.services", options)


@session.on_cluster
async def rm(cluster: Cluster, options: StackRemoveOptions) -> None:
    """Remove stacks, and wait until their services and networks are gone."""
    held: dict[str, str] = {}
    networks: dict[str, str] = {}
    volumes = await _own_volumes(cluster, options) if options.volumes else ()
    for name in options.names:
        views = await cluster.services.list(stack=name)
        held |= {view.service.id: view.service.name for view in views}
        with contextlib.suppress(client.Unsupported):
            owned = await cluster.networks.list(stack=name)
            networks |= {view.network.id: view.network.name for view in owned}
        answer = await cluster.stacks.remove(name)
        print(answer.name or answer.id)
    if held and not options.detach:
        await service_wait.until_removed(cluster, held, options.timeout)
    if networks and not options.detach:
        # A deployment right after this must not find networks that are being removed.
        await service_wait.until_networks_removed(cluster, networks, options.timeout)
    for view in volumes:
        await deletion.remove_volume(cluster, view.volume, options.timeout)


async def _own_volumes(cluster: Cluster, options: StackRemoveOptions) -> tuple[VolumeView, ...]:
    """The volumes that are to be removed with stacks: those that are named like them. Others may
    have been there before. Raises Failure unless the user agrees."""
    if options.detach:
        raise Failure("--volumes has to wait for the stack's tasks: leave out --detach", Exit.USAGE)
    own = {
        view.service.name
        for name in options.names
        for view in await cluster.services.list(stack=name)
    }
    found = []
    for view in await cluster.volumes.list():
        stack, name = view.volume.stack, view.volume.name
        if stack not in options.names or view.volume.is_bind:
            continue
        if others := set(view.services) - own:
            output.note(f"kept volume {name}, which {', '.join(sorted(others))} uses as well")
        elif not view.volume.is_of_its_stack:
            output.note(f"kept volume {name}, which isn't named like its stack")
        else:
            found.append(view)
    files = await deletion.files_of(cluster, found)
    if files and not options.force:
        deletion.confirm(f"Delete all files of the volumes {'; '.join(files)}?")
    return tuple(found)
