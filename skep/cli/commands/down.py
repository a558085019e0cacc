"""`skep down` and `skep rm`: remove a project's services, and keep what its next deploy needs."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from skep.cli.cluster import deletion, service_wait, session
from skep.cli.cluster.project import format_flags, use_names
from skep.cli.context import contextfile
from skep.cli.errors import Exit, Failure
from skep.cli.files.project import (
    NO_FILES,
    Project,
    find_project,
    read_named_volumes,
    reject_service,
)
from skep.cli.options import ProjectCommandOptions
from skep.cli.parser.options import TIMEOUT_S
from skep.cli.parser.updown import DownOptions
from skep.cli.terminal import output
from skep.client import Cluster, FailedPrecondition, NotFound
from skep.client.cluster import prepare_write
from skep.domain.base import SECOND_NS, StackId, replace
from skep.domain.groups import find_groups
from skep.domain.messages.control import ServiceView, StackStatus, StackVerdict, StackView
from skep.domain.messages.planning import DownSelection, SelectedService
from skep.domain.releases import step_jobs
from skep.domain.rows.objects import Service, Task, Volume
from skep.domain.rows.problems import Phase
from skep.domain.rows.stacks import Stack
from skep.domain.spec.service import StackSpec
from skep.domain.spec.stacklabel import labeled_stack
from skep.explain.text import join_names
from skep.stackfile.build import name_repository


def down(options: DownOptions) -> None:
    """Remove the selected services, and wait until their tasks have exited."""
    project = _require_project(options)

    async def script(cluster: Cluster) -> None:
        if not options.dry_run:
            await prepare_write(cluster)
        await _take_down(
            cluster, project, await _read_stack(cluster, project.name, options), options
        )

    session.run(options, script)


def rm(options: DownOptions) -> None:
    """Remove those of the selected services that are not running, or with --stop all of them."""
    project = _require_project(options)

    async def script(cluster: Cluster) -> None:
        if not options.dry_run:
            await prepare_write(cluster)
        view = await _read_stack(cluster, project.name, options)
        selected = _select_services(project, view, options)
        steps = {job.name for spec in view.stack.spec.services for job in step_jobs(spec)}
        options.services = [
            name.removeprefix(f"{project.name}_")
            for item in view.services
            if (name := item.service.name) not in steps and (selected is None or name in selected)
            if options.stop or _has_exited(item)
        ]
        if not options.services:
            output.note(f"no {'' if options.stop else 'stopped '}services to remove")
            return
        await _take_down(cluster, project, view, options, keeps_named=True)

    session.run(options, script)


def _has_exited(view: ServiceView) -> bool:
    """Return whether a service has no running tasks, and gets none without a user's request."""
    is_over = view.phase in (Phase.COMPLETED, Phase.GAVE_UP) and not view.service.spec.is_scheduled
    return not view.running and (view.service.is_stopped or is_over)


def _require_project(options: DownOptions) -> Project:
    project = find_project(options)
    if project is None:
        raise Failure(f"{NO_FILES}; select a project with -p NAME", Exit.USAGE)
    for message in project.settings.ignored:
        output.warn(message)
    return project


