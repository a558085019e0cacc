"""The endpoints for `docker exec` and container inspection. Tasks are presented as containers."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from skep.api import codec
from skep.domain.identity import current_caller
from skep.domain.messages.execution import ExecInput, ExecMessage, ExecOutput, ExecRequest, ExecSpec
from skep.domain.messages.logs import LogStream
from skep.domain.options.option import find as value_in
from skep.domain.rows.objects import Task
from skep.errors import CallError, Code, StreamBroken
from skep.manager.api.dockerapi.channel import LocalStream
from skep.manager.api.dockerapi.context import Context
from skep.manager.api.dockerapi.core import frames
from skep.manager.api.dockerapi.core.container_objects import container_object
from skep.manager.api.dockerapi.core.containers import find_task_by_container
from skep.manager.api.dockerapi.core.requests import exec_spec, terminal_size
from skep.manager.api.dockerapi.core.tasks import container_id
from skep.manager.api.dockerapi.messages import (
    MULTIPLEXED_STREAM,
    RAW_STREAM,
    Request,
    Response,
    Upgrade,
    json_response,
)
from skep.runtime.env import Stream

METHOD = "skep.v1.Execution/Exec"
# Clients query the exit code right after the command exits. Each user's oldest execs are evicted.
MAX_EXECS_PER_USER = 256
# Exit code reported for a command after its client disconnects.
KILLED_EXIT_CODE = 137


@dataclass
class _Exec:
    user: str
    task: Task
    spec: ExecSpec
    stream: LocalStream | None = None
    exit_code: int | None = None


class ExecHandlers:
    """Handlers for exec instances and container inspection."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._execs: dict[str, _Exec] = {}

    def handlers(self) -> dict[str, Callable[[Request, str], Awaitable[Response | Upgrade]]]:
        """Return the handlers, keyed by method and path."""
        return {
            "GET /containers/{}/json": self._inspect_container,
            "POST /containers/{}/exec": self._create,
            "POST /exec/{}/start": self._start,
            "POST /exec/{}/resize": self._resize,
            "GET /exec/{}/json": self._inspect,
        }

    async def _inspect_container(self, request: Request, ref: str) -> Response:
        await self._context.authorize("GetTask")
        # The Docker CLI tries every reference as a container first, and its short task IDs are
        # identical to default hostnames.
        task = find_task_by_container(
            self._context.tables, ref, match_hostname=not request.is_docker_cli
        )
        return json_response(
            container_object(self._context.visible, self._context.redactor.apply(task))
        )

    async def _create(self, request: Request, ref: str) -> Response:
        await self._context.authorize("GetTask")
        task = find_task_by_container(self._context.tables, ref)
        self._context.channel.authorize(METHOD)
        spec = exec_spec(request.object())
        exec_id = self._context.env.ids.new_id()
        caller = current_caller.get()
        user = "" if caller is None else caller.identity.name
        self._execs[exec_id] = _Exec(user, task, spec)
        user_exec_ids = [id_ for id_, instance in self._execs.items() if instance.user == user]
        for id_ in user_exec_ids[:-MAX_EXECS_PER_USER]:
            del self._execs[id_]
        return json_response({"Id": exec_id}, 201)

    def _get_exec(self, exec_id: str) -> _Exec:
        instance = self._execs.get(exec_id)
        if instance is None:
            raise CallError(Code.NOT_FOUND, f"No such exec instance: {exec_id[:80]}")
        return instance

    async def _start(self, request: Request, ref: str) -> Response | Upgrade:
        instance = self._get_exec(ref)
        if instance.stream is not None:
            raise CallError(Code.ALREADY_EXISTS, f"exec {ref} has already been started")
        if value_in(request.object() if request.body else {}, "Detach"):
            raise CallError(
                Code.UNIMPLEMENTED,
                "--detach is not supported, because a command stops when its client disconnects; "
                "run a job instead",
            )
        instance.stream = stream = self._context.channel.open(METHOD)
        first = ExecMessage(request=ExecRequest(task=instance.task.id, spec=instance.spec))
        try:
            await stream.send(codec.encode(first))
            # Wait for the command to start, so that a failure is returned as an error response.
            await self._receive_output(instance)
        except BaseException:
            await stream.close()
            raise

        async def run(client: Stream) -> None:
            await self._relay(instance, client)

        return Upgrade(RAW_STREAM if instance.spec.is_tty else MULTIPLEXED_STREAM, run)

    async def _relay(self, instance: _Exec, client: Stream) -> None:
        assert instance.stream is not None
        spawn, task_id = self._context.env.spawn, instance.task.id
        sending = spawn(f"gateway/output/{task_id}", self._send_output(instance, client))
        feeding = spawn(f"gateway/input/{task_id}", _forward_input(client, instance.stream))
        try:
            # A command stops when its client disconnects, even if the disconnect is abrupt.
            await asyncio.wait((sending, feeding), return_when=asyncio.FIRST_COMPLETED)
        finally:
            sending.cancel()
            feeding.cancel()
            await asyncio.wait((sending, feeding))
            await instance.stream.close()
            if instance.exit_code is None:
                instance.exit_code = KILLED_EXIT_CODE

    async def _send_output(self, instance: _Exec, client: Stream) -> None:
        """Forward output until the command exits or the client disconnects."""
        with contextlib.suppress(StreamBroken):
            while instance.exit_code is None:
                try:
                    output = await self._receive_output(instance)
                except CallError as error:
                    instance.exit_code = 126
                    output = ExecOutput(stream=LogStream.STDERR, data=f"{error.message}\n".encode())
                if output.data:
                    is_error = output.stream is LogStream.STDERR
                    raw = instance.spec.is_tty
                    await client.send(
                        output.data if raw else frames.frame(output.data, is_error=is_error)
                    )

    async def _receive_output(self, instance: _Exec) -> ExecOutput:
        assert instance.stream is not None
        frame = await instance.stream.receive()
        if frame is None:
            raise CallError(Code.UNKNOWN, "lost connection to the task")
        output = codec.decode(ExecOutput, frame)
        instance.exit_code = output.exit_code
        return output

    async def _resize(self, request: Request, ref: str) -> Response:
        instance = self._get_exec(ref)
        rows, columns = request.number("h"), request.number("w")
        if instance.stream is not None and rows and columns and instance.exit_code is None:
            size = ExecInput(size=terminal_size(rows, columns))
            await instance.stream.send(codec.encode(ExecMessage(input=size)))
        return Response()

    async def _inspect(self, request: Request, ref: str) -> Response:
        instance = self._get_exec(ref)
        result = {
            "ID": ref,
            "ContainerID": container_id(instance.task),
            "Running": instance.stream is not None and instance.exit_code is None,
            "ExitCode": instance.exit_code,
            "Pid": 0,
        }
        return json_response(result)


async def _forward_input(client: Stream, stream: LocalStream) -> None:
    """Forward the client's input and EOF, then block until canceled or disconnected."""
    with contextlib.suppress(StreamBroken):
        while (data := await client.receive()) is not None:
            await stream.send(codec.encode(ExecMessage(input=ExecInput(data=data))))
        await stream.send(codec.encode(ExecMessage(input=ExecInput(is_end=True))))
        await asyncio.Event().wait()
