"""Follows volume moves, and warns before a drain that leaves services without a node."""

from __future__ import annotations

import sys
from collections.abc import Sequence

from skep.cli.cluster import deletion
from skep.cli.errors import Exit, Failure
from skep.cli.terminal import output
from skep.client import Cluster
from skep.client.errors import FailedPrecondition
from skep.domain.rows.moves import MovePhase, VolumeMove
from skep.domain.rows.nodes import Availability, Node
from skep.explain.text import megabytes, printable

_ACTIVITIES = {
    MovePhase.QUEUED: "waiting for its turn",
    MovePhase.CHECKING: "checking the target",
    MovePhase.PREPARING: "preparing tasks on the target",
    MovePhase.COPYING: "copying files",
    MovePhase.STOPPING: "stopping services",
    MovePhase.SYNCING: "copying the remaining changes",
    MovePhase.STARTING: "starting services",
}


def describe_progress(move: VolumeMove) -> str:
    """Return what a move is doing, or why it failed."""
    text = printable(move.message) or _ACTIVITIES.get(move.phase, "")
    if move.phase is MovePhase.FAILED and move.is_committed:
        return f"the data was moved, but {text}"
    if move.copied_bytes:
        return f"{text} ({megabytes(move.copied_bytes)} of {megabytes(move.size_bytes)})"
    return text


async def follow_moves(cluster: Cluster, moves: Sequence[VolumeMove]) -> None:
    """Display the progress of moves until all have finished. Raises Failure if any has failed."""
    nodes = {node.id: node.name for node in await cluster.nodes.list()}
    progress, failures = output.Progress(), []
    for move in moves:
        output.note(
            f"moving {', '.join(move.names)} from {nodes[move.source_id]} to "
            f"{nodes[move.target_id]}; to cancel: skep volume move {move.names[0]} --cancel"
        )

    def report(move: VolumeMove) -> None:
        progress.update(f"{', '.join(move.names)}: {describe_progress(move)}")

    for move in moves:
        source = nodes[move.source_id]
        try:
            await cluster.moves.wait(move.id, progress=report)
        except FailedPrecondition as error:
            failures.append(
                f"{error}; the drain of {source} was canceled" if move.drain_id else str(error)
            )
            continue
        finally:
            progress.done()
        output.note(
            f"moved {', '.join(move.names)} to {nodes[move.target_id]}; to delete the old files: "
            f"skep volume rm {' '.join(move.names)} --old-copy {source}"
        )
    if failures:
        raise Failure(printable("; ".join(failures)), Exit.REFUSED)


async def confirm_drain(
    cluster: Cluster, nodes: Sequence[Node], *, prompt: bool, move_volumes: bool
) -> None:
    """Warn about slots that cannot leave these nodes. Raises Failure if the user then declines."""
    node_ids = [node.id for node in nodes]
    warnings = await cluster.moves.plan_drain(node_ids, move_volumes=move_volumes)
    for warning in warnings:
        output.note(f"skep: warning: {printable(warning)}")
    is_new = any(node.availability is not Availability.DRAIN for node in nodes)
    if warnings and prompt and is_new and sys.stdin.isatty() and sys.stderr.isatty():
        hint = "" if move_volumes else "To move local volumes too, use --move-volumes. "
        deletion.confirm(f"{hint}Drain anyway?", "nothing was drained")
