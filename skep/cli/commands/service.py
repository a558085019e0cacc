"""`skep service ...`.

Handlers import their own dependencies, so that list commands start quickly.
"""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Iterable, Iterator, Mapping, Sequence
from functools import partial

from skep.cli.cluster import deletion, session, short_names
from skep.cli.errors import Exit, Failure, failure_with_message
from skep.cli.options import RolloutOptions
from skep.cli.parser.everyday import ScaleOptions
from skep.cli.parser.scale import parse_scale
from skep.cli.parser.service import (
    ServiceInspectOptions,
    ServiceListOptions,
    ServiceRemoveOptions,
    ServiceRollbackOptions,
    ServiceScaleOptions,
    ServiceTasksOptions,
)
from skep.cli.parser.service_options import (
    ServiceCreateOptions,
    ServiceSpecOptions,
    ServiceUpdateOptions,
)
from skep.cli.terminal import output
from skep.cli.views import shown
from skep.client import (
    AlreadyExists,
    Cluster,
    FailedPrecondition,
    InvalidArgument,
    NotFound,
    Superseded,
)
from skep.client.convergence import is_paused
from skep.domain.base import SECOND_NS, TaskId
from skep.domain.messages.control import OverrideScope, ResolveImage, ServiceView
from skep.domain.rows.objects import Service, Task
from skep.domain.rows.shipments import NO_CHOICES, FileChoices
from skep.domain.spec.modes import scaling_error
from skep.domain.spec.service import PROCESS, ServiceSpec, UpdatePolicy
from skep.explain.autoscale import MANUAL_SCALE_NOTE
from skep.explain.conditions import explain_status


@session.on_cluster
async def ls(cluster: Cluster, options: ServiceListOptions) -> None:
    """List services."""
    await shown.show(cluster, "service.ls", options)


@session.on_cluster
async def ps(cluster: Cluster, options: ServiceTasksOptions) -> None:
    """List the tasks of services, including terminated tasks."""
    try:
        await shown.show(cluster, "service.ps", options)
    except NotFound:
        from skep.explain.remedies import task_as_service_hint

        hint = next(filter(None, map(task_as_service_hint, options.refs)), "")
        if not hint:
            raise
        raise Failure(hint) from None


def inspect(options: ServiceInspectOptions) -> None:
    """Display services in full, as a summary, or as selected fields."""
    from skep.cli.commands import inspection
    from skep.listing import docker

    inspection.inspect(
        options, lambda cluster, ref: cluster.services.get(ref), _pretty, docker.inspect_service
    )


async def _pretty(cluster: Cluster, views: Sequence[ServiceView]) -> Iterable[str]:
    from skep.cli.views import network_text, pretty

    tasks = [task for view in views for task in await cluster.tasks.list(service=view.service.id)]
    scene = network_text.ClusterObjects(
        nodes=await cluster.nodes.list(),
        tasks=tasks,
        networks=await cluster.networks.list(),
        block=(await cluster.info()).cluster.block,
    )
    return [pretty.service_text(view, scene) for view in views]


def create(options: ServiceCreateOptions) -> None:
    """Create a service, and wait until it has run for the update monitor period."""
    from skep.cli.cluster import service_wait
    from skep.cli.files.stack_loading import read_env_files
    from skep.cli.spec import flags

    # --env takes precedence over --env-file.
    file_variables = read_env_files(options.env_file)
    options.env = [*(f"{name}={value}" for name, value in file_variables.items()), *options.env]

    async def script(cluster: Cluster) -> None:
        engine = options.engine or (await cluster.info()).cluster.default_engine
        if options.image is not None and not options.engine and engine == PROCESS:
            raise Failure(
                f"--image {options.image}: this cluster runs services as host processes by "
                "default. Add --engine docker to run the image in a container, or --engine "
                "process to run the command without one",
                Exit.USAGE,
            )
        spec = flags.build_spec(options, engine)
        resolve_image = ResolveImage.NEVER if options.no_resolve_image else ResolveImage.AUTO
        with _map_errors_to_flags(is_new=True):
            send = partial(cluster.services.create, spec, resolve_image=resolve_image)
            service = await deletion.send_publishing(send, options)
        _warn_of_image_problems(service)
        await _warn_of_conflicts(cluster, service)
        print(service.id, flush=True)
        async with _storage_notes(cluster, [service], options):
            if not options.detach:
                # Wait for the service to stabilize, because a task that crashes on startup still
                # runs briefly.
                await service_wait.converge(
                    cluster,
                    {service.id: service.revision},
                    service_wait.WaitLimits(options.timeout),
                    stable_s=spec.update.monitor_ns / SECOND_NS,
                    quiet=options.quiet,
                )

    session.run(options, script)


