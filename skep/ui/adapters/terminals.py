"""Terminals over WebSockets. Input and output are binary messages; control messages are JSON."""

from __future__ import annotations

import contextlib
import shlex

import msgspec
from aiohttp import WSMsgType, web

from skep import client
from skep.client import Cluster
from skep.client.execution import Execution
from skep.domain.base import Struct, pairs
from skep.domain.messages.execution import ExecSpec, TerminalSize
from skep.runtime.env import Spawn
from skep.ui.calls import BadRequest, Params, optional_int, require_str


class ResizeMessage(Struct, frozen=True, kw_only=True):
    """The terminal's new size, in characters."""

    rows: int
    columns: int


class ExitMessage(Struct, frozen=True, kw_only=True):
    """The last message of a session: the command's exit code, or an error in `problem`."""

    exit_code: int | None = None
    problem: str = ""


_decode_size = msgspec.json.Decoder(ResizeMessage).decode
_encode = msgspec.json.Encoder().encode


async def serve(
    sock: web.WebSocketResponse, cluster: Cluster, params: Params, tasks: Spawn
) -> None:
    """Run a command until it exits. Closing the WebSocket terminates the command."""
    try:
        execution = await start_exec(cluster, params)
        output_task = tasks.spawn("ui/terminal", _forward_output(sock, execution))
        try:
            await _forward_input(sock, execution)
        finally:
            output_task.cancel()
            await execution.close()
    except (client.ClientError, BadRequest) as error:
        await _finish(sock, ExitMessage(problem=str(error)))


async def _forward_input(sock: web.WebSocketResponse, execution: Execution) -> None:
    async for message in sock:
        if message.type is WSMsgType.BINARY:
            await execution.send(message.data)
        elif message.type is WSMsgType.TEXT:
            size = _decode_size(message.data)
            await execution.resize(size.rows, size.columns)


async def _forward_output(sock: web.WebSocketResponse, execution: Execution) -> None:
    try:
        while (output := await execution.receive()) is not None:
            await sock.send_bytes(output.data)
        await _finish(sock, ExitMessage(exit_code=execution.exit_code))
    except client.ClientError as error:
        await _finish(sock, ExitMessage(problem=str(error)))
    except ConnectionError:
        pass


async def _finish(sock: web.WebSocketResponse, message: ExitMessage) -> None:
    with contextlib.suppress(ConnectionError):
        await sock.send_str(_encode(message).decode())
        await sock.close()


# The terminal type that xterm.js emulates.
TERMINAL_TYPE = "xterm-256color"


async def start_exec(cluster: Cluster, params: Params) -> Execution:
    """Start a command in a task.

    Raises:
        BadRequest: The command is missing or malformed.
        ClientError: The command could not be started.
    """
    try:
        argv = shlex.split(require_str(params, "command"))
    except ValueError as error:
        raise BadRequest(f"invalid command: {error}") from None
    if not argv:
        raise BadRequest("'command' is required")
    spec = ExecSpec(
        argv=tuple(argv),
        is_tty=True,
        has_input=True,
        env=pairs({"TERM": TERMINAL_TYPE}),
        size=TerminalSize(
            rows=optional_int(params, "rows") or 24, columns=optional_int(params, "columns") or 80
        ),
    )
    return await cluster.tasks.start_exec(require_str(params, "ref"), spec)
