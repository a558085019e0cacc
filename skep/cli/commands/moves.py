"""`skep volume move` and `skep volume moves`."""

from __future__ import annotations

from skep.cli.cluster import session
from skep.cli.cluster.moves import describe_progress, follow_moves
from skep.cli.errors import Exit, Failure
from skep.cli.parser.storage import VolumeMoveOptions, VolumeMovesOptions
from skep.cli.views.table import show
from skep.client import Cluster
from skep.domain.rows.moves import VolumeMove
from skep.listing.fields import Field, Fields


@session.on_cluster
async def move(cluster: Cluster, options: VolumeMoveOptions) -> None:
    """Move a volume to another node, or cancel its move. Print the names of the volumes."""
    if options.cancel == bool(options.node):
        raise Failure("specify either the target NODE or --cancel", Exit.USAGE)
    if options.cancel:
        print(*(await cluster.moves.cancel(options.name)).names, sep="\n")
        return
    started = await cluster.moves.start(
        options.name,
        options.node,
        source=options.source,
        overwrite=options.overwrite,
        ignore_budget=options.ignore_budget,
    )
    if not options.detach:
        await follow_moves(cluster, [started])
    print(*started.names, sep="\n")


@session.on_cluster
async def ls(cluster: Cluster, options: VolumeMovesOptions) -> None:
    """List active and recent moves."""
    names = {node.id: node.name for node in await cluster.nodes.list(allow_stale=options.stale)}
    fields: Fields[VolumeMove] = (
        Field("id", "", lambda row: row.id),
        Field("volumes", "VOLUMES", lambda row: list(row.names), ", ".join),
        Field("source", "FROM", lambda row: names.get(row.source_id, row.source_id)),
        Field("target", "TO", lambda row: names.get(row.target_id, row.target_id)),
        Field("phase", "PHASE", lambda row: row.phase.value),
        Field("message", "MESSAGE", describe_progress),
    )
    show(await cluster.moves.list(allow_stale=options.stale), fields, options, key="id")
