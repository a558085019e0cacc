"""`skep stack history`, `diff`, `show` and `rollback`: a stack's revisions."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import msgspec

from skep import stackfile
from skep.cli.cluster import deletion, session
from skep.cli.commands.history import colorize
from skep.cli.commands.plan import make_planner
from skep.cli.commands.stack import print_urls, report_and_wait
from skep.cli.errors import Failure
from skep.cli.parser.stack import (
    StackDiffOptions,
    StackHistoryOptions,
    StackRollbackOptions,
    StackShowOptions,
)
from skep.cli.terminal import output
from skep.cli.views.table import show
from skep.client import Cluster, FailedPrecondition
from skep.domain.rows.stacks import StackRevision
from skep.domain.spec.service import ServiceSpec, StackSpec
from skep.domain.undo import default_rollback_target
from skep.explain import diff as differ
from skep.explain import releases, text
from skep.explain.changelog import Release, list_releases
from skep.explain.stacks import describe_kept, downgrade_warning, missing_revision
from skep.explain.text import ago, to_seconds
from skep.listing.fields import Field, Fields

# JSON output has the whole message.
MESSAGE_WIDTH = 50


@session.on_cluster
async def history(cluster: Cluster, options: StackHistoryOptions) -> None:
    """List a stack's revisions, latest first."""
    services = await cluster.stacks.service_history(options.ref, allow_stale=options.stale)
    revisions = await cluster.stacks.history(options.ref, allow_stale=options.stale)
    entries = list_releases(revisions, services)

    def read(
        get: Callable[[StackRevision], object], default: object
    ) -> Callable[[Release], object]:
        return lambda entry: default if entry.revision is None else get(entry.revision)

    fields: Fields[Release] = (
        Field("revision", "REVISION", lambda entry: entry.number),
        Field("created", "CREATED", lambda entry: to_seconds(entry.created_at_ns), ago),
        Field("author", "AUTHOR", releases.author_name),
        Field("", "COMMIT", lambda entry: releases.describe_commit(entry.revision)),
        Field("commit", "", read(lambda row: row.git_commit, "")),
        Field("dirty", "", read(lambda row: row.is_dirty, False)),
        Field("outcome", "OUTCOME", lambda entry: releases.describe_outcome(entry.outcome)),
        Field(
            "services", "SERVICES", read(lambda row: len(row.spec.services), None), is_hidden=True
        ),
        Field(
            "message",
            "MESSAGE",
            read(lambda row: row.message, ""),
            lambda value: text.fit(value, MESSAGE_WIDTH),
        ),
        Field("changes", "CHANGES", lambda entry: entry.changes),
        Field("restores", "", read(lambda row: row.restores or None, None)),
        Field("failure", "", read(lambda row: row.failure, "")),
    )
    show(entries, fields, options, key="revision")
    for entry in entries if options.format == "table" and not options.quiet else ():
        if entry.revision is not None and entry.revision.failure:
            output.note(text.printable(f"revision {entry.number}: {entry.revision.failure}"))


def diff(options: StackDiffOptions) -> None:
    """Compare two revisions, or compare the live services with a revision or with files."""
    if options.files:
        options.name = options.ref
        read = make_planner(options)

        async def diff_files(cluster: Cluster) -> None:
            response = await read(cluster)
            old = [service.old for service in response.services if service.old is not None]
            new = [service.new for service in response.services if service.new is not None]
            _show_changes(options, ("live services", "local files"), old, new)

        session.run(options, diff_files)
        return

    async def diff_revisions(cluster: Cluster) -> None:
        revisions = await cluster.stacks.history(options.ref)
        new = await _get_revision(cluster, options.ref, revisions, options.new)
        if options.live:
            views = await cluster.services.list(stack=options.ref)
            live = [view.service.spec for view in views]
            _show_changes(options, (new.number, "live services"), new.spec.services, live)
            return
        if options.old is None and not new.predecessor:
            raise Failure(
                f"stack {options.ref} has no revision before {new.number} to compare with"
            )
        old = await _get_revision(
            cluster, options.ref, revisions, new.predecessor if options.old is None else options.old
        )
        numbers = (old.number, new.number)
        _show_changes(options, numbers, old.spec.services, new.spec.services)

    session.run(options, diff_revisions)


def _show_changes(
    options: StackDiffOptions,
    labels: tuple[int | str, int | str],
    old: Sequence[ServiceSpec],
    new: Sequence[ServiceSpec],
) -> None:
    """Print the differences between two sets of services.

    `labels` identifies the two sides, each by revision number or by description.
    """
    name = options.ref
    differences = differ.stack_changes(
        StackSpec(name=name, services=tuple(old)), StackSpec(name=name, services=tuple(new))
    )
    for caveat in differ.list_caveats((*old, *new)):
        output.note(f"skep: note: {caveat}")
    if options.format != "text":
        header = {"stack": name, "from": labels[0], "to": labels[1]}
        output.write(header | {"services": msgspec.to_builtins(differences)}, shape=options.format)
        return
    before, after = (f"revision {label}" if isinstance(label, int) else label for label in labels)
    print(f"{name}: {before} to {after}")
    for service, changes in differences.items():
        if isinstance(changes, str):
            print(colorize(f"{'+' if changes == 'added' else '-'} {service} {changes}"))
            continue
        print(f"{service}:")
        for line in differ.lines(changes):
            print(colorize(text.printable(line)))
    if not differences:
        print("no differences")


@session.on_cluster
async def show_file(cluster: Cluster, options: StackShowOptions) -> None:
    """Print a revision as a stack file."""
    revisions = await cluster.stacks.history(options.ref)
    spec = (await _get_revision(cluster, options.ref, revisions, options.revision)).spec
    output.write(stackfile.stack_values(spec), shape=options.format)


@session.on_cluster
async def rollback(cluster: Cluster, options: StackRollbackOptions) -> None:
    """Roll back all services of a stack to an earlier revision, and wait for the rollout."""
    try:
        response = await cluster.stacks.rollback(
            options.ref, options.to, force=options.force, message=options.message
        )
    except FailedPrecondition as error:
        if "downgrades" not in error.details:
            raise
        # Pin the target, so that a deploy during the prompt cannot change it.
        revisions = await cluster.stacks.history(options.ref)
        revision = default_rollback_target(revisions) if options.to is None else options.to
        warning = downgrade_warning(error.details["downgrades"].split(","))
        output.note(f"skep: warning: {warning}")
        question = f"Roll back {options.ref} to revision {revision} anyway?"
        deletion.confirm(question, "nothing was rolled back")
        response = await cluster.stacks.rollback(
            options.ref,
            options.to,
            force=True,
            message=options.message,
            undo_from=revisions[0].number,
        )
    stack = response.stack
    kept = describe_kept(() if stack.update is None else stack.update.kept)
    output.note(f"rolling back {stack.name} as revision {stack.revision}{kept}")
    print_urls(await report_and_wait(cluster, response, options))


async def _get_revision(
    cluster: Cluster, ref: str, revisions: Sequence[StackRevision], number: int | None
) -> StackRevision:
    """Return the given revision, or the latest if `number` is None. Raises Failure."""
    for row in revisions:
        if number in (None, row.number):
            return row
    services = await cluster.stacks.service_history(ref)
    raise Failure(missing_revision(ref, number or 0, revisions, services))
