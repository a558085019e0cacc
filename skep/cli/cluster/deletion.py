"""Removing volumes with their files, on whatever nodes these are."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Sequence

from skep.cli.cluster.session import LOOK_PERIOD_S
from skep.cli.errors import Exit, Failure
from skep.cli.terminal import output
from skep.cli.terminal.output import Progress
from skep.client import Cluster
from skep.domain.base import NodeId
from skep.domain.messages.files import VolumeView
from skep.domain.rows.nodes import Node, NodeState
from skep.domain.rows.objects import Volume
from skep.domain.spec.storage import LOCAL, SHARED


def confirm(question: str, declined: str = "nothing was deleted") -> None:
    """Ask at the terminal. Raises Failure, with the message `declined`, unless the reply is
    yes."""
    if not sys.stdin.isatty():
        raise Failure(f"{question} No terminal to ask at; give --force", Exit.USAGE)
    output.note(f"{question} [y/N]")
    if sys.stdin.readline().strip().lower() not in ("y", "yes"):
        raise Failure(declined, Exit.REFUSED)


async def files_of(cluster: Cluster, views: Sequence[VolumeView]) -> list[str]:
    """The volumes with files that would be deleted, and their nodes: "data on w1, w2"."""
    names = {node.id: node.name for node in await cluster.nodes.list()}
    found = []
    for volume in (view.volume for view in views):
        places = {each.node_id for each in (*volume.places, *volume.former_places)}
        nodes = sorted(names[node_id] for node_id in places if node_id in names)
        if nodes and not volume.is_bind:
            found.append(f"{volume.name} on {', '.join(nodes)}")
        elif volume.driver == SHARED:
            found.append(f"{volume.name}, which all nodes share")
    return found


async def remove_volume(cluster: Cluster, volume: Volume, timeout_s: float | None) -> None:
    """Remove a volume, and print its name once all nodes that are there have deleted its files, or
    without `timeout_s` at once. Raises Failure if that takes longer."""
    removed = await cluster.volumes.remove(volume.id)
    if timeout_s is not None and removed.nodes:
        await _until_deleted(cluster, volume, removed.nodes, timeout_s)
    if volume.is_bind:
        output.note(f"{volume.name}: its files stay on the node, and no longer pin new services")
    elif volume.driver not in ("", LOCAL, SHARED):
        output.note(f"{volume.name}: its files stay where the driver '{volume.driver}' has them")
    print(removed.name, flush=True)


async def _until_deleted(
    cluster: Cluster, volume: Volume, nodes: Sequence[NodeId], timeout_s: float
) -> None:
    progress = Progress()
    try:
        async with asyncio.timeout(timeout_s):
            while True:
                there = [node for node in await cluster.nodes.list() if node.id in nodes]
                left = [node for node in there if _lacks_deletion(node, volume)]
                away = [node.name for node in left if node.state is NodeState.DOWN]
                if len(left) == len(away):
                    break
                why = _problems(left, volume)
                progress.say(f"deleting the files of volume {volume.name}: {why}")
                await asyncio.sleep(LOOK_PERIOD_S)
    except TimeoutError:
        raise Failure(
            f"volume {volume.name} is removed, but after {timeout_s:g} s not all of its files are: "
            f"{_problems(left, volume)}; the nodes go on trying",
            Exit.TIMED_OUT,
        ) from None
    finally:
        progress.done()
    if done := sorted(node.name for node in there if node not in left):
        output.note(f"{volume.name}: files deleted on {', '.join(done)}")
    for name in sorted(away):
        output.note(f"{volume.name}: node {name} is down, and deletes its files when it is back")


def _lacks_deletion(node: Node, volume: Volume) -> bool:
    return any(each.id == volume.id for each in node.removed_volumes)


def _problems(nodes: Sequence[Node], volume: Volume) -> str:
    """Such as "w1: task db.1 has yet to end; w2"."""
    found = []
    for node in nodes:
        problem = next(each.problem for each in node.removed_volumes if each.id == volume.id)
        found.append(f"{node.name}: {problem}" if problem else node.name)
    return "; ".join(sorted(found))
