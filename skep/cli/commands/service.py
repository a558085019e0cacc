"""`skep service ...`.

What only some of the commands need is imported by those, so that lists appear at once.
"""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Iterable, Iterator, Mapping, Sequence

from skep.cli.cluster import session
from skep.cli.errors import Exit, Failure, as_failure
from skep.cli.options import RolloutOptions
from skep.cli.parser.options import COUNT_DIGITS
from skep.cli.parser.service import (
    ServiceInspectOptions,
    ServiceListOptions,
    ServiceRemoveOptions,
    ServiceRestartOptions,
    ServiceRollbackOptions,
    ServiceScaleOptions,
    ServiceTasksOptions,
    ServiceWaitOptions,
    TaskListOptions,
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
    InvalidArgument,
    NotFound,
    Refused,
    Unsupported,
)
from skep.client.convergence import is_paused
from skep.domain.base import SECOND_NS, TaskId
from skep.domain.messages.control import ResolveImage, ServiceView
from skep.domain.rows.objects import Service, Task
from skep.domain.spec.modes import scaling_error
from skep.domain.spec.service import PROCESS, ServiceSpec, UpdatePolicy


@session.on_cluster
async def ls(cluster: Cluster, options: ServiceListOptions) -> None:
    """List services."""
    await shown.show(cluster, "service.ls", options)


@session.on_cluster
async def ps(cluster: Cluster, options: ServiceTasksOptions) -> None:
    """List the tasks of services, including ended ones."""
    try:
        await shown.show(cluster, "service.ps", options)
    except NotFound:
        from skep.explain.remedies import not_a_service

        hint = next(filter(None, map(not_a_service, options.refs)), "")
        if not hint:
            raise
        raise Failure(hint) from None


@session.on_cluster
async def ps_anywhere(cluster: Cluster, options: TaskListOptions) -> None:
    """List the tasks of the whole cluster, or of services and stacks."""
    await shown.show(cluster, "service.ps_anywhere", options)


def inspect(options: ServiceInspectOptions) -> None:
    """Show whole services, their most important fields, or single ones."""
    from skep.cli.commands import inspection
    from skep.listing import docker

    inspection.inspect(
        options, lambda cluster, ref: cluster.services.get(ref), _pretty, docker.inspect_service
    )


async def _pretty(cluster: Cluster, views: Sequence[ServiceView]) -> Iterable[str]:
    from skep.cli.views import network_text, pretty

    tasks = [task for view in views for task in await cluster.tasks.list(service=view.service.id)]
    scene = network_text.Scene(tasks=tasks)
    # An older cluster has no networks.
    with contextlib.suppress(Unsupported):
        scene = network_text.Scene(
            nodes=await cluster.nodes.list(),
            tasks=tasks,
            networks=await cluster.networks.list(),
            block=(await cluster.info()).cluster.block,
        )
    return [pretty.service_text(view, scene) for view in views]


def create(options: ServiceCreateOptions) -> None:
    """Create a service, and wait until it has run for as long as an update is monitored."""
    from skep.cli.cluster import service_wait
    from skep.cli.files.stacks import variables_of
    from skep.cli.spec import flags

    # Options take precedence over files.
    in_files = variables_of(options.env_file)
    options.env = [*(f"{name}={value}" for name, value in in_files.items()), *options.env]

    async def script(cluster: Cluster) -> None:
        engine = options.engine or (await cluster.info()).cluster.default_engine
        if options.image is not None and not options.engine and engine == PROCESS:
            raise Failure(
                f"--image {options.image}: this cluster's services run on the nodes themselves "
                "unless they ask for a container. Add --engine docker for a container of the "
                "image, or --engine process for the command without one",
                Exit.USAGE,
            )
        spec = flags.created(options, engine)
        with _by_option(is_new=True):
            service = await cluster.services.create(spec, resolve_image=_resolving(options))
        _warn(service)
        await _warn_of_conflicts(cluster, service)
        print(service.id, flush=True)
        async with _storage_notes(cluster, [service], options):
            if not options.detach:
                # A service that crashes at once also runs for a moment.
                await service_wait.converge(
                    cluster,
                    {service.id: service.revision},
                    service_wait.Limits(options.timeout),
                    stable_s=spec.update.monitor_ns / SECOND_NS,
                    is_quiet=options.quiet,
                )

    session.run(options, script)


def _resolving(options: ServiceSpecOptions) -> ResolveImage:
    """As Docker does, ask the registry when an image is named, even if it is the same."""
    if options.no_resolve_image:
        return ResolveImage.NEVER
    return ResolveImage.CHANGED if options.image is None else ResolveImage.ALWAYS


def _warn(service: Service) -> None:
    from skep.explain import images

    for line in images.warnings([service.spec], {service.name: service.image_problem}):
        output.note(line)


async def _warn_of_conflicts(cluster: Cluster, service: Service) -> None:
    from skep.client import conflicts

    for line in await conflicts.warnings(cluster, [service.spec]):
        output.note(line)


