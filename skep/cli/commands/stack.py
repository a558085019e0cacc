"""`skep stack ...`."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterable
from functools import partial

from skep import client, stackfile
from skep.cli.cluster import (
    advice,
    confirmation,
    deletion,
    selection,
    service_wait,
    session,
    stack_wait,
    storage_notes,
)
from skep.cli.commands import preview, stack_errors
from skep.cli.context import contextfile, working_copy
from skep.cli.errors import Exit, Failure
from skep.cli.files.project import Project, find_sources, load_project
from skep.cli.files.stack_loading import (
    Sources,
    check_name,
    raw_stack,
    read_for_display,
    stack_reader,
)
from skep.cli.options import ProjectOptions
from skep.cli.parser.everyday import RollbackOptions
from skep.cli.parser.service_options import ServiceUpdateOptions
from skep.cli.parser.stack import (
    StackChangeOptions,
    StackConfigOptions,
    StackDeployOptions,
    StackRemoveOptions,
    StackServicesOptions,
    StackTasksOptions,
)
from skep.cli.terminal import names, output
from skep.cli.views.deploy import Changes, find_awaited, list_failing_routes, url_lines
from skep.client import Cluster, conflicts
from skep.client.adapters.git import NO_CHECKOUT, read_checkout
from skep.client.cluster import prepare_write
from skep.domain.base import replace
from skep.domain.messages.control import (
    DeployStackResponse,
    OverrideScope,
    PlanApproval,
    Promotion,
    ResolveImage,
    StackVerdict,
    StackView,
)
from skep.domain.messages.planning import PlanStackResponse
from skep.domain.project import part_prefix
from skep.domain.rows.objects import Volume
from skep.domain.spec.service import StackSpec
from skep.explain import images
from skep.explain.handovers import describe_handover
from skep.explain.mounts import describe_unchanged, mount_notes
from skep.explain.text import join_names
from skep.stackfile import ParsedStack


def deploy(options: StackDeployOptions) -> None:
    """Create or update a stack, and wait for it to converge."""
    # Report invalid options and missing files before connecting to the cluster.
    _check_options(options)
    if options.no_color:
        os.environ["NO_COLOR"] = "1"
    if options.dry_run:
        from skep.cli.commands import plan

        plan.dry_run(options)
        return
    if options.is_docker_command and not options.services:
        sources = stack_sources(options)
    else:
        project, sources = load_files(options)
        options.quiet = options.quiet or project.settings.quiet

    def select_needed(whole: ParsedStack) -> ParsedStack:
        part = selection.select(whole, options)
        return part._replace(secrets=()) if options.build_only else part

    read = stack_reader(sources, select_needed)

    async def script(cluster: Cluster) -> None:
        await prepare_write(cluster)
        stack = await stack_errors.read_stack(
            cluster, read, sources, options, lambda whole: selection.select(whole, options)
        )
        if not options.preview:
            check_name(stack, sources)
        elif stack.builds:
            await preview.check_name(cluster, stack.spec.name, options)
        if options.build_only:
            from skep.cli.cluster.image_progress import build_only

            await confirmation.confirm_working_copy(
                cluster, stack.spec.name, sources, options, yes=options.yes, action="Upload images"
            )
            await build_only(cluster, stack, quiet=options.quiet)
            return
        view = await deploy_and_wait(cluster, stack, options, sources)
        if options.attach and options.services:
            from skep.cli.commands.job_run import print_completed

            named = [f"{stack.spec.name}_{key}" for key in options.services]
            await print_completed(cluster, view.select(named))
        print_urls(view)

    session.run(options, script)


def _check_options(options: StackDeployOptions) -> None:
    preview.check_options(options)
    if options.build_only and options.no_build:
        raise Failure("--build-only and --no-build are mutually exclusive", Exit.USAGE)
    if options.keep_images and (options.build_only or options.no_build):
        raise Failure("--keep-images cannot be used with --build-only or --no-build", Exit.USAGE)
    if options.rebuild and options.no_build:
        raise Failure("--build and --no-build are mutually exclusive", Exit.USAGE)
    if options.no_recreate and (options.force_recreate or options.always_recreate_deps):
        flag = "--force-recreate" if options.force_recreate else "--always-recreate-deps"
        raise Failure(f"--no-recreate and {flag} are mutually exclusive", Exit.USAGE)
    if options.dry_run and options.build_only:
        raise Failure("--dry-run and --build-only are mutually exclusive", Exit.USAGE)


def config(options: StackConfigOptions) -> None:
    """Print the merged and normalized stack files."""
    sources = stack_sources(options)
    if options.no_interpolate:
        values = raw_stack(sources)
    else:
        # --quiet only validates the files, using the same checks as a deploy.
        is_strict = options.strict or options.quiet
        stack = read_for_display(sources, options.engine or "", strict=is_strict)
        values = stackfile.stack_values(stack.spec, stack.origins, stack.undefined)
        values = stackfile.with_builds(values, stack.builds)
    if not options.quiet:
        output.write(values, shape=options.format)


def stack_sources(options: ProjectOptions) -> Sources:
    """Return the stack files and variables selected by the options."""
    name, variables = "", {}
    if isinstance(options, StackChangeOptions):
        name, variables = options.preview, preview.read_variables(options)
    return find_sources(options, preview=name, environ=variables)


def load_files(options: StackChangeOptions) -> tuple[Project, Sources]:
    """Return the project to deploy or plan, and apply its settings for orphans to `options`."""
    variables = preview.read_variables(options)
    project, sources = load_project(options, preview=options.preview, environ=variables)
    options.prune = options.prune or project.settings.remove_orphans
    options.ignore_orphans = project.settings.ignore_orphans
    return project, sources


async def deploy_and_wait(
    cluster: Cluster,
    stack: ParsedStack,
    options: StackDeployOptions,
    sources: Sources | None = None,
    *,
    promotion: Promotion | None = None,
) -> StackView:
    """Deploy a stack, wait for it to converge, and print the changes and the outcome."""
    approval = None if sources is None else await _confirm(cluster, stack, sources, options)
    checkout = NO_CHECKOUT if sources is None else read_checkout(sources.paths[0])
    reuses_images = options.keep_images or promotion is not None
    if stack.builds and not reuses_images:
        from skep.cli.cluster.image_progress import prepare_images

        stack = await prepare_images(
            cluster,
            stack,
            no_build=options.no_build,
            rebuild=options.rebuild,
            quiet=options.quiet or options.quiet_build,
        )
    spec = stack.spec
    resolve_image = ResolveImage(options.resolve_image)
    before = await _list_configs_and_secrets(cluster, stack)
    _note(await conflicts.shared_volume_warnings(cluster, stack))
    send = partial(
        cluster.stacks.deploy,
        spec,
        configs=stack.configs,
        secrets=stack.secrets,
        prune=options.prune,
        resolve_image=resolve_image,
        keep_on_failure=options.keep,
        keep_images=options.keep_images,
        choices=options.choices,
        promotion=promotion,
        partial=bool(options.services),
        no_recreate=options.no_recreate,
        up=selection.describe_up(spec, options),
        all_errors=True,
        message=options.message or checkout.subject,
        git_commit=checkout.commit,
        is_dirty=checkout.is_dirty,
        working_copy="" if sources is None else working_copy.identify(sources),
        approval=approval,
        lifetime_s=preview.lifetime_s(options),
        preview=preview.identify(spec.name, options),
    )
    try:
        response = await deletion.send_confirmed(send, options)
    except client.ClientError as error:
        raise stack_errors.describe_rejection(error, stack, sources, options) from None
    runs = ((item.name, item.task.run) for item in response.stack.spec.services if reuses_images)
    _note(f"image for {name}: {run.image}" for name, run in runs if run.image)
    _note(f"skep: warning: {note}" for note in response.backup_notes)
    _note(f"skep: warning: {note}" for note in response.evidence_notes)
    _note(f"preview: {note}" for note in response.preview_notes)
    _note(f"skep: {note}" for note in response.path_notes)
    if options.message and not (response.created or response.updated or response.removed):
        output.note("no service has changed; the message is recorded only with a new revision")
    _note(mount_notes(response.mounts))
    after = await _list_configs_and_secrets(cluster, stack)
    _note(f"created {name}" for name in sorted(after - before))
    _note(f"removed {name}" for name in sorted(before - after))
    if resolve_image is ResolveImage.NEVER:
        response = replace(response, image_problems=())
    if options.ignore_orphans:
        response = replace(response, retained=())
    return await report_and_wait(cluster, response, options)


async def _confirm(
    cluster: Cluster, stack: ParsedStack, sources: Sources, options: StackDeployOptions
) -> PlanApproval | None:
    async def show_plan() -> PlanStackResponse:
        from skep.cli.commands.plan import show_deploy_plan

        return await show_deploy_plan(cluster, stack, sources, options)

    name = stack.spec.name
    return await confirmation.confirm_working_copy(
        cluster, name, sources, options, yes=options.yes, show_plan=show_plan
    )


def print_urls(view: StackView) -> None:
    """Print a stack's URLs to stdout."""
    for line in url_lines(view):
        output.result(line)


