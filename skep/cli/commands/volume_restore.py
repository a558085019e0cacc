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
from skep.explain.restores import ask_to_replace, describe_source, describe_verified, list_doubts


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
    for warning in list_doubts(part):
        note(warning)
    if (question := ask_to_replace(plan)) and not options.force:
        deletion.confirm(question, "nothing was restored")
    started = await start(backup=part.backup_id)
    if options.detach:
        print(started.id)
        return
    finished = await restore_wait.follow(cluster, started)
    print(f"restored {part.display_name} from {describe_source(part)}", flush=True)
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
    print(f"{options.volume}: {describe_verified(finished)}")