async def _take_down(
    cluster: Cluster,
    project: Project,
    view: StackView,
    options: DownOptions,
    *,
    keeps_named: bool = False,
) -> None:
    selected = _select_services(project, view, options)
    names = set() if selected == () else _list_names(view, selected or ())
    names = _with_dependents(view, names)
    live = [item.service for item in view.services if item.service.name in names]
    tasks = [task for row in live for task in await cluster.tasks.list(service=row.id, all=True)]
    is_all = len(live) == len(view.services) and not options.services
    volumes: Sequence[Volume] = ()
    if options.volumes:
        down = replace(_describe_selection(project, view, names, options), is_all=is_all)
        selection = await cluster.stacks.plan_teardown([project.name], down)
        volumes = [row for row in selection.deleted if row.anonymous or not keeps_named]
        if not keeps_named:
            deletion.note_kept(selection, options)
    is_deployed = bool(view.stack.id) and not (view.stack.is_down and not view.services)
    if view.stack.id and not is_deployed:
        # Runs and their networks can exist without a deployed service.
        runs = await _list_runs(cluster, project.name)
        is_deployed = bool(runs or await cluster.networks.list(stack=view.stack.id))
    forgets = options.rmi == "all" and bool(view.stack.id) and selected != ()
    if not (volumes or live or (is_deployed and is_all) or options.rmi):
        where = await _describe_cluster(cluster, options)
        output.note(f"nothing of project {project.name} to remove on {where}")
        return
    _warn_of_dependents(view, names)
    _warn_of_paused_schedules(live)
    await _confirm(cluster, view, [service.name for service in live], volumes, options)
    if options.dry_run:
        return
    grace_s = sum(options.grace_s or row.spec.task.run.stop_grace_ns / SECOND_NS for row in live)
    timeout_s = options.timeout or TIMEOUT_S + grace_s
    if forgets or (is_deployed and (is_all or selected)):
        response = await cluster.stacks.down(
            view.stack.id,
            () if is_all else selected or (),
            grace_s=options.grace_s,
            forget_images=forgets,
        )
        output.notes(response.notes)
        await _wait(cluster, view.stack, names, timeout_s)
        await _warn_of_lost_nodes(cluster, [task for task in tasks if not task.is_terminal])
    for service in live:
        output.result(service.name)
    for volume in volumes:
        await deletion.remove_volume(cluster, volume, timeout_s)
    if options.rmi:
        keys = options.services or [key for key in project.services if project.is_enabled(key)]
        built = {*names, *(f"{project.name}_{key}" for key in keys)}
        await _remove_built_images(cluster, project.name, built)
    if forgets:
        output.note(
            "the next 'skep up' pulls the images again; nodes delete them once they are unused"
        )
    if is_deployed and not options.volumes:
        output.note(f"the volumes, secrets and history of {project.name} are kept")


async def _list_runs(cluster: Cluster, stack: str) -> list[Service]:
    rows = (view.service for view in await cluster.runs.list())
    return [row for row in rows if labeled_stack(row.spec.labels) == stack]


async def _remove_built_images(cluster: Cluster, stack: str, services: Collection[str]) -> None:
    """Delete the images that were built for services, and forget the flags of their builds."""
    from skep.cli.files import build_settings

    build_settings.forget(services)
    names = {name_repository(stack, name.removeprefix(f"{stack}_")) for name in services}
    kept = set[str]()
    for image in (image for image in await cluster.images.list() if image.name in names):
        try:
            await cluster.images.remove(image.id)
            print(image.id)
        except FailedPrecondition:
            kept.add(image.name)
    if kept:
        output.note(
            f"kept the images of {join_names(sorted(kept))} that a rollback or another service "
            "needs"
        )


async def _read_stack(cluster: Cluster, name: str, options: ProjectCommandOptions) -> StackView:
    """Return a stack. If it does not exist, return an empty one, whose volumes may remain."""
    try:
        view = await cluster.stacks.status(name)
        if view.stack.name == name:
            live = (item.service.spec for item in view.services)
            use_names(name, (*view.stack.spec.services, *live), options)
            return view
    except NotFound:
        pass
    stack = Stack(id=StackId(""), name=name, spec=StackSpec(name=name))
    return StackView(stack=stack, status=StackStatus.EMPTY, verdict=StackVerdict.REMOVED)


def _select_services(
    project: Project, view: StackView, options: DownOptions
) -> tuple[str, ...] | None:
    """Return the full names of the stack's services to remove, or None for all. Raises Failure."""
    known, prefix = _list_names(view), f"{project.name}_"
    words = options.services
    keys = {name.removeprefix(prefix): name for name in known}
    for word in words:
        if word not in keys and word not in project.services:
            raise reject_service(word, project.name, {*keys, *project.services})
    if words:
        return tuple(keys[word] for word in words if word in keys)
    # As in Compose, the services of inactive profiles and of other files stay.
    has_orphans = options.remove_orphans or project.settings.remove_orphans
    enabled = [
        key
        for key in keys
        if project.is_enabled(key) or (has_orphans and key not in project.services)
    ]
    steps = {job.name for spec in view.stack.spec.services for job in step_jobs(spec)}
    enabled = [key for key in enabled if keys[key] not in steps]
    selected = _list_names(view, enabled) if enabled else set()
    removed = _with_dependents(view, selected)
    for name in sorted({item.service.name for item in view.services} - removed - steps):
        key = name.removeprefix(prefix)
        if key in project.services:
            command = f"skep down{format_flags(options)} {key}"
            output.note(f"kept {key}, whose profile is not active; to remove it: {command}")
        elif not project.settings.ignore_orphans:
            output.note(
                f"kept {key}, which is not in the files; to remove it, add --remove-orphans"
            )
    return None if selected == known else tuple(sorted(selected))