def _resolve_policy(options: ServiceSpecOptions) -> ResolveImage:
    """Return the image resolution policy of an update.

    As in Docker, specifying an image always queries the registry, even if the image is unchanged.
    """
    if options.no_resolve_image:
        return ResolveImage.NEVER
    return ResolveImage.CHANGED if options.image is None else ResolveImage.ALWAYS


def _warn_of_image_problems(service: Service) -> None:
    from skep.explain import images

    for line in images.warnings([service.spec], {service.name: service.image_problem}):
        output.note(line)


async def _warn_of_conflicts(cluster: Cluster, service: Service) -> None:
    from skep.client import conflicts

    for line in await conflicts.route_warnings(cluster, [service.spec]):
        output.note(line)


@contextlib.contextmanager
def _map_errors_to_flags(*, is_new: bool) -> Iterator[None]:
    """Rewrite manager errors to name the flag that set the offending spec field."""
    from skep.cli.spec import flags

    try:
        yield
    except (AlreadyExists, InvalidArgument, FailedPrecondition) as error:
        message = flags.replace_field_with_flag(error.message, error.field, is_new=is_new)
        raise failure_with_message(error, message) from None


def scale(options: ServiceScaleOptions) -> None:
    """Scale services, then wait for all of them to converge."""
    targets = [parse_scale(text) for text in options.targets]

    async def script(cluster: Cluster) -> None:
        # Resolve all names first, so that a misspelled name changes nothing.
        names = [await short_names.resolve(cluster, name) for name, _ in targets]
        services = [(await cluster.services.get(name)).service for name in names]
        await _scale(cluster, services, targets, options)

    session.run(options, script)


def scale_in_project(options: ScaleOptions) -> None:
    """Scale services of a project, then wait for all of them to converge."""
    from skep.cli.cluster.project import Scope

    targets = [parse_scale(text) for text in options.services]
    scope = Scope(options, [name for name, _ in targets])

    async def script(cluster: Cluster) -> None:
        services = [target.service for target in await scope.resolve(cluster, accepts_tasks=False)]
        await _scale(cluster, services, targets, options)

    session.run(options, script)


async def _scale(
    cluster: Cluster,
    services: Sequence[Service],
    targets: Sequence[tuple[str, int]],
    options: RolloutOptions,
) -> None:
    for service, (_, replicas) in zip(services, targets, strict=True):
        if error := scaling_error(service.spec, replicas):
            raise Failure(error, Exit.USAGE)
    ids = [service.id for service in services]
    for service_id, (name, _) in zip(ids, targets, strict=True):
        if ids.count(service_id) > 1:
            raise Failure(f"'{name}': service is specified more than once", Exit.USAGE)
    updated = []
    for service_id, (name, replicas) in zip(ids, targets, strict=True):
        updated.append(await cluster.services.scale(service_id, replicas))
        print(f"{name} scaled to {replicas}", flush=True)
        if updated[-1].spec.autoscale is not None:
            output.note(f"{name}: {MANUAL_SCALE_NOTE}")
    async with _storage_notes(cluster, updated, options):
        await _wait(cluster, updated, options)
    for service in () if options.detach else updated:
        await _check_count(cluster, service)


async def _check_count(cluster: Cluster, scaled: Service) -> None:
    """Raise Superseded if a service has converged on another count than the requested one."""
    count = (await cluster.services.get(scaled.id)).service.spec.replicas
    if count != scaled.spec.replicas:
        raise Superseded(f"{scaled.name}: superseded; it was scaled to {count} in the meantime")


@contextlib.asynccontextmanager
async def _storage_notes(
    cluster: Cluster, services: Sequence[Service], options: RolloutOptions
) -> AsyncIterator[None]:
    """Print storage notes before and after waiting for convergence.

    Image-declared volumes are not known until the wait is over.
    """
    from skep.cli.cluster import storage_notes

    output.notes(note for service in services for note in service.notes)
    specs = [service.spec for service in services if service.spec.replicas]
    yield
    if not options.quiet:
        await storage_notes.print_anonymous(cluster, specs)