@contextlib.contextmanager
def _by_option(*, is_new: bool) -> Iterator[None]:
    """Have errors of managers name the options that a part of the spec came from."""
    from skep.cli.spec import flags

    try:
        yield
    except (AlreadyExists, InvalidArgument, Refused) as error:
        found = as_failure(error)
        assert found is not None
        raise Failure(flags.by_option(str(found), is_new=is_new), found.code) from None


def scale(options: ServiceScaleOptions) -> None:
    """Set the replicas of all services, then wait for them."""
    targets = [_target(text) for text in options.targets]

    async def script(cluster: Cluster) -> None:
        # All names are looked up first, so that a misspelt one changes nothing.
        found = [(await cluster.services.get(name)).service for name, _ in targets]
        for service in found:
            if error := scaling_error(service.spec):
                raise Failure(error, Exit.USAGE)
        ids = [service.id for service in found]
        for service_id, text in zip(ids, options.targets, strict=True):
            if ids.count(service_id) > 1:
                raise Failure(f"'{text}': this service is named twice; name it once", Exit.USAGE)
        written = []
        for service_id, (name, replicas) in zip(ids, targets, strict=True):
            written.append(await cluster.services.scale(service_id, replicas))
            print(f"{name} scaled to {replicas}", flush=True)
        async with _storage_notes(cluster, written, options):
            await _wait(cluster, written, options)

    session.run(options, script)


@contextlib.asynccontextmanager
async def _storage_notes(
    cluster: Cluster, written: Sequence[Service], options: RolloutOptions
) -> AsyncIterator[None]:
    """Print what a change means for data, around the wait for it: an image's volumes are known
    only afterwards."""
    from skep.cli.cluster import storage_notes

    specs = [service.spec for service in written if service.spec.replicas]
    await storage_notes.print_placement(cluster, specs)
    yield
    if not options.quiet:
        await storage_notes.print_anonymous(cluster, specs)


async def _warn_of_interruptions(
    cluster: Cluster, written: Sequence[Service], options: RolloutOptions
) -> None:
    from skep.cli.cluster import service_wait

    if not options.quiet:
        await service_wait.warn_of_interruptions(cluster, [service.spec for service in written])


async def _wait(
    cluster: Cluster,
    written: Sequence[Service],
    options: RolloutOptions,
    policy: UpdatePolicy | None = None,
) -> None:
    """Wait for these revisions of services, by --timeout or by `policy`, unless --detach."""
    if options.detach:
        return
    from skep.cli.cluster import service_wait

    specs = [service.spec for service in written]
    limits = await service_wait.limits(cluster, options.timeout, specs, policy)
    wanted = {service.id: service.revision for service in written}
    await service_wait.converge(cluster, wanted, limits, is_quiet=options.quiet)


def _target(text: str) -> tuple[str, int]:
    name, sign, number = text.partition("=")
    if not sign or not name or not (number.isascii() and number.isdigit()):
        raise Failure(f"'{text}' is not a target; write SERVICE=REPLICAS, as in web=5", Exit.USAGE)
    if len(number) > COUNT_DIGITS:
        raise Failure(f"'{text}': {number} replicas are too many", Exit.USAGE)
    return name, int(number)


def update(options: ServiceUpdateOptions) -> None:
    """Change a service, and wait until it is as asked."""
    from skep.cli.spec import flags

    if options.rollback:
        if not flags.is_empty(options):
            raise Failure(
                "--rollback goes back to a spec as it was, and takes no changes to it; update "
                "again after it",
                Exit.USAGE,
            )
        session.run(options, lambda cluster: _roll_back(cluster, options.ref, None, options))
        return
    edit = flags.edited(options)

    async def script(cluster: Cluster) -> None:
        before = (await cluster.services.get(options.ref)).service
        for line in flags.missing(options, before.spec):
            output.note(line)
        if await _released_with_steps(cluster, before, edit(before.spec), options):
            return
        how = _resolving(options)
        with _by_option(is_new=False):
            service = await cluster.services.change(before.id, edit, resolve_image=how)
        if how is ResolveImage.ALWAYS:
            _warn(service)
        if service.spec == before.spec:
            word = "its update goes on" if is_paused(before) else "nothing was changed"
            output.note(f"{service.name} is so already; {word}")
        _warn_of_steps(before, service)
        await _warn_of_conflicts(cluster, service)
        print(service.name, flush=True)
        await _warn_of_interruptions(cluster, [service], options)
        async with _storage_notes(cluster, [service], options):
            await _wait(cluster, [service], options)

    session.run(options, script)


