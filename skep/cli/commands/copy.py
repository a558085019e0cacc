"""`skep cp`: copies files between this machine and tasks."""

from __future__ import annotations

import sys

from skep import portability
from skep.cli.cluster import session
from skep.cli.cluster.project import FULL_NAME, Scope
from skep.cli.cluster.running_tasks import select_tasks
from skep.cli.errors import Exit, Failure
from skep.cli.parser.tasks import CopyOptions
from skep.cli.terminal.output import note, warn
from skep.cli.terminal.streams import read_stdin
from skep.client import Cluster
from skep.domain.rows.objects import Task

STANDARD_STREAM = "-"


def copy(options: CopyOptions) -> None:
    """Copy files. As in Compose, an upload goes to every task, and a download uses the first."""
    source_ref, source = _split(options.source)
    destination_ref, destination = _split(options.destination)
    if bool(source_ref) == bool(destination_ref):
        raise Failure(
            "exactly one of SOURCE and DEST must be SERVICE:PATH or TASK:PATH", Exit.USAGE
        )
    if not source or not destination:
        raise Failure("a path must not be empty", Exit.USAGE)
    scope = Scope(options, [source_ref or destination_ref])

    async def script(cluster: Cluster) -> None:
        tasks = await select_tasks(cluster, scope, options.index)
        if source_ref:
            if len(tasks) > 1 and not options.quiet:
                note(f"skep: note: {source_ref} has {len(tasks)} tasks; using {tasks[0].name}")
            await _download(cluster, tasks[0], source, destination, options)
        else:
            await _upload(cluster, tasks, source, destination, options)

    session.run(options, script)


def _split(argument: str) -> tuple[str, str]:
    """Return the service or task of an argument, or "" for a local path, and the path."""
    ref, separator, path = argument.partition(":")
    is_local = (
        not separator
        or argument.startswith((".", ":"))
        or "/" in ref.removeprefix(FULL_NAME)
        or portability.split_drive(argument)[0]
    )
    return ("", argument) if is_local else (ref, path)


async def _download(
    cluster: Cluster, task: Task, source: str, destination: str, options: CopyOptions
) -> None:
    if destination == STANDARD_STREAM:
        async for chunk in cluster.tasks.read_archive(
            task.id, source, follow_link=options.follow_link
        ):
            sys.stdout.buffer.write(chunk)
        return
    skipped = await cluster.tasks.copy_from(
        task.id, source, destination, follow_link=options.follow_link, keep_owners=options.archive
    )
    kinds = "a device or a FIFO" if portability.HAS_UNIX_FILES else "a link, a device or a FIFO"
    for path in skipped:
        warn(f"skipped {path}, which is {kinds}")


async def _upload(
    cluster: Cluster, tasks: list[Task], source: str, destination: str, options: CopyOptions
) -> None:
    if source == STANDARD_STREAM:
        if len(tasks) > 1:
            raise Failure(
                "stdin can be copied to only one task; select it with --index", Exit.USAGE
            )
        await cluster.tasks.write_archive(tasks[0].id, destination, read_stdin())
        return
    for task in tasks:
        await cluster.tasks.copy_to(
            task.id,
            source,
            destination,
            follow_link=options.follow_link,
            keep_owners=options.archive,
        )
        if len(tasks) > 1 and not options.quiet:
            note(f"copied to {task.name}")
