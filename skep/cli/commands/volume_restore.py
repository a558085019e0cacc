"""`skep backup restore`, `verify`, `restores` and `cancel`."""

from __future__ import annotations

import functools
import time

from skep.cli.cluster import deletion, restore_wait, session
from skep.cli.commands.logs import parse_at
from skep.cli.parser.volume_restore import (
    BackupRestoreOptions,
    BackupVerifyOptions,
    RestoreCancelOptions,
    RestoreListOptions,
)
from skep.cli.terminal.output import note
from skep.cli.views.table import show
from skep.client import Cluster
from skep.domain.base import SECOND_NS
from skep.domain.rows.restores import Restore, RestorePart, RestoreTarget
from skep.explain.text import ago, format_time, printable, short_id, to_seconds
from skep.listing.fields import Field, Fields


@session.on_cluster
async def restore(cluster: Cluster, options: BackupRestoreOptions) -> None:
    """Restore a volume, and wait until its services are running again."""
    start = functools.partial(
        cluster.restores.start,
        options.volume,
        to=options.to or "",
        preview=options.preview or "",
        node=options.node,
        ignore_budget=options.ignore_budget,
    )
    at_ns = parse_at(options.at, time.time_ns())
    plan = await start(backup=options.backup or "", at_ns=at_ns, slot=options.slot, dry_run=True)
    part = plan.parts[0]
    if part.is_possibly_inconsistent:
        note("warning: this backup is possibly inconsistent, because a task was using the files")
    if plan.target is RestoreTarget.EXISTING and not options.force:
        restarts = f", and restart {', '.join(plan.services)}" if plan.services else ""
        question = f"Replace all data in {part.volume} with {_describe(part)}{restarts}?"
        deletion.confirm(question, "nothing was restored")
    started = await start(backup=part.backup_id)
    if options.detach:
        print(started.id)
        return
    finished = await restore_wait.follow(cluster, started)
    print(f"restored {part.volume} from {_describe(part)}", flush=True)
    view = await cluster.volumes.get(part.volume)
    names = {*finished.services, *view.services}
    if previews := names & await _list_preview_services(cluster, view.volume.stack):
        # A broken preview does not mean that the restore of production has failed.
        note(f"not waiting for the services of previews: {', '.join(sorted(previews))}")
    await restore_wait.wait_for_services(cluster, names - previews)


async def _list_preview_services(cluster: Cluster, stack: str) -> set[str]:
    """Return the names of the services in all previews of a stack."""
    stacks = await cluster.stacks.list()
    ids = {row.id for row in stacks if row.preview and row.preview.stack == stack}
    views = await cluster.services.list() if ids else ()
    return {view.service.name for view in views if view.service.stack_id in ids}


@session.on_cluster
async def verify(cluster: Cluster, options: BackupVerifyOptions) -> None:
    """Restore a backup into a scratch volume, and run a check on it."""
    started = await cluster.restores.verify(
        options.volume,
        check=options.check,
        backup=options.backup or "",
        at_ns=parse_at(options.at, time.time_ns()),
        slot=options.slot,
        node=options.node,
    )
    if not started.check:
        note("note: the content is not checked; use --check or set x-backup.verify")
    if options.detach:
        print(started.id)
        return
    await restore_wait.follow(cluster, started)
    result = "passed the check" if started.check else "can be restored"
    print(f"{options.volume}: {_describe(started.parts[0])} {result}")


@session.on_cluster
async def ls(cluster: Cluster, options: RestoreListOptions) -> None:
    """List active and recent restores."""

    def describe_state(row: Restore) -> str:
        return printable("; ".join(filter(None, (*row.error.splitlines(), row.message))))

    fields: Fields[Restore] = (
        Field("id", "ID", lambda row: row.id, short_id),
        Field("volumes", "VOLUMES", lambda row: [part.volume for part in row.parts], ", ".join),
        Field("target", "TARGET", lambda row: row.target.value),
        Field("phase", "PHASE", lambda row: row.phase.value),
        Field("started", "STARTED", lambda row: to_seconds(row.created_at_ns), ago),
        Field("message", "MESSAGE", describe_state),
        Field("output", "", lambda row: row.output),
    )
    show(await cluster.restores.list(), fields, options, key="id")


@session.on_cluster
async def cancel(cluster: Cluster, options: RestoreCancelOptions) -> None:
    """Cancel a restore, and wait until it has been reverted."""
    canceled = await cluster.restores.cancel(options.ref, force=options.force)
    if not options.detach:
        await restore_wait.watch(cluster, canceled)
    print(canceled.id)


def _describe(part: RestorePart) -> str:
    taken = f"{format_time(part.taken_at_ns)}, {ago(part.taken_at_ns / SECOND_NS)}"
    return f"backup {short_id(part.backup_id)} ({taken})"
