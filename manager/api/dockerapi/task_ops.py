"""The endpoints for `docker stats`, `docker top` and `docker cp`, proxied to the task's node."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable

import msgspec

from skep.api import codec
from skep.domain.base import Pairs
from skep.domain.messages.execution import (
    ExecInput,
    ExecMessage,
    ExecOutput,
    TaskAction,
    TaskJob,
)
from skep.domain.rows.objects import Task
from skep.errors import CallError, Code, Rejected
from skep.manager.api.dockerapi.channel import LocalStream
from skep.manager.api.dockerapi.context import Context
from skep.manager.api.dockerapi.core.containers import find_task_by_container
from skep.manager.api.dockerapi.core.stats import stats_object
from skep.manager.api.dockerapi.messages import TAR, Request, Response, json_response
from skep.runtime.chunks import coalesce_chunks

OBSERVE = "skep.v1.Execution/ObserveTask"
COPY = "skep.v1.Execution/Copy"
FILE_HEADER = "X-Docker-Container-Path-Stat"
"""The response header that carries the metadata of a copied file."""

# When the engine rejects a request, its HTTP status is reported as the exit code.
_CODES = {400: Code.INVALID_ARGUMENT, 403: Code.PERMISSION_DENIED, 404: Code.NOT_FOUND}


class TaskOperations:
    """Handlers for task stats, process lists and file copies."""

    def __init__(self, context: Context) -> None:
        self._context = context

    def handlers(self) -> dict[str, Callable[[Request, str], Awaitable[Response]]]:
        """Return the handlers, keyed by method and path."""
        return {
            "GET /containers/{}/stats": self._stats,
            "GET /containers/{}/top": self._top,
            "GET /containers/{}/archive": self._read,
            "PUT /containers/{}/archive": self._write,
        }

    async def _task(self, ref: str) -> Task:
        await self._context.authorize("GetTask")
        return find_task_by_container(self._context.tables, ref)

    # --------------------------------------------------------------------------------- observing

    async def _stats(self, request: Request, ref: str) -> Response:
        task = await self._task(ref)
        is_stream = request.query.get("stream", "") == "" or request.flag("stream")
        if not task.status.is_up:
            return json_response(stats_object(task))
        reports = self._reports(task)
        # Wait for the first sample, so that a rejected request gets the right HTTP status.
        first = await anext(reports, b"")
        if is_stream:
            return Response(body=first, chunks=reports)
        async with contextlib.aclosing(reports):
            # Computing CPU usage takes two samples.
            one_shot = request.flag("one-shot")
            return Response(body=first if one_shot else await anext(reports, first))

    async def _reports(self, task: Task) -> AsyncGenerator[bytes, None]:
        previous = None
        async with self._open_operation(OBSERVE, task, TaskAction.USAGE) as stream:
            while (output := await _receive_output(stream)).usage is not None:
                yield msgspec.json.encode(stats_object(task, output.usage, previous)) + b"\n"
                previous = output.usage

    async def _top(self, request: Request, ref: str) -> Response:
        task = await self._task(ref)
        options = _options(request, "ps_args")
        async with self._open_operation(
            OBSERVE, task, TaskAction.PROCESSES, options=options
        ) as stream:
            return Response(body=(await _receive_output(stream)).data)

    # ----------------------------------------------------------------------------------- copying

    async def _read(self, request: Request, ref: str) -> Response:
        archive = self._archive(await self._task(ref), _path(request))
        headers = {FILE_HEADER: (await anext(archive)).decode()}
        if request.method == "HEAD":
            await archive.aclose()
            return Response(headers=headers)
        return Response(content_type=TAR, headers=headers, chunks=archive)

    async def _archive(self, task: Task, path: str) -> AsyncGenerator[bytes, None]:
        """Yield the file's metadata, followed by a tar archive of the file."""
        async with self._open_operation(COPY, task, TaskAction.READ, path=path) as stream:
            while (output := await _receive_output(stream)).exit_code is None:
                yield output.data

    async def _write(self, request: Request, ref: str) -> Response:
        task, path = await self._task(ref), _path(request)
        options = _options(request, "noOverwriteDirNonDir", "copyUIDGID")
        async with self._open_operation(
            COPY, task, TaskAction.WRITE, path=path, options=options
        ) as stream:
            spawn = self._context.env.spawn
            sending = spawn(f"gateway/archive/{task.id}", _send_archive(request, stream))
            receiving = spawn(f"gateway/copied/{task.id}", _receive_output(stream))
            try:
                # A rejection can arrive before the upload finishes.
                await asyncio.wait((sending, receiving), return_when=asyncio.FIRST_COMPLETED)
                if sending.done():
                    # Raise if the upload failed, so that a truncated archive is not treated as
                    # complete.
                    sending.result()
                await receiving
            finally:
                sending.cancel()
                receiving.cancel()
                await asyncio.wait((sending, receiving))
        return Response()

    @contextlib.asynccontextmanager
    async def _open_operation(
        self, method: str, task: Task, action: TaskAction, *, path: str = "", options: Pairs = ()
    ) -> AsyncIterator[LocalStream]:
        """Start an operation on the task's node and yield its stream."""
        stream = self._context.channel.open(method)
        try:
            operation = TaskJob(task=task.id, action=action, path=path, options=options)
            await stream.send(codec.encode(ExecMessage(job=operation)))
            # The first output confirms that both ends are connected.
            await _receive_output(stream)
            yield stream
        finally:
            await stream.close()


async def _receive_output(stream: LocalStream) -> ExecOutput:
    """Return the next output, or raise CallError if the operation failed."""
    frame = await stream.receive()
    if frame is None:
        raise CallError(Code.UNKNOWN, "lost connection to the task")
    output = codec.decode(ExecOutput, frame)
    if output.exit_code:
        message = output.data.decode(errors="replace")
        raise CallError(_CODES.get(output.exit_code, Code.UNKNOWN), message)
    return output


async def _send_archive(request: Request, stream: LocalStream) -> None:
    assert request.body_chunks is not None
    async for chunk in coalesce_chunks(request.body_chunks):
        await stream.send(codec.encode(ExecMessage(input=ExecInput(data=chunk))))
    await stream.send(codec.encode(ExecMessage(input=ExecInput(is_end=True))))


def _path(request: Request) -> str:
    path = request.query.get("path", "")
    if not path:
        raise Rejected("invalid path: must specify a file in the container", field="path")
    return path


def _options(request: Request, *names: str) -> Pairs:
    return tuple((name, request.query[name]) for name in names if name in request.query)
