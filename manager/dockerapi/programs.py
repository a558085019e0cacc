"""`docker exec` and `docker logs`, where the name of a task stands for that of its container."""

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
from skep.manager.dockerapi.channel import OwnStream
from skep.manager.dockerapi.context import Context
from skep.manager.dockerapi.core import frames
from skep.manager.dockerapi.core.containers import task_of_container
from skep.manager.dockerapi.core.requests import program_spec, terminal_size
from skep.manager.dockerapi.core.tasks import container_id, container_object
from skep.manager.dockerapi.messages import (
    MULTIPLEXED_STREAM,
    RAW_STREAM,
    Answer,
    Request,
    Upgrade,
    answer,
)
from skep.runtime.env import Stream

METHOD = "skep.v1.Execution/Exec"
# Clients ask for the exit code right after the end. The oldest programs of each user are forgotten.
KEPT = 256
# The exit code of a program whose client has gone.
KILLED = 137


@dataclass
class _Program:
    user: str
    task: Task
    spec: ExecSpec
    stream: OwnStream | None = None
    exit_code: int | None = None


class Programs:
    """See the module."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._programs: dict[str, _Program] = {}

    def handlers(self) -> dict[str, Callable[[Request, str], Awaitable[Answer | Upgrade]]]:
        """Handlers by method and path."""
        return {
            "GET /containers/{}/json": self._inspect_container,
            "POST /containers/{}/exec": self._create,
            "POST /exec/{}/start": self._start,
            "POST /exec/{}/resize": self._resize,
            "GET /exec/{}/json": self._inspect,
        }

    async def _inspect_container(self, request: Request, ref: str) -> Answer:
        await self._context.allow("GetTask")
        # The command asks for a container whatever it looks for, and shows tasks by as much of
        # their ids as hostnames have.
        task = task_of_container(
            self._context.tables, ref, has_hostnames=not request.is_docker_command
        )
        return answer(container_object(self._context.visible, self._context.redactor.apply(task)))

    async def _create(self, request: Request, ref: str) -> Answer:
        await self._context.allow("GetTask")
        task = task_of_container(self._context.tables, ref)
        self._context.channel.allow(METHOD)
        spec = program_spec(request.object())
        exec_id = self._context.env.ids.new_id()
        caller = current_caller.get()
        user = "" if caller is None else caller.identity.name
        self._programs[exec_id] = _Program(user, task, spec)
        own = [each for each, program in self._programs.items() if program.user == user]
        for each in own[:-KEPT]:
            del self._programs[each]
        return answer({"Id": exec_id}, 201)

    def _program(self, exec_id: str) -> _Program:
        program = self._programs.get(exec_id)
        if program is None:
            raise CallError(Code.NOT_FOUND, f"No such exec instance: {exec_id[:80]}")
        return program

    async def _start(self, request: Request, ref: str) -> Answer | Upgrade:
        program = self._program(ref)
        if program.stream is not None:
            raise CallError(Code.ALREADY_EXISTS, f"exec {ref} has already been started")
        if value_in(request.object() if request.body else {}, "Detach"):
            raise CallError(
                Code.UNIMPLEMENTED,
                "a program in a task ends with its client, so --detach isn't possible; start a job",
            )
        program.stream = stream = self._context.channel.open(METHOD)
        first = ExecMessage(request=ExecRequest(task=program.task.id, spec=program.spec))
        try:
            await stream.send(codec.encode(first))
            # The program runs. What prevents that is an answer of its own.
            await self._received(program)
        except BaseException:
            await stream.close()
            raise

        async def run(client: Stream) -> None:
            await self._exchange(program, client)

        return Upgrade(RAW_STREAM if program.spec.is_tty else MULTIPLEXED_STREAM, run)

    async def _exchange(self, program: _Program, client: Stream) -> None:
        assert program.stream is not None
        spawn, task_id = self._context.env.spawn, program.task.id
        sending = spawn(f"gateway/output/{task_id}", self._send_output(program, client))
        feeding = spawn(f"gateway/input/{task_id}", _feed(client, program.stream))
        try:
            # A program ends with its client, also one that is gone without a word.
            await asyncio.wait((sending, feeding), return_when=asyncio.FIRST_COMPLETED)
        finally:
            sending.cancel()
            feeding.cancel()
            await asyncio.wait((sending, feeding))
            await program.stream.close()
            if program.exit_code is None:
                program.exit_code = KILLED

    async def _send_output(self, program: _Program, client: Stream) -> None:
        """Returns at the end of the program, or when the client is gone."""
        with contextlib.suppress(StreamBroken):
            while program.exit_code is None:
                try:
                    output = await self._received(program)
                except CallError as error:
                    program.exit_code = 126
                    output = ExecOutput(stream=LogStream.STDERR, data=f"{error.message}\n".encode())
                if output.data:
                    is_error = output.stream is LogStream.STDERR
                    raw = program.spec.is_tty
                    await client.send(
                        output.data if raw else frames.frame(output.data, is_error=is_error)
                    )

    async def _received(self, program: _Program) -> ExecOutput:
        assert program.stream is not None
        frame = await program.stream.receive()
        if frame is None:
            raise CallError(Code.UNKNOWN, "the connection to the task is lost")
        output = codec.decode(ExecOutput, frame)
        program.exit_code = output.exit_code
        return output

    async def _resize(self, request: Request, ref: str) -> Answer:
        program = self._program(ref)
        rows, columns = request.number("h"), request.number("w")
        if program.stream is not None and rows and columns and program.exit_code is None:
            size = ExecInput(size=terminal_size(rows, columns))
            await program.stream.send(codec.encode(ExecMessage(input=size)))
        return Answer()

    async def _inspect(self, request: Request, ref: str) -> Answer:
        program = self._program(ref)
        found = {
            "ID": ref,
            "ContainerID": container_id(program.task),
            "Running": program.stream is not None and program.exit_code is None,
            "ExitCode": program.exit_code,
            "Pid": 0,
        }
        return answer(found)


async def _feed(client: Stream, program: OwnStream) -> None:
    """Pass the client's input on, and its end. Returns when the client is gone."""
    with contextlib.suppress(StreamBroken):
        while (data := await client.receive()) is not None:
            await program.send(codec.encode(ExecMessage(input=ExecInput(data=data))))
        await program.send(codec.encode(ExecMessage(input=ExecInput(is_end=True))))
        await asyncio.Event().wait()
