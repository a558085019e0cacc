"""`skep volume export` and `skep volume import`."""

from __future__ import annotations

import asyncio
import contextlib
import os
import sys
from collections.abc import AsyncIterator, Iterator
from typing import BinaryIO

from skep.cli.cluster import operation_wait, session
from skep.cli.commands.cluster_backup import open_atomic
from skep.cli.commands.volume import note_choices
from skep.cli.errors import Exit, Failure
from skep.cli.parser.storage import VolumeExportOptions, VolumeImportOptions
from skep.cli.terminal import output
from skep.cli.terminal.streams import read_chunks
from skep.client import Cluster
from skep.domain.rows.operations import Operation
from skep.explain.operations import describe_progress, display_id
from skep.explain.text import printable

STDIO = "-"
READ_BYTES = 256 * 1024


class _Reporter:
    """Displays the progress of an operation while data flows through this command."""

    def __init__(self) -> None:
        self.operation: Operation | None = None
        self._progress = output.Progress()

    def update(self, operation: Operation | None) -> None:
        if operation is None:
            self._progress.update(operation_wait.UNREACHABLE)
            return
        self.operation = operation
        if not operation.is_finished:
            self._progress.update(describe_progress(operation))

    @contextlib.contextmanager
    def reporting(self) -> Iterator[None]:
        try:
            yield
        except asyncio.CancelledError:
            self._progress.done()
            if (operation := self.operation) is not None:
                raise Failure(
                    f"interrupted; the {printable(operation.title)} is undone unless all data was "
                    f"transferred; follow it with 'skep operation wait {display_id(operation)}'",
                    Exit.INTERRUPTED,
                ) from None
            raise
        finally:
            self._progress.done()


def export(options: VolumeExportOptions) -> None:
    """Save a volume's files as a tar archive, or its service's dump."""
    if options.file != STDIO and os.path.lexists(options.file) and not options.overwrite:
        raise Failure(
            f"{options.file} already exists; choose another file or use --overwrite", Exit.REFUSED
        )

    async def script(cluster: Cluster) -> None:
        reporter = _Reporter()
        chunks = cluster.volumes.export(
            options.name,
            node=options.node or "",
            files=options.raw,
            retained=options.retained or "",
            progress=reporter.update,
        )
        async with contextlib.aclosing(chunks):
            with reporter.reporting(), open_atomic(options.file) as file:
                async for data in chunks:
                    file.write(data)
        assert reporter.operation is not None
        run = (await cluster.operations.get(reporter.operation.id)).backup
        assert run is not None
        assert run.export is not None
        content = f"a dump of {run.service}" if run.export.is_dump else "a tar archive of its files"
        output.note(printable(f"exported {reporter.operation.subject} as {content}"))
        await operation_wait.follow(cluster, reporter.operation)

    session.run(options, script)


def import_(options: VolumeImportOptions) -> None:
    """Replace a volume's data with a tar archive or an exported dump."""

    async def script(cluster: Cluster, chunks: AsyncIterator[bytes], size_bytes: int) -> None:
        reporter = _Reporter()
        with reporter.reporting():
            operation = await cluster.volumes.import_(
                options.name,
                chunks,
                node=options.node or "",
                size_bytes=size_bytes,
                no_retain=options.no_retain,
                progress=reporter.update,
            )
        await operation_wait.follow(cluster, operation)
        await note_choices(cluster, [await cluster.volumes.get(options.name)])

    try:
        with _open_input(options.file) as file:
            chunks = read_chunks(file.fileno(), READ_BYTES)
            size_bytes = os.fstat(file.fileno()).st_size
            session.run(options, lambda cluster: script(cluster, chunks, size_bytes))
    except OSError as error:
        raise Failure(f"{options.file}: {error.strerror}", Exit.USAGE) from None


@contextlib.contextmanager
def _open_input(path: str) -> Iterator[BinaryIO]:
    if path == STDIO:
        yield sys.stdin.buffer
    else:
        with open(path, "rb") as file:
            yield file