async def _warn_of_interruptions(
    cluster: Cluster, services: Sequence[Service], options: RolloutOptions
) -> None:
    from skep.cli.cluster import service_wait

    if not options.quiet:
        await service_wait.warn_of_interruptions(cluster, [service.spec for service in services])


async def _wait(
    cluster: Cluster,
    services: Sequence[Service],
    options: RolloutOptions,
    policy: UpdatePolicy | None = None,
) -> None:
    """Wait for these service revisions, unless --detach is set.

    The timeout comes from --timeout, or otherwise from `policy`.
    """
    if options.detach:
        return
    from skep.cli.cluster import service_wait

    specs = [service.spec for service in services]
    limits = await service_wait.compute_limits(cluster, options.timeout, specs, policy)
    revisions = {service.id: service.revision for service in services}
    await service_wait.converge(cluster, revisions, limits, quiet=options.quiet)


def update(options: ServiceUpdateOptions) -> None:
    """Update a service and wait for it to converge."""
    from skep.cli.spec import flags

    if options.rollback:
        if not flags.is_empty(options):
            raise Failure(
                "other flags cannot be combined with --rollback; roll back first, then update the "
                "service",
                Exit.USAGE,
            )
        session.run(options, lambda cluster: roll_back(cluster, options.ref, None, options))
        return
    edit = flags.build_edit(options)

    async def script(cluster: Cluster) -> None:
        before = (
            await cluster.services.get(await short_names.resolve(cluster, options.ref))
        ).service
        for line in flags.missing_item_warnings(options, before.spec):
            output.note(line)
        if await _deploy_through_stack(cluster, before, edit(before.spec), options):
            return
        resolve_image = _resolve_policy(options)
        with _map_errors_to_flags(is_new=False):
            send = partial(cluster.services.change, before.id, edit, resolve_image=resolve_image)
            service = await deletion.send_confirmed(send, options)
        if resolve_image is ResolveImage.ALWAYS:
            _warn_of_image_problems(service)
        is_held = before.canary is not None and before.canary.is_held
        if is_held and service.spec == before.spec and service.canary and service.canary.is_held:
            # `change` leaves a release paused, so that scaling does not return a canary's traffic.
            service = await cluster.services.update(
                service.id, service.spec, version=service.version
            )
        is_overridden = await _override_budget(cluster, service, options)
        if service.spec == before.spec and not is_overridden:
            outcome = (
                "resuming its update" if is_paused(before) or is_held else "nothing was changed"
            )
            output.note(f"{service.name} is already up to date; {outcome}")
        _warn_of_steps(before, service)
        await _warn_of_conflicts(cluster, service)
        output.result(service.name)
        await _warn_of_interruptions(cluster, [service], options)
        async with _storage_notes(cluster, [service], options):
            await _wait(cluster, [service], options)
        if options.replicas is not None and not options.detach:
            await _check_count(cluster, service)

    session.run(options, script)


async def _override_budget(cluster: Cluster, service: Service, options: RolloutOptions) -> bool:
    """Override the disruption budget for a revision, if requested. Return whether it applied."""
    return options.ignore_budget and await cluster.budgets.override(
        OverrideScope.SERVICE, service.id, revision=service.revision
    )


async def _deploy_through_stack(
    cluster: Cluster, before: Service, spec: ServiceSpec, options: ServiceUpdateOptions
) -> bool:
    """Deploy a service update through its stack if it has pre-start steps, such as a migration.

    Returns whether the update was deployed through the stack.
    """
    from skep.client.releases import choose_stack_release

    resolve_image = await choose_stack_release(cluster, before, spec, _resolve_policy(options))
    if before.stack_id is None or resolve_image is None:
        return False
    if spec.autoscale is not None and options.replicas is not None:
        raise Failure(
            "--replicas: this update deploys the stack, which keeps the count of an autoscaled "
            "service; scale the service separately",
            Exit.USAGE,
        )
    from skep.cli.commands.stack import report_and_wait

    send = partial(cluster.stacks.release, before.stack_id, spec, resolve_image)
    response = await deletion.send_confirmed(send, options)
    print(before.name, flush=True)
    await report_and_wait(cluster, response, options)
    return True


