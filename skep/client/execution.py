"""Runs commands in tasks, and opens streams to nodes for volumes, pushes and upgrades."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import json
from collections.abc import AsyncIterable, AsyncIterator, Iterable

from skep.api import codec
from skep.client.calls import DELAY_LIMIT_S, FIRST_DELAY_S, Caller
from skep.client.errors import (
    FailedPrecondition,
    OutcomeUnknown,
    ServerError,
    Unavailable,
    from_call,
)
from skep.domain.base import Struct
from skep.domain.messages.execution import (
    ExecInput,
    ExecMessage,
    ExecOutput,
    ExecRequest,
    ExecSpec,
    ReleasePackage,
    TaskAction,
    TaskJob,
    TerminalSize,
    UpgradeRequest,
    UsageReport,
    VolumeRequest,
)
from skep.domain.messages.images import PushRequest
from skep.domain.messages.logs import LogStream
from skep.errors import CallError, Rejected, StreamBroken
from skep.runtime.backoff import next_delay
from skep.runtime.env import Stream

SERVICE = "skep.v1.Execution"
# Small enough that handling a chunk does not block any event loop along the path.
CHUNK_BYTES = 256 * 1024
_CONNECTION_LOST = "lost the connection to the command"


class ExecResult(Struct, frozen=True, kw_only=True):
    """The exit code and output of a finished command.

    If a signal killed the command, `exit_code` is 128 plus the signal number.
    """

    exit_code: int
    stdout: bytes = b""
    stderr: bytes = b""


class Execution:
    """A command running in a task. Closing the execution kills the command if it is still
    running.
    """

    def __init__(self, stream: Stream) -> None:
        self.stream = stream
        self.exit_code: int | None = None
        self._send_lock = asyncio.Lock()

    async def send(self, data: bytes) -> None:
        """Write to the command's stdin.

        Args:
            data: The bytes to write.

        Raises:
            OutcomeUnknown: The connection was lost.
        """
        await self._send(ExecInput(data=data))

    async def end_input(self) -> None:
        """Close the command's stdin.

        Raises:
            OutcomeUnknown: The connection was lost.
        """
        await self._send(ExecInput(is_end=True))

    async def resize(self, rows: int, columns: int) -> None:
        """Resize the command's terminal.

        Args:
            rows: Height in characters.
            columns: Width in characters.

        Raises:
            OutcomeUnknown: The connection was lost.
        """
        await self._send(ExecInput(size=TerminalSize(rows=rows, columns=columns)))

    async def receive(self) -> ExecOutput | None:
        """Wait for the next chunk of output.

        Returns:
            The chunk, or None once the command has exited and `exit_code` is set.

        Raises:
            FailedPrecondition: The command could not be started.
            OutcomeUnknown: The connection was lost.
        """
        while self.exit_code is None:
            output = await receive_output(self.stream)
            self.exit_code = output.exit_code
            if output.data:
                return output
        return None

    async def close(self) -> None:
        """Close the connection. Safe to call more than once."""
        await self.stream.close()

    async def _send(self, exec_input: ExecInput) -> None:
        try:
            # gRPC allows one write at a time, and a resize can come during any other.
            async with self._send_lock:
                await self.stream.send(codec.encode(ExecMessage(input=exec_input)))
        except CallError as error:
            raise from_call(error) from None
        except StreamBroken as error:
            raise OutcomeUnknown(f"{_CONNECTION_LOST}: {error}") from None


async def send_all(execution: Execution, chunks: AsyncIterable[bytes] | Iterable[bytes]) -> None:
    """Send all chunks to a command's stdin, then close it.

    If the command exits first, this returns without an error. The exit status is reported in the
    command's output.
    """
    async for data in as_async(chunks):
        try:
            await execution.send(data)
        except OutcomeUnknown:
            return
    with contextlib.suppress(OutcomeUnknown):
        await execution.end_input()


def as_async(chunks: AsyncIterable[bytes] | Iterable[bytes]) -> AsyncIterable[bytes]:
    """Return chunks in a form that `async for` accepts."""
    return chunks if isinstance(chunks, AsyncIterable) else _iterate(chunks)


async def _iterate(chunks: Iterable[bytes]) -> AsyncIterator[bytes]:
    for data in chunks:
        yield data


async def execute(caller: Caller, task: str, spec: ExecSpec) -> Execution:
    """Start a command in a task; see `Tasks.start_exec`."""
    if spec.is_detached:
        await caller.check_upgraded()
    return await _open(caller, "Exec", ExecMessage(request=ExecRequest(task=task, spec=spec)))


async def open_volume_stream(caller: Caller, request: VolumeRequest) -> Execution:
    """Start an operation on a volume's files; see `Volumes`."""
    return await _open(caller, "AccessVolume", ExecMessage(volume=request))