async def _released_with_steps(
    cluster: Cluster, before: Service, spec: ServiceSpec, options: ServiceUpdateOptions
) -> bool:
    """Deploy a change through the service's stack if it needs steps first, such as a migration.
    Returns whether it does."""
    from skep.domain.releases import needs_steps

    if before.stack_id is None or not needs_steps(before.spec, spec):
        return False
    from skep.cli.commands.stack import report_and_wait

    how = ResolveImage.NEVER if options.no_resolve_image else ResolveImage.CHANGED
    answer = await cluster.stacks.release(before.stack_id, spec, how)
    print(before.name, flush=True)
    await report_and_wait(cluster, answer, options)
    return True


def _warn_of_steps(before: Service, after: Service) -> None:
    """Name a release without its steps: one that only the registry knew of, by the same tag."""
    from skep.domain.releases import needs_steps

    if needs_steps(before.spec, after.spec):
        output.note(
            f"{after.name}: the steps of its pre_start don't run now, but when its stack is "
            "deployed: skep deploy"
        )


@session.on_cluster
async def restart(cluster: Cluster, options: ServiceRestartOptions) -> None:
    """Replace the tasks of services, as an update does, or single tasks; then wait."""
    # All names are looked up first, so that a misspelt one changes nothing.
    found = [await _service_or_task(cluster, ref) for ref in options.refs]
    written: dict[str, Service] = {}
    successors: dict[TaskId, TaskId] = {}
    for each in found:
        if isinstance(each, Service):
            written[each.id] = await cluster.services.restart(each.id)
        else:
            successors[each.id] = (await cluster.tasks.restart(each.id)).id
            service = (await cluster.services.get(each.service_id)).service
            written.setdefault(service.id, service)
        print(each.name, flush=True)
    await _warn_of_interruptions(cluster, list(written.values()), options)
    await _wait(cluster, list(written.values()), options)
    if not options.detach:
        await _check_replaced(cluster, successors)


@session.on_cluster
async def wait(cluster: Cluster, options: ServiceWaitOptions) -> None:
    """Wait until services run as they were last asked to."""
    from skep.cli.cluster import service_wait

    found = [(await cluster.services.get(ref)).service for ref in options.refs]
    limits = await service_wait.limits(cluster, options.timeout, [each.spec for each in found])
    revisions = {each.id: each.asked_revision for each in found}
    await service_wait.converge(cluster, revisions, limits, is_quiet=options.quiet)


async def _check_replaced(cluster: Cluster, successors: Mapping[TaskId, TaskId]) -> None:
    """Raises Failure if tasks continue, since their successors couldn't get ready."""
    problems = []
    for old, new in successors.items():
        # Tasks that ended long ago are forgotten.
        with contextlib.suppress(NotFound):
            task = await cluster.tasks.get(old)
            if task.is_wanted and old != new:
                status = (await cluster.tasks.get(new)).status
                why = status.error or status.message or status.state.value
                problems.append(
                    f"{task.name} was not replaced, and continues: its new task could not get "
                    f"ready: {why}"
                )
    if problems:
        raise Failure("; ".join(problems))


async def _service_or_task(cluster: Cluster, ref: str) -> Service | Task:
    """Finds a service or task. Raises Failure for an ended task, which has nothing to replace."""
    with contextlib.suppress(NotFound):
        return (await cluster.services.get(ref)).service
    try:
        task = await cluster.tasks.get(ref)
    except NotFound:
        raise Failure(f"there is no service or task '{ref[:80]}'; see `skep service ls`") from None
    if task.is_terminal or not task.is_wanted:
        service = (await cluster.services.get(task.service_id)).service.name
        raise Failure(
            f"task '{ref[:80]}' has ended or is stopping; to replace all tasks of its service: "
            f"skep service restart {service}",
            Exit.REFUSED,
        )
    return task


@session.on_cluster
async def rollback(cluster: Cluster, options: ServiceRollbackOptions) -> None:
    """Return a service to an earlier spec, and wait until that runs."""
    await _roll_back(cluster, options.ref, options.to, options)


async def _roll_back(
    cluster: Cluster, ref: str, revision: int | None, options: RolloutOptions
) -> None:
    before = (await cluster.services.get(ref)).service
    service = await cluster.services.rollback(before.id, revision=revision)
    print(service.name, flush=True)
    message = service.update.message if service.update else ""
    if not options.quiet:
        output.note(f"rollback: {message or 'manually requested rollback'}")
        if service.spec.replicas < before.spec.replicas:
            numbers = f"from {before.spec.replicas} to {service.spec.replicas}"
            output.note(f"scaled {service.name} down {numbers}, as the earlier spec says")
    await _wait(cluster, [service], options, before.spec.rollback)


@session.on_cluster
async def rm(cluster: Cluster, options: ServiceRemoveOptions) -> None:
    """Remove services, and wait until their tasks have ended."""
    removed = {}
    for ref in options.refs:
        answer = await cluster.services.remove(ref)
        removed[answer.id] = answer.name or answer.id
        print(removed[answer.id])
    if not options.detach:
        from skep.cli.cluster import service_wait

        await service_wait.until_removed(cluster, removed, options.timeout)
