"""`skep stack history`, `diff`, `show` and `rollback`: what a stack was, as a whole."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from skep import stackfile
from skep.cli.cluster import deletion, session
from skep.cli.commands.history import coloured
from skep.cli.commands.plan import planner
from skep.cli.commands.stack import report_and_wait
from skep.cli.errors import Failure
from skep.cli.parser.stack import (
    StackDiffOptions,
    StackHistoryOptions,
    StackRollbackOptions,
    StackShowOptions,
)
from skep.cli.terminal import output
from skep.cli.views.table import show
from skep.client import Cluster, Refused
from skep.domain.rows.stacks import StackRevision, default_rollback_target
from skep.domain.spec.service import ServiceSpec, StackSpec
from skep.explain import diff as differ
from skep.explain import text
from skep.explain.stacks import downgrade_warning, partial_note
from skep.explain.text import ago, seconds
from skep.listing.fields import Field, Fields


@session.on_cluster
async def history(cluster: Cluster, options: StackHistoryOptions) -> None:
    """List the revisions of a stack, the newest first."""
    kept = await cluster.stacks.history(options.ref, is_stale=options.stale)
    older = dict(zip((of.number for of in kept), kept[1:], strict=False))

    def what(of: StackRevision) -> str:
        before = older.get(of.number)
        changes = "" if before is None else differ.stack_summary(before.spec, of.spec)
        return "; ".join(filter(None, (partial_note(of), changes)))

    fields: Fields[StackRevision] = (
        Field("revision", "REVISION", lambda of: of.number),
        Field("created", "CREATED", lambda of: seconds(of.created_ns), ago),
        Field("services", "SERVICES", lambda of: len(of.spec.services)),
        Field("changes", "CHANGES", what),
    )
    show(kept, fields, options, key="revision")


def diff(options: StackDiffOptions) -> None:
    """Show what changed between two revisions, or what differs from the services that there are."""
    if options.files:
        options.name = options.ref
        read = planner(options)

        async def of_files(cluster: Cluster) -> None:
            found = await read(cluster)
            old = [each.old for each in found.services if each.old is not None]
            new = [each.new for each in found.services if each.new is not None]
            _show_changes(options, ("what there is", "the files"), old, new)

        session.run(options, of_files)
        return

    async def of_revisions(cluster: Cluster) -> None:
        kept = await cluster.stacks.history(options.ref)
        new = _found(options.ref, kept, options.new)
        if options.live:
            views = await cluster.services.list(stack=options.ref)
            live = [view.service.spec for view in views]
            _show_changes(options, (new.number, "what there is"), new.spec.services, live)
            return
        old = _found(options.ref, kept, new.number - 1 if options.old is None else options.old)
        numbers = (old.number, new.number)
        _show_changes(options, numbers, old.spec.services, new.spec.services)

    session.run(options, of_revisions)


def _show_changes(
    options: StackDiffOptions,
    of: tuple[int | str, int | str],
    old: Sequence[ServiceSpec],
    new: Sequence[ServiceSpec],
) -> None:
    """Print what differs between two sets of services, `of` these revisions or with these names."""
    name = options.ref
    found = differ.stack_changes(
        StackSpec(name=name, services=tuple(old)), StackSpec(name=name, services=tuple(new))
    )
    if options.format != "text":
        whole = {"stack": name, "from": of[0], "to": of[1]}
        output.write(whole | {"services": msgspec.to_builtins(found)}, shape=options.format)
        return
    before, after = (f"revision {each}" if isinstance(each, int) else each for each in of)
    print(f"{name}: {before} to {after}")
    for service, changes in found.items():
        if isinstance(changes, str):
            print(coloured(f"{'+' if changes == 'added' else '-'} {service} {changes}"))
            continue
        print(f"{service}:")
        for line in differ.lines(changes):
            print(coloured(text.printable(line)))
    if not found:
        print("no difference")


@session.on_cluster
async def show_file(cluster: Cluster, options: StackShowOptions) -> None:
    """Print a revision as a stack file."""
    kept = await cluster.stacks.history(options.ref)
    spec = _found(options.ref, kept, options.revision).spec
    output.write(stackfile.stack_values(spec), shape=options.format)


@session.on_cluster
async def rollback(cluster: Cluster, options: StackRollbackOptions) -> None:
    """Return all services of a stack to an earlier revision, and wait until that runs."""
    try:
        answer = await cluster.stacks.rollback(options.ref, options.to, force=options.force)
    except Refused as error:
        if "downgrades" not in error.details:
            raise
        # Another deploy while the user decides must not change the target.
        current = (await cluster.stacks.history(options.ref))[0]
        revision = default_rollback_target(current) if options.to is None else options.to
        warning = downgrade_warning(error.details["downgrades"].split(","))
        output.note(f"skep: warning: {warning}")
        question = f"Roll back {options.ref} to revision {revision} anyway?"
        deletion.confirm(question, "nothing was rolled back")
        answer = await cluster.stacks.rollback(options.ref, revision, force=True)
    output.note(f"rollback of {answer.stack.name}: this is revision {answer.stack.revision}")
    await report_and_wait(cluster, answer, options)


def _found(ref: str, kept: Sequence[StackRevision], number: int | None) -> StackRevision:
    """The revision of this number, or the newest. Raises Failure."""
    for row in kept:
        if number in (None, row.number):
            return row
    numbers = ", ".join(str(row.number) for row in kept) or "none"
    raise Failure(f"stack {ref} has no revision {number}; kept are {numbers}")