async def open_job_stream(caller: Caller, method: str, job: TaskJob) -> Execution:
    """Start an operation on a task with one of the Execution service's methods."""
    return await _open(caller, method, ExecMessage(job=job))


async def open_push_stream(caller: Caller, request: PushRequest) -> Execution:
    """Start an image push; see `skep.client.images`."""
    return await _open(caller, "Push", ExecMessage(push=request))


async def upgrade(caller: Caller, node: str, release: str, data: bytes) -> None:
    """Send an upgrade package to a node; see `Nodes.upload_package`."""
    package = ReleasePackage(
        release=release, size_bytes=len(data), sha256=hashlib.sha256(data).hexdigest()
    )
    request = ExecMessage(upgrade=UpgradeRequest(node=node, package=package))
    execution = await _open(caller, "Upgrade", request)
    try:
        # Wait until the node is ready. A rejection sent during the upload could be lost.
        await receive_output(execution.stream)
        starts = range(0, len(data), CHUNK_BYTES)
        await send_all(execution, (data[start : start + CHUNK_BYTES] for start in starts))
        while await execution.receive() is not None:
            pass
    finally:
        await execution.close()


async def _open(caller: Caller, method: str, request: ExecMessage) -> Execution:
    deadline = caller.clock.now() + caller.deadline_s
    delay_s = FIRST_DELAY_S
    while True:
        stream = await caller.open(method, request, service=SERVICE)
        try:
            await receive_output(stream)
            return Execution(stream)
        except Unavailable:
            # Safe to retry: there is no leader yet, or the task's node is not connected.
            await stream.close()
            if caller.clock.now() >= deadline:
                raise
            caller.use_next_manager()
            await caller.clock.sleep(delay_s)
            delay_s = next_delay(delay_s, DELAY_LIMIT_S)
        except BaseException:
            await stream.close()
            raise


async def run(caller: Caller, task: str, spec: ExecSpec) -> ExecResult:
    """Run a command in a task and collect its output; see `Tasks.exec`."""
    execution = await execute(caller, task, spec)
    parts: dict[LogStream, list[bytes]] = {stream: [] for stream in LogStream}
    try:
        while (output := await execution.receive()) is not None:
            parts[output.stream].append(output.data)
    finally:
        await execution.close()
    assert execution.exit_code is not None
    return ExecResult(
        exit_code=execution.exit_code,
        stdout=b"".join(parts[LogStream.STDOUT]),
        stderr=b"".join(parts[LogStream.STDERR]),
    )


async def send_signal(caller: Caller, task: str, signal: str) -> None:
    """Signal a task's main process; see `Tasks.signal`."""
    job = TaskJob(task=task, action=TaskAction.SIGNAL, signal=signal)
    execution = await open_job_stream(caller, "Exec", job)
    try:
        while await execution.receive() is not None:
            pass
    finally:
        await execution.close()


async def list_processes(caller: Caller, task: str) -> list[dict[str, str]]:
    """List a task's processes; see `Tasks.processes`."""
    job = TaskJob(task=task, action=TaskAction.PROCESSES)
    execution = await open_job_stream(caller, "ObserveTask", job)
    try:
        output = await receive_output(execution.stream)
    finally:
        await execution.close()
    if output.exit_code:
        raise FailedPrecondition(output.data.decode(errors="replace"))
    table = json.loads(output.data)
    return [dict(zip(table["Titles"], row, strict=False)) for row in table["Processes"] or ()]


async def sample_usage(caller: Caller, task: str) -> tuple[UsageReport, UsageReport]:
    """Measure a task's resource usage; see `Tasks.sample_usage`."""
    job = TaskJob(task=task, action=TaskAction.USAGE)
    execution = await open_job_stream(caller, "ObserveTask", job)
    try:
        first = (await receive_output(execution.stream)).usage
        second = first and (await receive_output(execution.stream)).usage
    finally:
        await execution.close()
    if first is None or second is None:
        raise FailedPrecondition("the task has exited, or its node cannot measure it")
    return first, second


async def receive_output(stream: Stream) -> ExecOutput:
    """Return the next message of a stream. Raises ClientError if the stream has ended."""
    try:
        frame = await stream.receive()
    except CallError as error:
        raise from_call(error) from None
    except StreamBroken as error:
        raise OutcomeUnknown(f"{_CONNECTION_LOST}: {error}") from None
    if frame is None:
        raise OutcomeUnknown(_CONNECTION_LOST)
    try:
        return codec.decode(ExecOutput, frame)
    except Rejected as error:
        raise ServerError(f"failed to decode the command's output: {error}") from None
