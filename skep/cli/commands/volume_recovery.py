"""`skep volume recover`."""

from __future__ import annotations

import asyncio

from skep.cli.cluster import session
from skep.cli.commands.volume import note_lost
from skep.cli.errors import Exit, Failure
from skep.cli.parser.storage import VolumeRecoverOptions
from skep.cli.terminal.output import note
from skep.client import Cluster
from skep.domain.messages.files import VolumeView
from skep.domain.rows.ledger import Copy
from skep.domain.rows.nodes import NodeState
from skep.explain import copies
from skep.explain.retained import advise_deletion


@session.on_cluster
async def recover(cluster: Cluster, options: VolumeRecoverOptions) -> None:
    """Resume using a lost, partly restored or diverged volume without a backup."""
    choices = options.empty + options.existing + options.stop
    view = await cluster.volumes.get(options.name)
    node_id = (await cluster.nodes.get(options.node)).id if options.node else None
    diverged = [c for c in view.volume.ledger.diverged if node_id in (None, c.node_id)]
    if len(diverged) == 1 and choices <= 1 and not options.empty:
        await _recover_diverged(cluster, view, diverged[0], options)
    elif choices != 1:
        raise Failure(
            "specify either --empty (start without data) or --existing (keep the files on the "
            "node); to use a backup, run 'skep service recover' or 'skep volume import'",
            Exit.USAGE,
        )
    else:
        await _recover_lost(cluster, view, options)


async def _recover_lost(cluster: Cluster, view: VolumeView, options: VolumeRecoverOptions) -> None:
    volume, node = view.volume, options.node or ""
    if options.existing and not node and volume.ledger.waiting:
        raise Failure(
            f"--existing requires --node, to identify the node that has {volume.display_name}",
            Exit.USAGE,
        )
    may_conflict = options.empty and node and volume.ledger.old_copies
    if may_conflict and volume.ledger.old_copy_on((await cluster.nodes.get(node)).id):
        raise Failure(
            f"node {node} has an old copy of {volume.display_name}; use it with --existing, or, "
            f"{advise_deletion(volume.display_name, node)}",
            Exit.REFUSED,
        )
    if options.existing and volume.ledger.losses and not volume.is_bind:
        # This fails if the node has no files for the volume.
        await cluster.volumes.measure(volume.id, node=node)
    accept_partial = options.existing and bool(volume.ledger.partial_nodes)
    note_lost(
        await cluster.volumes.renew(
            options.name,
            node=node,
            empty=options.empty,
            stop=options.stop,
            accept_partial=accept_partial,
        )
    )


async def _recover_diverged(
    cluster: Cluster, view: VolumeView, copy: Copy, options: VolumeRecoverOptions
) -> None:
    name, node = view.volume.name, (await cluster.nodes.get(copy.node_id)).name
    if not (options.stop or options.existing):
        print(copies.describe_diverged(view.volume, copy, node))
        print("\n".join(copies.list_diverged_steps(view.volume, copy, node)), flush=True)
        raise Failure("nothing was changed", Exit.USAGE)
    await cluster.volumes.renew(view.volume.id, node=copy.node_id, stop=options.stop)
    if options.existing:
        print(f"using the files in {copy.directory}")
        if copy.live_directory != copy.directory:
            note(f"Skep no longer uses {copy.live_directory}, and does not delete it")
        return
    await _wait_until_stopped(cluster, view, copy)
    note(f"no task is using {name} on node {node} anymore")
    print("\n".join(copies.list_diverged_steps(view.volume, copy, node, is_stopped=True)))


async def _wait_until_stopped(cluster: Cluster, view: VolumeView, copy: Copy) -> None:
    """Return only when the live files no longer change, because the user copies them next."""
    services = {at.service_name for at in copy.bindings}
    while any(
        task.as_origin().service_name in services and not (task.is_wanted or task.is_terminal)
        for task in await cluster.tasks.list(node=copy.node_id, all=True)
    ):
        node = await cluster.nodes.get(copy.node_id)
        if node.state is NodeState.DOWN:
            raise Failure(f"node {node.name} is down, so its tasks may still be running")
        await asyncio.sleep(session.POLL_INTERVAL_S)