def _warn_of_steps(before: Service, after: Service) -> None:
    """Warn if an update skipped the service's pre-start steps.

    This happens in a preview if the image tag is unchanged but resolves to a new digest.
    """
    from skep.domain.releases import needs_steps

    if needs_steps(before.spec, after.spec):
        output.note(
            f"{after.name}: its pre_start steps were skipped; they will run on the next 'skep "
            "up' of its stack"
        )


async def restart(
    cluster: Cluster, targets: Sequence[Service | Task], options: RolloutOptions
) -> None:
    """Restart services with a rolling update, or replace individual tasks, and wait."""
    for task in (target for target in targets if isinstance(target, Task)):
        if task.is_terminal or not task.is_wanted:
            raise Failure(
                f"task '{task.id}' has terminated or is stopping; to replace all of the "
                f"service's tasks, run: skep restart service/{task.service_name}",
                Exit.REFUSED,
            )
    services: dict[str, Service] = {}
    successors: dict[TaskId, TaskId] = {}
    for target in targets:
        if isinstance(target, Service):
            services[target.id] = await cluster.services.restart(target.id)
            await _override_budget(cluster, services[target.id], options)
        else:
            successors[target.id] = (await cluster.tasks.restart(target.id)).id
            if options.ignore_budget:
                await cluster.budgets.override(OverrideScope.TASK, successors[target.id])
            service = (await cluster.services.get(target.service_id)).service
            services.setdefault(service.id, service)
        output.result(target.name)
    await _warn_of_interruptions(cluster, list(services.values()), options)
    await _wait(cluster, list(services.values()), options)
    if not options.detach:
        await _check_replaced(cluster, successors)


async def _check_replaced(cluster: Cluster, successors: Mapping[TaskId, TaskId]) -> None:
    """Raise Failure if a task is still running because its replacement did not become ready."""
    problems = []
    for old, new in successors.items():
        # Old terminated tasks may have been pruned.
        with contextlib.suppress(NotFound):
            task = await cluster.tasks.get(old)
            if task.is_wanted and old != new:
                status = (await cluster.tasks.get(new)).status
                reason = explain_status(status)
                problems.append(
                    f"{task.name} was not replaced and is still running: its replacement did not "
                    f"become ready: {reason}"
                )
    if problems:
        raise Failure("; ".join(problems))


@session.on_cluster
async def rollback(cluster: Cluster, options: ServiceRollbackOptions) -> None:
    """Roll a service back to an earlier spec, and wait for it to converge."""
    if options.revision is not None:
        from skep.cli.commands import canary

        await canary.abort(cluster, options)
        return
    await roll_back(cluster, options.ref, options.to, options, options.choices)


async def roll_back(
    cluster: Cluster,
    ref: str,
    revision: int | None,
    options: RolloutOptions,
    choices: FileChoices = NO_CHOICES,
) -> None:
    """Roll a service back to `revision` or its previous spec, and wait for it to converge."""
    from skep.cli.commands import canary

    before = (await cluster.services.get(ref)).service
    deploy = await canary.find_deploy(cluster, before.id) if before.canary else None
    send = partial(cluster.services.rollback, before.id, revision=revision, choices=choices)
    service = await deletion.send_confirmed(send, options)
    await _override_budget(cluster, service, options)
    output.result(service.name)
    message = service.update.message if service.update else ""
    if not options.quiet:
        output.note(f"rollback: {message or 'manually requested rollback'}")
        if service.spec.replicas < before.spec.replicas:
            numbers = f"from {before.spec.replicas} to {service.spec.replicas}"
            output.note(f"scaled {service.name} down {numbers} to match the earlier spec")
    release = service.update.canary if before.canary and service.update else None
    if release is not None and release.is_aborted_by_user and not options.detach:
        output.notes(service.notes)
        await canary.follow_abort(cluster, service, deploy, options)
        return
    async with _storage_notes(cluster, [service], options):
        await _wait(cluster, [service], options, before.spec.rollback)


@session.on_cluster
async def rm(cluster: Cluster, options: ServiceRemoveOptions) -> None:
    """Remove services, and wait until their tasks have stopped."""
    removed = {}
    for ref in options.refs:
        response = await cluster.services.remove(ref)
        removed[response.id] = response.name or response.id
        print(removed[response.id])
        output.notes(response.notes)
    if not options.detach:
        from skep.cli.cluster import service_wait

        await service_wait.wait_until_removed(cluster, removed, options.timeout)
