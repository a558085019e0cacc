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
from skep.client import ClientError, Cluster, conflicts
from skep.domain.base import replace
from skep.domain.digest import UNPUSHED_DIGEST
from skep.domain.messages.control import ResolveImage
from skep.domain.messages.planning import PlannedChange, PlannedService, PlanStackResponse
from skep.domain.options.option import with_value
from skep.explain import diff as differ
from skep.explain import provenance
from skep.explain.canary import describe_strategy
from skep.explain.handovers import describe_handover
from skep.explain.mounts import mount_notes
from skep.explain.text import printable
from skep.listing.fields import Field, Fields
from skep.stackfile import ParsedStack
from skep.stackfile.files import COMMAND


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
    unchanged = {s.name for s in response.services if s.change is PlannedChange.NONE}
    changed = [spec for spec in specs if spec.name not in unchanged]
    for line in await conflicts.route_warnings(cluster, specs):
        output.note(line)
    old = [service.old for service in response.services if service.old is not None]
    await storage_notes.print_placement(cluster, changed, specs, old)


def make_planner(
    options: StackChangeOptions, *, run_commands: bool = True
) -> tuple[str, Callable[[Cluster], Awaitable[PlanStackResponse]]]:
    """Return the project's name, and a function that requests its deploy plan from a cluster.

    Without `run_commands`, the specs in the plan keep the secrets that come from commands. Both
    this function and the returned one raise Failure.
    """
    preview.check_options(options)
    project, sources = load_files(options)

    def select_needed(whole: ParsedStack) -> ParsedStack:
        part = selection.select(whole, options)
        return part if run_commands else part._replace(secrets=(), builds=())

    read = stack_reader(sources, select_needed)

    async def plan(cluster: Cluster) -> PlanStackResponse:
        stack = await stack_errors.read_stack(
            cluster, read, sources, options, lambda whole: selection.select(whole, options)
        )
        response = await request_plan(cluster, stack, sources, options)
        if run_commands and response.is_changed:
            await confirmation.warn_of_commit(cluster, stack.spec.name, sources)
        if run_commands:
            return response
        kept = (_keep_command_secrets(service, stack) for service in response.services)
        return replace(response, services=tuple(kept))

    return project.name, plan


async def request_plan(
    cluster: Cluster, stack: ParsedStack, sources: Sources, options: StackChangeOptions
) -> PlanStackResponse:
    """Return the plan for deploying a stack, without uploading anything. Raises Failure."""
    if stack.builds and not options.keep_images:
        from skep.cli.cluster.image_progress import plan_images, prepare_images

        if options.no_build:
            stack = await prepare_images(cluster, stack, no_build=True)
        else:
            stack = await plan_images(cluster, stack, rebuild=options.rebuild)
    try:
        response = await cluster.stacks.plan(
            stack.spec,
            configs=stack.configs,
            secrets=stack.secrets,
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


def _keep_command_secrets(service: PlannedService, stack: ParsedStack) -> PlannedService:
    """Return a planned service with its current secrets instead of the commands' placeholders."""
    if service.old is None or service.new is None:
        return service
    commands = {name for (_, name), origin in stack.origins.items() if origin.key == COMMAND}
    specs = (spec for spec in stack.spec.services if spec.name == service.name)
    targets = {
        use.target for spec in specs for use in spec.task.run.secrets if use.name in commands
    }
    old = {(use.target, use.is_mounted): use for use in service.old.task.run.secrets}
    secrets = tuple(
        old.get((use.target, use.is_mounted), use) if use.target in targets else use
        for use in service.new.task.run.secrets
    )
    return replace(service, new=with_value(service.new, "task.run.secrets", secrets))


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
    if not response.is_changed:
        yield "nothing would change"
    elif all(service.change is PlannedChange.NONE for service in response.services):
        yield "no service would change, but the stack would, such as its dependencies or its state"


_FIELDS: Fields[PlannedService] = (
    Field("name", "SERVICE", lambda service: service.name),
    Field("change", "CHANGE", lambda service: service.change.value),
    Field("fields", "FIELDS", _changed_fields),
    Field("notes", "NOTES", lambda service: "; ".join(_notes(service))),
)