async def report_and_wait(
    cluster: Cluster,
    response: DeployStackResponse,
    options: StackDeployOptions | RollbackOptions | ServiceUpdateOptions,
) -> StackView:
    """Print a deploy's warnings, then each change as it finishes, and then the outcome."""
    specs = response.stack.spec.services
    names.current.add_specs(specs)
    names.current.add((*response.removed, *response.retained, *response.stack.spec.omitted))
    names.current.restartable = {spec.name for spec in specs if not spec.mode.is_job}
    if options.ignore_budget:
        stack, selected = (
            response.stack,
            (*response.created, *response.updated, *response.unchanged),
        )
        changes = () if stack.update is None else stack.update.services
        selected += tuple(change.name for change in changes if change.is_restarted)
        await cluster.budgets.override(
            OverrideScope.STACK, stack.id, revision=stack.revision, services=selected
        )
    previous = await advice.read_previous(cluster, response)
    await _print_plan(cluster, response, previous, options)
    stack = response.stack
    if options.detach:
        return await _report_detached(
            cluster, response, previous, contextfile.cluster_flags(options)
        )
    # Only updated services extend the timeout, because new services have no tasks to replace.
    updated = [spec for spec in stack.spec.services if spec.name in response.updated]
    grace_s = options.grace_s if isinstance(options, StackDeployOptions) else None
    limits = await service_wait.compute_limits(cluster, options.timeout, updated, grace_s=grace_s)
    return await stack_wait.wait(
        cluster,
        stack,
        limits,
        stable_s=0.0,
        quiet=options.quiet,
        deploy=response,
        previous=previous,
    )


