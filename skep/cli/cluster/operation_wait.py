"""Displays the progress of an operation. Every command that starts one waits for it here."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable, Iterable

from skep.cli.terminal import output
from skep.client import Cluster, NotFound, PermissionDenied
from skep.domain.rows.operations import Operation
from skep.explain.copies import describe_commands, describe_copy
from skep.explain.operations import describe_progress, display_id
from skep.explain.text import printable

UNREACHABLE = "no manager responds; still waiting"


async def follow(  # noqa: PLR0913
    cluster: Cluster,
    operation: Operation,
    *,
    timeout_s: float | None = None,
    quiet: bool = False,
    on_change: Callable[[Operation], object] = lambda operation: None,
    list_results: Callable[[Operation], Iterable[str]] = lambda operation: (),
) -> Operation:
    """Wait until an operation has completed, and return it.

    Neither Ctrl-C nor a lost connection affects the operation. `on_change` may be a coroutine
    function. Each line that `list_results` returns is printed once, as soon as it appears.

    Raises:
        OperationFailed: It has failed or was canceled.
        NotConverged: The timeout expired.
    """
    progress = output.Progress(quiet=quiet)
    printed = set[str]()

    async def report(current: Operation | None) -> None:
        if current is None:
            progress.update(f"{printable(operation.title)}: {UNREACHABLE}")
            return
        for line in list_results(current):
            if line not in printed:
                printed.add(line)
                progress.done()
                print(line, flush=True)
        if not current.is_finished:
            progress.update(describe_progress(current))
        if inspect.isawaitable(result := on_change(current)):
            await result

    try:
        completed = await cluster.operations.wait(
            operation.id, timeout_s=timeout_s, progress=report
        )
    except asyncio.CancelledError:
        progress.done()
        note_detached(operation)
        raise
    finally:
        progress.done()
    if completed.warning:
        output.note(f"skep: warning: {printable(completed.warning)}")
    await _note_retained(cluster, completed)
    return completed


async def _note_retained(cluster: Cluster, operation: Operation) -> None:
    """Name the copies that a restore, import or move has retained, and the commands for them."""
    move, parts = operation.move, operation.restore.parts if operation.restore else ()
    for ref in move.names if move else [part.volume for part in parts]:
        try:
            volume = (await cluster.volumes.get(ref)).volume
        except (NotFound, PermissionDenied):
            continue
        copies = [copy for copy in volume.ledger.retained if copy.id == operation.id]
        copies += filter(None, [volume.ledger.old_copy_on(move.source_id)] if move else ())
        nodes = {node.id: node.name for node in await cluster.nodes.list()} if copies else {}
        for copy in copies:
            name, node = volume.display_name, nodes.get(copy.node_id, copy.node_id)
            output.note(f"the previous data of {name} is retained: {describe_copy(copy, node)}")
            output.note(describe_commands(name, copy, node))


def note_detached(operation: Operation) -> None:
    """Tell the user how to get back to an operation that the command no longer waits for."""
    ref = display_id(operation)
    cancel = f", or cancel it with 'skep operation cancel {ref}'"
    output.note(
        f"the {printable(operation.title)} continues; follow it with 'skep operation wait {ref}'"
        + ("" if operation.kind.is_derived else cancel)
    )
