"""Confirmation of changes that affect data, and removal of volumes across nodes."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import TypeVar

from skep.cli.cluster.session import POLL_INTERVAL_S
from skep.cli.context import contextfile
from skep.cli.errors import Exit, Failure
from skep.cli.options import ClusterOptions, RolloutOptions
from skep.cli.terminal import output, prompt
from skep.cli.terminal.output import Progress
from skep.client import Cluster, FailedPrecondition
from skep.client.cluster import prepare_write
from skep.domain.base import NodeId
from skep.domain.messages.planning import PlanTeardownResponse
from skep.domain.rows.nodes import Node, NodeState
from skep.domain.rows.objects import Volume
from skep.domain.spec.storage import LOCAL, SHARED
from skep.errors import NEW_STORAGE_ADVICE, PUBLIC_PORTS_ADVICE
from skep.explain.text import short_id

T = TypeVar("T")


async def ask(
    cluster: Cluster, question: str, declined: str = "nothing was deleted", *, flag: str = "--force"
) -> None:
    """Prompt the user to confirm a change, after naming the cluster if it is remote.

    Raises:
        Failure: Stdin is not a terminal, or the user declined. In the latter case the message is
            `declined`.
    """
    await prepare_write(cluster)
    _prompt(question, declined, flag)


def _prompt(question: str, declined: str, flag: str) -> None:
    if not sys.stdin.isatty():
        raise Failure(f"{question} Cannot prompt without a terminal; use {flag}", Exit.USAGE)
    if not prompt.is_confirmed(question):
        raise Failure(declined, Exit.REFUSED)


def confirm_new_storage() -> None:
    """Ask about the warnings on new storage in the response to a write. Raises Failure."""
    _prompt("Continue without this data?", "nothing was changed", "--accept-new-storage")


async def send_confirmed(send: Callable[..., Awaitable[T]], options: RolloutOptions) -> T:
    """Call a method that takes `accept_new_storage`, and prompt if the managers require it."""
    send = partial(send_publishing, send, options)
    try:
        return await send(accept_new_storage=options.accept_new_storage)
    except FailedPrecondition as error:
        if not error.needs_confirmation:
            raise
        output.warn(error.message.removesuffix(NEW_STORAGE_ADVICE))
    confirm_new_storage()
    return await send(accept_new_storage=True)


async def send_publishing(
    send: Callable[..., Awaitable[T]], options: RolloutOptions, **arguments: bool
) -> T:
    """Call a method, and prompt if the managers require `accept_public_ports`."""
    try:
        return await send(**arguments)
    except FailedPrecondition as error:
        if not error.opens_database:
            raise
        if not options.yes:
            output.warn(error.message.removesuffix(PUBLIC_PORTS_ADVICE))
            _prompt("Publish it anyway?", "nothing was changed", "--yes")
    return await send(**arguments, accept_public_ports=True)


def note_kept(selection: PlanTeardownResponse, options: ClusterOptions) -> None:
    """Print why each volume is kept, and how to delete it."""
    for item in selection.kept:
        name = item.name
        remedy = f"; to delete it: skep volume rm {name}{contextfile.cluster_flags(options)}"
        output.note(f"kept volume {name}, {item.reason}{remedy if item.is_removable else ''}")


async def describe_volume_data(
    cluster: Cluster, volumes: Sequence[Volume], *, is_complete: bool = False
) -> list[str]:
    """Describe the volume data to be deleted, such as "data on w1, w2".

    With `is_complete`, volumes without recorded data are listed too.
    """
    names = {node.id: node.name for node in await cluster.nodes.list()}
    descriptions = []
    for volume in volumes:
        node_ids = {copy.node_id for copy in volume.ledger.held}
        node_ids |= {copy.node_id for copy in volume.ledger.retained if volume.is_per_node}
        nodes = sorted(names[node_id] for node_id in node_ids if node_id in names)
        nodes += sorted({f"{at.copy.node_name} (lost)" for at in volume.ledger.waiting})
        if nodes and not volume.is_bind:
            descriptions.append(f"{volume.display_name} on {', '.join(nodes)}")
        elif volume.driver == SHARED:
            descriptions.append(f"{volume.display_name} (shared by all nodes)")
        elif is_complete:
            descriptions.append(volume.display_name)
    return descriptions


async def remove_volume(cluster: Cluster, volume: Volume, timeout_s: float | None) -> None:
    """Remove a volume and print its name.

    If `timeout_s` is set, first wait until all reachable nodes have deleted its data.

    Raises:
        Failure: The data was not deleted within `timeout_s`.
    """
    removed = await cluster.volumes.remove(volume.id)
    if timeout_s is not None and removed.nodes:
        await _wait_until_deleted(cluster, volume, removed.nodes, timeout_s)
    for copy in volume.ledger.unknown:
        node = await cluster.nodes.get(copy.node_id)
        output.note(f"{volume.display_name}: the unknown copy on {node.name} was not deleted")
    if volume.is_bind:
        output.note(
            f"{volume.display_name}: its files remain on the node, but new services are no longer "
            "pinned to that node"
        )
    elif volume.driver not in ("", LOCAL, SHARED):
        output.note(
            f"{volume.display_name}: its files remain in the storage of driver '{volume.driver}'"
        )
    if volume.driver_options and any(copy.id for copy in volume.ledger.retained):
        output.note(
            f"{volume.display_name}: its retained copies remain with its files, in a directory "
            "whose name starts with .skep-restore"
        )
    print(volume.display_name, flush=True)


async def remove_retained(
    cluster: Cluster, volume: Volume, ref: str, timeout_s: float | None
) -> None:
    """Delete one of a volume's retained copies. For `timeout_s`, see `remove_volume`."""
    removed = await cluster.volumes.remove_retained(volume.id, ref)
    copy = next((row for row in volume.ledger.retained if ref in (row.id, short_id(row.id))), None)
    if timeout_s is not None and copy is None:
        old_copy = Volume(id=volume.id, name=f"{volume.display_name} (old copy)")
        await _wait_until_deleted(cluster, old_copy, removed.nodes, timeout_s)
    elif timeout_s is not None and copy is not None:
        node = await cluster.nodes.get(removed.nodes[0])
        if node.is_responsive:
            await _wait_until_dropped(cluster, volume, copy.id, timeout_s)
        else:
            output.note(f"node {node.name} is down; it will delete the files when it reconnects")
    print(volume.display_name, flush=True)