async def _report_detached(
    cluster: Cluster, response: DeployStackResponse, previous: StackSpec, flags: str
) -> StackView:
    """Print the changes that a deploy has started, and how to wait for them."""
    stack = response.stack
    view = await cluster.stacks.status(stack.id, revision=find_awaited(response))
    # The deploy may repeat one whose canary is already waiting.
    is_held = bool(view.awaiting_promotion)
    started = [] if is_held else list(Changes(stack, response).list_started(view))
    _note(started)
    await stack_wait.print_retention_notes(cluster, view, response, previous)
    if not started:
        for line in list_failing_routes(view, 0):
            output.warn(line)
    outcome = f"stack {stack.name} {describe_unchanged(stack.revision, response)}"
    if is_held:
        outcome = f"not released yet; awaiting promotion: {join_names(view.awaiting_promotion)}"
    elif started or view.verdict is not StackVerdict.SUCCEEDED:
        state = "is rolling out" if started else "is unchanged, but has not converged"
        wait = f"skep service wait -p {stack.name}{flags}"
        outcome = f"revision {stack.revision} {state}; to wait for it: {wait}"
    output.note(outcome)
    return view


async def _print_plan(
    cluster: Cluster,
    response: DeployStackResponse,
    previous: StackSpec,
    options: StackDeployOptions | RollbackOptions | ServiceUpdateOptions,
) -> None:
    """Print what a user should know before a deploy's rollout."""
    for name in response.networks_created:
        output.note(f"created network {name}")
    for handover in response.handovers:
        output.note(describe_handover(handover))
    reason = " to match the stack file; omit 'replicas' to keep the current count"
    for scaled in response.scaled_down:
        change = f"scaling {scaled.name} down from {scaled.before} to {scaled.after}"
        is_requested = not isinstance(options, StackDeployOptions) or any(
            f"{response.stack.name}_{text}".startswith(f"{scaled.name}=") for text in options.scale
        )
        output.note(change if is_requested else change + reason)
    _note(f"skep: {note}" for note in (*response.data_notes, *response.spec_notes))
    _note(f"skep: warning: {note}" for note in response.image_notes)
    _note(images.warnings(response.stack.spec.services, dict(response.image_problems)))
    _note(await conflicts.route_warnings(cluster, response.stack.spec.services))
    _note([f"skep: warning: {node}: {alert}" for node, alert in response.disk_alerts])
    services = response.stack.spec.services
    modified = [spec for spec in services if spec.name in (*response.created, *response.updated)]
    await storage_notes.print_placement(cluster, modified, services, previous.services)
    for name in response.retained:
        output.note(f"kept {name}, which is no longer in the stack; use --prune to remove it")
    for name in response.retained_jobs:
        output.note(f"job {name} is not run by a rollback; its effects are not undone")


