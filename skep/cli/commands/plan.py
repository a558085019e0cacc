"""`skep plan`: previews the changes that a deploy would make."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Awaitable, Callable, Iterator

from skep.cli.cluster import confirmation, selection, session, storage_notes
from skep.cli.commands import preview, stack_errors
from skep.cli.commands.stack import load_files
from skep.cli.errors import Exit
from skep.cli.files.stack_loading import Sources, stack_reader
from skep.cli.options import ListOptions
from skep.cli.parser.stack import StackChangeOptions, StackPlanOptions
from skep.cli.terminal import names, output
from skep.cli.views.changes import check_format, show_changes
from skep.cli.views.table import show
from skep.client import ClientError, Cluster, conflicts, uncompared
from skep.domain.base import replace
from skep.domain.digest import UNPUSHED_DIGEST
from skep.domain.messages.control import ResolveImage
from skep.domain.messages.planning import PlannedChange, PlannedService, PlanStackResponse
from skep.explain import diff as differ
from skep.explain import provenance
from skep.explain.canary import describe_strategy
from skep.explain.handovers import describe_handover
from skep.explain.mounts import mount_notes
from skep.explain.text import printable
from skep.listing.fields import Field, Fields
from skep.stackfile import ParsedStack

_UNCHANGED = (PlannedChange.NONE, PlannedChange.UNKNOWN)


def plan(options: StackPlanOptions) -> None:
    """Show what a deploy would change. Exits with `Exit.CHANGES` if there are any changes."""
    if options.diff:
        check_format(options)
    name, read = make_planner(options)

    async def script(cluster: Cluster) -> None:
        response = await read(cluster)
        if options.diff:
            old = [service.old for service in response.services if service.old is not None]
            new = [service.new for service in response.services if service.new is not None]
            show_changes(name, options.format, ("live services", "local files"), old, new)
        await print_plan(cluster, response, None if options.diff else options)
        if response.is_changed:
            raise SystemExit(Exit.CHANGES)
        if response.uncompared:
            raise SystemExit(Exit.NO_EVIDENCE)

    session.run(options, script)


def dry_run(options: StackChangeOptions) -> None:
    """Show what `skep up` would change. As in Compose, changes do not affect the exit code."""
    _, read = make_planner(options)

    async def script(cluster: Cluster) -> None:
        response = await read(cluster)
        await print_plan(
            cluster, response, ListOptions(format="table", quiet=False, no_trunc=False)
        )

    session.run(options, script)


async def print_plan(
    cluster: Cluster, response: PlanStackResponse, table: ListOptions | None
) -> None:
    """Print the services of a plan, unless `table` is None, and then its notes."""
    if table is not None:
        show(response.services, _FIELDS, table, key="name", services=("SERVICE", "NOTES"))
    for line in _summary_lines(response):
        output.note(line)
    specs = [service.new for service in response.services if service.new is not None]
    unchanged = {s.name for s in response.services if s.change in _UNCHANGED}
    changed = [spec for spec in specs if spec.name not in unchanged]
    for line in await conflicts.route_warnings(cluster, specs):
        output.note(line)
    old = [service.old for service in response.services if service.old is not None]
    await storage_notes.print_placement(cluster, changed, specs, old)


def make_planner(
    options: StackChangeOptions,
) -> tuple[str, Callable[[Cluster], Awaitable[PlanStackResponse]]]:
    """Return the project's name, and a function that requests its deploy plan from a cluster.

    Nothing that the files name is run unless the options allow it. Both this function and the
    returned one raise Failure.
    """
    preview.check_options(options)
    project, sources = load_files(options)
    sources = sources._replace(run_commands=options.run_commands)

    def select(whole: ParsedStack) -> ParsedStack:
        return selection.select(whole, options)

    read = stack_reader(sources, select)

    async def plan(cluster: Cluster) -> PlanStackResponse:
        stack = await stack_errors.read_stack(cluster, read, sources, options, select)
        response = await request_plan(cluster, stack, sources, options)
        if not sources.run_commands:
            has_builds = not (options.no_build or options.keep_images)
            response = uncompared.mark_uncompared(response, stack, has_builds=has_builds)
        if response.is_changed:
            await confirmation.warn_of_commit(cluster, stack.spec.name, sources)
        return response

    return project.name, plan


async def request_plan(
    cluster: Cluster, stack: ParsedStack, sources: Sources, options: StackChangeOptions
) -> PlanStackResponse:
    """Return the plan for deploying a stack, without uploading anything. Raises Failure."""
    if stack.builds and not options.keep_images:
        from skep.cli.cluster.image_progress import plan_images, prepare_images

        if options.no_build:
            stack = await prepare_images(cluster, stack, no_build=True)
        elif sources.run_commands:
            stack = await plan_images(cluster, stack, rebuild=options.rebuild)
        else:
            stack = await uncompared.with_deployed_images(cluster.stacks, stack)
    try:
        response = await cluster.stacks.plan(
            stack.spec,
            configs=stack.configs,
            secrets=stack.secrets,
            unknown_secrets=() if sources.run_commands else uncompared.list_unknown_secrets(stack),
            prune=options.prune,
            partial=bool(options.services),
            no_recreate=options.no_recreate,
            up=selection.describe_up(stack.spec, options),
            keep_images=options.keep_images,
            choices=options.choices,
            resolve_image=ResolveImage(options.resolve_image),
            lifetime_s=preview.lifetime_s(options),
            preview=preview.identify(stack.spec.name, options),
        )
    except ClientError as error:
        raise stack_errors.describe_rejection(error, stack, sources, options) from None
    names.current.add((*(service.name for service in response.services), *response.retained))
    return replace(response, retained=()) if options.ignore_orphans else response


async def show_deploy_plan(
    cluster: Cluster, stack: ParsedStack, sources: Sources, options: StackChangeOptions
) -> PlanStackResponse:
    """Return the plan for deploying a stack. If it has changes, print them to stderr."""
    response = await request_plan(cluster, stack, sources, options)
    if response.is_changed:
        with contextlib.redirect_stdout(sys.stderr):
            table = ListOptions(format="table", quiet=False, no_trunc=False)
            show(response.services, _FIELDS, table, key="name", services=("SERVICE", "NOTES"))
        for name, change in provenance.list_setting_changes(response.services):
            print(printable(f"{names.current.shorten(name)}: {change}"), file=sys.stderr)
        for line in _summary_lines(response):
            output.note(printable(line), once=True)
    return response


def _changed_fields(service: PlannedService) -> str:
    if service.old is None or service.new is None or service.change is PlannedChange.REMOVE:
        return ""
    return differ.summary(differ.changes(service.old, service.new))


def _notes(service: PlannedService) -> Iterator[str]:
    if service.new is not None and service.new.task.run.image.endswith(UNPUSHED_DIGEST):
        yield "new image from source"
    if service.waits_for:
        yield f"after {', '.join(service.waits_for)}"
    if service.is_canary and service.new is not None:
        yield describe_strategy(service.new)
    if service.budget_wait:
        yield f"would wait: {service.budget_wait}"
    if service.is_interrupted:
        yield "interrupted"
    if service.was_retained:
        yield "kept on its new version by the last rollback"
    if service.is_retained_on_failure:
        yield "not rolled back once started (writable storage)"
    if service.unplaced:
        yield f"{service.unplaced} of {service.tasks} tasks cannot be scheduled: {service.problem}"


def _summary_lines(response: PlanStackResponse) -> Iterator[str]:
    yield from mount_notes(response.mounts)
    yield from map(printable, provenance.list_file_changes(response.services))
    for name in (*response.networks_created, *response.files_created):
        yield f"would create {name}"
    yield from (describe_handover(item, "would take") for item in response.handovers)
    yield from (f"skep: {note}" for note in (*response.path_notes, *response.data_notes))
    yield from (f"skep: {note}" for note in response.spec_notes)
    yield from (f"skep: warning: {note}" for note in response.backup_notes)
    yield from (f"skep: warning: {note}" for note in response.image_notes)
    yield from (f"skep: warning: {note}" for note in response.evidence_notes)
    for name in response.retained:
        yield f"would keep {name}, which is no longer in the stack; use --prune to remove it"
    if response.has_new_storage:
        yield "the new storage would need a confirmation or --accept-new-storage"
    if response.opens_database:
        yield "the database's public port would need a confirmation or --yes"
    if response.uncompared:
        subjects = printable(", ".join(response.uncompared))
        yield f"not compared: {subjects}; if you trust the files, add --run-commands"
    elif not response.is_changed:
        yield "nothing would change"
    if response.is_changed and all(item.change is PlannedChange.NONE for item in response.services):
        yield "no service would change, but the stack would, such as its dependencies or its state"


_FIELDS: Fields[PlannedService] = (
    Field("name", "SERVICE", lambda service: service.name),
    Field("change", "CHANGE", lambda service: service.change.value),
    Field("fields", "FIELDS", _changed_fields),
    Field("notes", "NOTES", lambda service: "; ".join(_notes(service))),
)
