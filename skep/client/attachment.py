"""The standard streams of a one-off run, which resume after a lost connection.

For the protocol, see `skep.domain.messages.execution.TaskAction`.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import deque

from skep.api import codec
from skep.client.calls import FIRST_DELAY_S, Caller
from skep.client.errors import ClientError, OutcomeUnknown, Unavailable
from skep.client.execution import CHUNK_BYTES, SERVICE, receive_output
from skep.domain.base import replace
from skep.domain.messages.execution import (
    ACKNOWLEDGE_EVERY,
    ATTACH_HEARTBEAT_S,
    ATTACH_WINDOW,
    ExecInput,
    ExecMessage,
    ExecOutput,
    ExecSpec,
    TaskAction,
    TaskJob,
    TerminalSize,
)
from skep.domain.messages.oneoffs import OneOffView
from skep.errors import CallError, StreamBroken
from skep.runtime.backoff import next_delay
from skep.runtime.env import Stream

# A stream that misses this many heartbeats is considered lost.
SILENCE_LIMIT_S = 4 * ATTACH_HEARTBEAT_S
# By this time, the node has stopped the run.
RECONNECT_LIMIT_S = 20.0
RETRY_LIMIT_S = 0.5
# Limits the input that a node buffers to 4 MiB.
INPUT_BYTES = CHUNK_BYTES // 4


class Attachment:
    """The standard streams of a run. If it is closed first, the run is stopped within seconds.

    Attributes:
        run: The run, as it was before it started.
    """

    def __init__(self, caller: Caller, run: OneOffView, streams: ExecSpec) -> None:
        self.run = run
        self._caller = caller
        self._streams = streams
        self._inputs: deque[ExecInput] = deque()
        self._inputs_consumed = 0
        self._outputs: deque[ExecOutput] = deque()
        self._outputs_consumed = 0
        self._owes_heartbeat = False
        self._heard_at = caller.clock.now()
        self._changed = asyncio.Event()
        self._is_ended = False
        self._error: ClientError | None = None
        self._work = caller.tasks.spawn("attachment", self._stay_attached())

    async def send(self, data: bytes) -> None:
        """Write to the command's stdin, waiting if it is slow. Does nothing once it has exited.

        Args:
            data: The bytes to write.
        """
        for start in range(0, len(data), INPUT_BYTES):
            await self._queue(ExecInput(data=data[start : start + INPUT_BYTES]))

    async def end_input(self) -> None:
        """Close the command's stdin."""
        await self._queue(ExecInput(is_end=True))

    async def resize(self, rows: int, columns: int) -> None:
        """Resize the command's terminal.

        Args:
            rows: Height in characters.
            columns: Width in characters.
        """
        self._streams = replace(self._streams, size=TerminalSize(rows=rows, columns=columns))
        self._notify()

    async def receive(self) -> ExecOutput | None:
        """Wait for the next chunk of output.

        Returns:
            The chunk, or None at the end of the output. `Runs.wait` then returns the exit code.

        Raises:
            OutcomeUnknown: The connection was lost and could not be restored.
            FailedPrecondition: The node no longer has the run's streams.
        """
        while not (self._outputs or self._is_ended):
            await self._changed.wait()
        if self._outputs:
            self._outputs_consumed += 1
            self._notify()
            return self._outputs.popleft()
        if self._error is not None:
            raise self._error
        return None

    async def close(self) -> None:
        """Close the connection. Safe to call more than once."""
        self._work.cancel()
        await asyncio.wait((self._work,))

    async def _queue(self, message: ExecInput) -> None:
        while len(self._inputs) >= ATTACH_WINDOW and not self._is_ended:
            await self._changed.wait()
        if not self._is_ended:
            sequence = self._inputs_consumed + len(self._inputs) + 1
            self._inputs.append(replace(message, sequence=sequence))
            self._notify()

    async def _stay_attached(self) -> None:
        delay_s = FIRST_DELAY_S
        try:
            while True:
                try:
                    await self._attach()
                    return
                except (Unavailable, OutcomeUnknown, TimeoutError) as error:
                    if self._caller.clock.now() - self._heard_at > RECONNECT_LIMIT_S:
                        reason = str(error) or "no response"
                        raise OutcomeUnknown(f"lost run {self.run.name}: {reason}") from None
                self._caller.use_next_manager()
                await self._caller.clock.sleep(delay_s)
                delay_s = next_delay(delay_s, RETRY_LIMIT_S)
        except ClientError as error:
            self._error = error
        except BaseException:
            self._error = OutcomeUnknown(f"detached from run {self.run.name}")
            raise
        finally:
            self._is_ended = True
            self._notify()

    async def _attach(self) -> None:
        """Relay messages over one stream until the output ends."""
        job = TaskJob(
            task=self.run.task.id,
            action=TaskAction.ATTACH,
            position=self._outputs_consumed + len(self._outputs),
            streams=self._streams,
        )
        stream = await self._caller.open("AttachRun", ExecMessage(job=job), service=SERVICE)
        sending: asyncio.Task[None] | None = None
        try:
            # The leader's first message only confirms that it has reached the node.
            await self._caller.clock.within(SILENCE_LIMIT_S, receive_output(stream))
            while True:
                output = await self._caller.clock.within(SILENCE_LIMIT_S, receive_output(stream))
                if output.exit_code is not None:
                    return
                self._accept(output)
                sending = sending or self._caller.tasks.spawn("attachment/send", self._send(stream))
        finally:
            await stream.close()
            if sending is not None:
                sending.cancel()
                await asyncio.wait((sending,))

    def _accept(self, output: ExecOutput) -> None:
        self._heard_at = self._caller.clock.now()
        if output.acknowledged is None:
            self._outputs.append(output)
        else:
            for _ in range(min(output.acknowledged - self._inputs_consumed, len(self._inputs))):
                self._inputs.popleft()
                self._inputs_consumed += 1
            self._owes_heartbeat = True
        self._notify()

    async def _send(self, stream: Stream) -> None:
        sent, acknowledged, size = 0, 0, None
        # The receiving side reports a lost stream.
        with contextlib.suppress(CallError, StreamBroken):
            while True:
                index = max(sent - self._inputs_consumed, 0)
                if (
                    self._owes_heartbeat
                    or self._outputs_consumed - acknowledged >= ACKNOWLEDGE_EVERY
                ):
                    acknowledged, self._owes_heartbeat = self._outputs_consumed, False
                    message = ExecInput(acknowledged=acknowledged)
                elif size != self._streams.size:
                    size = self._streams.size
                    message = ExecInput(size=size)
                elif index < len(self._inputs):
                    message = self._inputs[index]
                    sent = message.sequence
                else:
                    await self._changed.wait()
                    continue
                await stream.send(codec.encode(ExecMessage(input=message)))

    def _notify(self) -> None:
        changed, self._changed = self._changed, asyncio.Event()
        changed.set()