def _note(lines: Iterable[str]) -> None:
    for line in lines:
        output.note(line)


async def _list_configs_and_secrets(cluster: Cluster, stack: ParsedStack) -> set[str]:
    """Return the stack's existing configs and secrets, if the stack files define any."""
    found: set[str] = set()
    if stack.configs or stack.secrets:
        name = stack.spec.name
        with contextlib.suppress(client.NotFound):
            found |= {f"config {v.config.name}" for v in await cluster.configs.list(stack=name)}
        with contextlib.suppress(client.NotFound):
            secrets = (view.name for view in await cluster.secrets.list(stack=name))
            # The content of project paths is reported by path.
            found |= {
                f"secret {item}" for item in secrets if not item.startswith(part_prefix(name))
            }
    return found


@session.on_cluster
async def ps(cluster: Cluster, options: StackTasksOptions) -> None:
    """List a stack's tasks, including terminated tasks."""
    from skep.cli.views import shown

    await shown.show(cluster, "stack.ps", options)


@session.on_cluster
async def services(cluster: Cluster, options: StackServicesOptions) -> None:
    """List a stack's services."""
    from skep.cli.views import shown

    await shown.show(cluster, "stack.services", options)


@session.on_cluster
async def rm(cluster: Cluster, options: StackRemoveOptions) -> None:
    """Remove stacks, and wait until their services and networks have been removed."""
    stack_services: dict[str, str] = {}
    networks: dict[str, str] = {}
    volumes = await _volumes_to_remove(cluster, options) if options.volumes else ()
    for name in options.names:
        # A stack can follow a repository before its first deploy.
        with contextlib.suppress(client.NotFound):
            views = await cluster.services.list(stack=name)
            stack_services |= {view.service.id: view.service.name for view in views}
            owned = await cluster.networks.list(stack=name)
            networks |= {view.network.id: view.network.name for view in owned}
        response = await cluster.stacks.remove(name)
        print(response.name or response.id)
        output.notes(response.notes)
    if stack_services and not options.detach:
        await service_wait.wait_until_removed(cluster, stack_services, options.timeout)
    if networks and not options.detach:
        # Wait for the networks too, so that an immediate redeploy does not race with their removal.
        await service_wait.wait_until_networks_removed(cluster, networks, options.timeout)
    for volume in volumes:
        await deletion.remove_volume(cluster, volume, options.timeout)


async def _volumes_to_remove(cluster: Cluster, options: StackRemoveOptions) -> tuple[Volume, ...]:
    """Return the volumes to remove with the stacks. Raises Failure if the user declines."""
    if options.detach:
        raise Failure(
            "--volumes cannot be used with --detach, because it must wait for the stack's tasks "
            "to stop",
            Exit.USAGE,
        )
    await prepare_write(cluster)
    stacks = []
    for name in options.names:
        try:
            stacks.append((await cluster.stacks.get(name)).name)
        except client.NotFound:
            if not await cluster.git.status(name):
                raise
    selection = await cluster.stacks.plan_teardown(stacks)
    deletion.note_kept(selection, options)
    volumes = selection.deleted
    files = await deletion.describe_volume_data(cluster, volumes)
    if files and not options.force:
        await deletion.ask(cluster, f"Delete all data in volumes {'; '.join(files)}?")
    return volumes
