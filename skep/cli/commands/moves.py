"""`skep volume move`."""

from __future__ import annotations

from skep.cli.cluster import session
from skep.cli.cluster.moves import follow_moves
from skep.cli.parser.storage import VolumeMoveOptions
from skep.client import Cluster
from skep.explain.operations import display_id


@session.on_cluster
async def move(cluster: Cluster, options: VolumeMoveOptions) -> None:
    """Move a volume to another node. Print the moved volumes or, if detached, the operation."""
    started = await cluster.moves.start(
        options.name,
        options.node,
        source=options.source,
        overwrite=options.overwrite,
        no_retain=options.no_retain,
        ignore_budget=options.ignore_budget,
    )
    if options.detach:
        print(display_id(started))
        return
    await follow_moves(cluster, [started])
    for name in started.move.names if started.move else ():
        print((await cluster.volumes.get(name)).volume.display_name)
