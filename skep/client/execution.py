"""Running programs inside tasks, and upgrading nodes."""

from __future__ import annotations

import contextlib
import hashlib
from collections.abc import AsyncIterable, AsyncIterator, Iterable

from skep.api import codec
from skep.client.calls import DELAY_LIMIT_S, FIRST_DELAY_S, Caller
from skep.client.errors import OutcomeUnknown, ServerError, Unavailable, from_call
from skep.domain.base import Struct
from skep.domain.messages.execution import (
    ExecInput,
    ExecMessage,
    ExecOutput,
    ExecRequest,
    ExecSpec,
    ReleasePackage,
    TerminalSize,
    UpgradeRequest,
    VolumeRequest,
)
from skep.domain.messages.images import PushRequest
from skep.domain.messages.logs import LogStream
from skep.errors import CallError, Rejected, StreamBroken
from skep.runtime.backoff import next_delay
from skep.runtime.env import Stream

SERVICE = "skep.v1.Execution"
# Small enough not to block an event loop on the way.
CHUNK_BYTES = 256 * 1024
_GONE = "the connection is lost, and with it the program"


class ExecResult(Struct, frozen=True, kw_only=True):
    """The exit code and output of a program that has ended. After a signal `exit_code` is 128 plus
    its number."""

    exit_code: int
    stdout: bytes = b""
    stderr: bytes = b""


class Execution:
    """A program that runs inside a task. Closing this before its end kills it."""

    def __init__(self, stream: Stream) -> None:
        self.stream = stream
        self.exit_code: int | None = None

    async def send(self, data: bytes) -> None:
        """Send input. Raises OutcomeUnknown when the connection is lost."""
        await self._send(ExecInput(data=data))

    async def end_input(self) -> None:
        """Close the program's input."""
        await self._send(ExecInput(is_end=True))

    async def resize(self, rows: int, columns: int) -> None:
        """Set the size of its terminal, in characters."""
        await self._send(ExecInput(size=TerminalSize(rows=rows, columns=columns)))

    async def receive(self) -> ExecOutput | None:
        """The next output; None once the program has ended and `exit_code` is known. Raises Refused
        for a program that couldn't be started, and OutcomeUnknown when the connection is lost."""
        while self.exit_code is None:
            output = await _received(self.stream)
            self.exit_code = output.exit_code
            if output.data:
                return output
        return None

    async def close(self) -> None:
        """Close the connection; idempotent."""
        await self.stream.close()

    async def _send(self, given: ExecInput) -> None:
        try:
            await self.stream.send(codec.encode(ExecMessage(input=given)))
        except CallError as error:
            raise from_call(error) from None
        except StreamBroken as error:
            raise OutcomeUnknown(f"{_GONE}: {error}") from None


async def send_all(to: Execution, parts: AsyncIterable[bytes] | Iterable[bytes]) -> None:
    """Send this input and close it, as far as the program takes it. If that ends earlier, its
    output has the reason."""
    async for data in parts if isinstance(parts, AsyncIterable) else _each_of(parts):
        try:
            await to.send(data)
        except OutcomeUnknown:
            return
    with contextlib.suppress(OutcomeUnknown):
        await to.end_input()


async def _each_of(parts: Iterable[bytes]) -> AsyncIterator[bytes]:
    for data in parts:
        yield data


async def execute(caller: Caller, task: str, spec: ExecSpec) -> Execution:
    """See `Tasks.start_exec`."""
    return await _open(caller, "Exec", ExecMessage(request=ExecRequest(task=task, spec=spec)))


async def on_volume(caller: Caller, request: VolumeRequest) -> Execution:
    """Work on a volume's files; see `Volumes`."""
    return await _open(caller, "Volume", ExecMessage(volume=request))


async def on_push(caller: Caller, request: PushRequest) -> Execution:
    """Begin to push images; see `skep.client.images`."""
    return await _open(caller, "Push", ExecMessage(push=request))


async def upgrade(caller: Caller, node: str, release: str, data: bytes) -> None:
    """See `Nodes.upgrade`."""
    package = ReleasePackage(
        release=release, size_bytes=len(data), sha256=hashlib.sha256(data).hexdigest()
    )
    request = ExecMessage(upgrade=UpgradeRequest(node=node, package=package))
    execution = await _open(caller, "Upgrade", request)
    try:
        # The node is ready. A refusal that met the package on its way could be lost.
        await _received(execution.stream)
        starts = range(0, len(data), CHUNK_BYTES)
        await send_all(execution, (data[start : start + CHUNK_BYTES] for start in starts))
        while await execution.receive() is not None:
            pass
    finally:
        await execution.close()


async def _open(caller: Caller, method: str, request: ExecMessage) -> Execution:
    ends_at = caller.clock.now() + caller.deadline_s
    delay_s = FIRST_DELAY_S
    while True:
        stream = await caller.open(method, request, service=SERVICE)
        try:
            await _received(stream)
            return Execution(stream)
        except Unavailable:
            # Nothing was done: there is no leader yet, or the task's node isn't connected.
            await stream.close()
            if caller.clock.now() >= ends_at:
                raise
            caller.use_next_manager()
            await caller.clock.sleep(delay_s)
            delay_s = next_delay(delay_s, DELAY_LIMIT_S)
        except BaseException:
            await stream.close()
            raise


async def run(caller: Caller, task: str, spec: ExecSpec) -> ExecResult:
    """See `Tasks.exec`."""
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


async def _received(stream: Stream) -> ExecOutput:
    try:
        frame = await stream.receive()
    except CallError as error:
        raise from_call(error) from None
    except StreamBroken as error:
        raise OutcomeUnknown(f"{_GONE}: {error}") from None
    if frame is None:
        raise OutcomeUnknown(_GONE)
    try:
        return codec.decode(ExecOutput, frame)
    except Rejected as error:
        raise ServerError(f"the program's output can't be read: {error}") from None