def _list_names(view: StackView, services: Sequence[str] = ()) -> set[str]:
    """Return the full names of some or all services of a stack, including those that are down."""
    specs = (*view.stack.spec.services, *(item.service.spec for item in view.services))
    known = {spec.name for spec in specs}
    if not services:
        return known
    names = {full if (full := f"{view.stack.name}_{name}") in known else name for name in services}
    return names | {job.name for spec in specs if spec.name in names for job in step_jobs(spec)}


def _with_dependents(view: StackView, names: Collection[str]) -> set[str]:
    """Return the names, and the services that go down with them because of shared namespaces."""
    groups = find_groups(item.service.spec for item in view.services)
    members = ((name, group.find_owners(name)) for group in groups for name in group.members)
    return {*names, *(name for name, owners in members if any(o in names for o in owners))}


def _describe_selection(
    project: Project, view: StackView, removed: Collection[str], options: DownOptions
) -> DownSelection:
    """Return the selected services, with the volumes that they have in the files."""
    names, mounts = _list_names(view, options.services), set[tuple[str, str]]()
    if project.sources is not None:
        keys = options.services or list(filter(project.is_enabled, project.services))
        names = {f"{project.name}_{key}" for key in keys if key in project.services}
        mounts = read_named_volumes(project.sources, keys)
    selected = tuple(
        SelectedService(name=name, volumes=tuple(source for user, source in mounts if user == name))
        for name in names
    )
    return DownSelection(
        removed=tuple(removed), selected=selected, has_files=project.sources is not None
    )


def _warn_of_dependents(view: StackView, removed: Collection[str]) -> None:
    live = {item.service.name for item in view.services}
    for item in view.stack.spec.dependencies:
        if item.on in removed and item.service not in removed and {item.on, item.service} <= live:
            output.warn(f"{item.service} depends on {item.on}, and is not removed with it")


def _warn_of_paused_schedules(services: Sequence[Service]) -> None:
    for name in (row.name for row in services if row.job is not None and row.job.is_paused):
        output.warn(f"the schedule of {name} is paused, but will start again with the next deploy")


async def _describe_cluster(cluster: Cluster, options: DownOptions) -> str:
    target = contextfile.target(options)
    if target.managers is None:
        return f"local cluster '{target.cluster}'"
    return f"cluster '{(await cluster.info()).cluster.name}'"


async def _confirm(
    cluster: Cluster,
    view: StackView,
    services: Sequence[str],
    volumes: Sequence[Volume],
    options: DownOptions,
) -> None:
    """Ask, unless only services of a local cluster are removed. Raises Failure.

    A dry run only prints what would be removed.
    """
    is_local = contextfile.target(options).managers is None
    if is_local and not (options.volumes or options.dry_run):
        return
    keys = ", ".join(name.removeprefix(f"{view.stack.name}_") for name in services)
    actions = [f"remove {keys or f'the services of {view.stack.name}'}"]
    if volumes:
        data = "; ".join(await deletion.describe_volume_data(cluster, volumes, is_complete=True))
        actions = [*(actions if services else ()), f"delete all data in volumes {data}"]
    actions += ["remove their images"] if options.rmi else []
    where = await _describe_cluster(cluster, options)
    if options.dry_run:
        output.result(f"on {where}, would {', and '.join(actions)}")
    elif options.yes:
        output.note(f"on {where}: {', and '.join(actions)}")
    else:
        question = f"On {where}, {', and '.join(actions)}?"
        await deletion.ask(cluster, question, "nothing was removed", flag="--yes")


async def _warn_of_lost_nodes(cluster: Cluster, tasks: Sequence[Task]) -> None:
    """Call this after the wait, which also ends if a node that has just failed is declared down."""
    for node in await cluster.nodes.list() if tasks else ():
        names = {task.name for task in tasks if task.node_id == node.id and not node.is_responsive}
        if names:
            output.warn(
                f"node {node.name} is not responding; {join_names(sorted(names))} may keep running "
                "there until it reconnects"
            )


async def _wait(cluster: Cluster, stack: Stack, names: Collection[str], timeout_s: float) -> None:
    """Wait for the services, and for the networks, which a deploy could not use meanwhile."""
    rows = (item.service for item in await cluster.services.list(stack=stack.id))
    remaining = {str(row.id): row.name for row in rows if row.name in names}
    if remaining:
        await service_wait.wait_until_removed(cluster, remaining, timeout_s)
    owned = (item.network for item in await cluster.networks.list(stack=stack.id))
    networks = {str(row.id): row.name for row in owned if row.is_removing}
    await service_wait.wait_until_networks_removed(cluster, networks, timeout_s)
