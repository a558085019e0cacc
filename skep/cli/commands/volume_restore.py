"""`skep backup restore` and `verify`."""

from __future__ import annotations

import functools
import time

from skep.cli.cluster import deletion, restore_wait, session
from skep.cli.commands.logs import parse_at
from skep.cli.parser.volume_restore import (
    BackupRestoreOptions,
    BackupVerifyOptions,
)
from skep.cli.terminal.output import note
from skep.client import Cluster
from skep.domain.base import SECOND_NS
from skep.domain.rows.restores import RestorePart, RestoreTarget
from skep.explain.text import ago, format_time, short_id


@session.on_cluster
async def restore(cluster: Cluster, options: BackupRestoreOptions) -> None:
    """Restore a volume, and wait until its services are running again."""
    start = functools.partial(
        cluster.restores.start,
        options.volume,
        to=options.to or "",
        preview=options.preview or "",
        node=options.node,
        retained=options.retained or "",
        no_retain=options.no_retain,
        ignore_budget=options.ignore_budget,
    )
    at_ns = parse_at(options.at, time.time_ns())
    dry_run = await start(backup=options.backup or "", at_ns=at_ns, slot=options.slot, dry_run=True)
    plan = restore_wait.get_restore(dry_run)
    part = plan.parts[0]
    if part.anomaly:
        note(f"warning: this backup is suspect: {part.anomaly}")
    if part.is_possibly_inconsistent:
        note("warning: this backup is possibly inconsistent, because a task was using the files")
    if plan.target is RestoreTarget.EXISTING and not options.force:
        restarts = f", and restart {', '.join(plan.services)}" if plan.services else ""
        question = f"Replace all data in {part.volume} with {_describe(part)}{restarts}?"
        if options.no_retain:
            question += " The current data will not be retained."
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
    if options.detach:
        print(started.id)
        return
    finished = await restore_wait.follow(cluster, started)
    result = "passed the check" if finished.check else "can be restored"
    print(f"{options.volume}: {_describe(finished.parts[0])} {result}")


def _describe(part: RestorePart) -> str:
    if part.retained is not None:
        return f"the copy retained at {format_time(part.retained.retained_at_ns)}"
    taken = f"{format_time(part.taken_at_ns)}, {ago(part.taken_at_ns / SECOND_NS)}"
    return f"backup {short_id(part.backup_id)} ({taken})"