async def _wait_until_dropped(
    cluster: Cluster, volume: Volume, copy_id: str, timeout_s: float
) -> None:
    try:
        async with asyncio.timeout(timeout_s):
            while True:
                copies = (await cluster.volumes.get(volume.id)).volume.ledger.retained
                if all(copy.id != copy_id for copy in copies):
                    return
                await asyncio.sleep(POLL_INTERVAL_S)
    except TimeoutError:
        raise Failure(
            f"the retained copy of {volume.display_name} was not deleted within {timeout_s:g} s; "
            "its node will keep retrying",
            Exit.TIMED_OUT,
        ) from None


async def _wait_until_deleted(
    cluster: Cluster, volume: Volume, nodes: Sequence[NodeId], timeout_s: float
) -> None:
    progress = Progress()
    try:
        async with asyncio.timeout(timeout_s):
            while True:
                members = [node for node in await cluster.nodes.list() if node.id in nodes]
                pending = [node for node in members if _is_deletion_pending(node, volume)]
                down = [node.name for node in pending if node.state is NodeState.DOWN]
                if len(pending) == len(down):
                    break
                problems = _problems(pending, volume)
                progress.update(f"deleting data of volume {volume.display_name}: {problems}")
                await asyncio.sleep(POLL_INTERVAL_S)
    except TimeoutError:
        raise Failure(
            f"volume {volume.display_name} was removed, but its data was not fully deleted within "
            f"{timeout_s:g} s: {_problems(pending, volume)}; the nodes will keep retrying",
            Exit.TIMED_OUT,
        ) from None
    finally:
        progress.done()
    # A node deletes files that it has never reported only if they turn out to be Skep's.
    unconfirmed = {at.node_id for at in volume.ledger.usable if not at.copy.is_confirmed}
    finished = [node for node in members if node not in pending]
    if names := sorted(node.name for node in finished if node.id not in unconfirmed):
        output.note(f"{volume.display_name}: files deleted on {', '.join(names)}")
    if names := sorted(node.name for node in finished if node.id in unconfirmed):
        output.note(
            f"{volume.display_name}: no data was recorded on {', '.join(names)}; any files there "
            "that Skep did not create were kept"
        )
    for name in sorted(down):
        output.note(
            f"{volume.display_name}: node {name} is down; it will delete its files when it "
            "reconnects"
        )


def _is_deletion_pending(node: Node, volume: Volume) -> bool:
    return any(removal.id == volume.id for removal in node.removed_volumes)


def _problems(nodes: Sequence[Node], volume: Volume) -> str:
    """Describe what is blocking the deletion on each node, as "NODE: PROBLEM; NODE"."""
    problems = []
    for node in nodes:
        problem = next(
            removal.problem for removal in node.removed_volumes if removal.id == volume.id
        )
        problems.append(f"{node.name}: {problem}" if problem else node.name)
    return "; ".join(sorted(problems))
