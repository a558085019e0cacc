"""Keeps the standard streams of one-off runs open while their clients reconnect.

A client's stream passes through the leader, so it breaks whenever the leader changes. Each side
therefore retains its messages until the other has consumed them; see `TaskAction`.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable

from skep.api import codec
from skep.domain.messages.execution import (
    ACKNOWLEDGE_EVERY,
    ATTACH_HEARTBEAT_S,
    ATTACH_WINDOW,
    ExecInput,
    ExecMessage,
    ExecOutput,
    ExecWorkerMessage,
    TaskJob,
)
from skep.errors import Rejected
from skep.runtime.env import Env, Stream
from skep.worker.engine.protocol import Execution

# How long a run waits for its client after the stream has closed. Longer than an election.
RECONNECT_LIMIT_S = 15.0
# The same for a stream that is silent. The client first needs to detect the failure.
SILENCE_LIMIT_S = 30.0


class Attachments:
    """The attachments of this node's runs. Closing a run's `Execution` stops the run."""

    def __init__(self, env: Env) -> None:
        self._env = env
        self._by_task: dict[str, Attachment] = {}
        self._running: set[asyncio.Task[None]] = set()
        self._lock = asyncio.Lock()

    async def open(
        self, job: TaskJob, attach: Callable[[TaskJob], Awaitable[Execution]]
    ) -> Attachment:
        """Return a task's attachment, calling `attach` if it has none yet.

        Raises:
            Rejected: The client cannot resume without losing input or output.
            Retryable: The engine is unavailable.
        """
        async with self._lock:
            if job.task not in self._by_task:
                self._by_task[job.task] = attachment = Attachment(self._env, await attach(job))
                running = self._env.spawn(f"attach/{job.task}", self._run(job.task, attachment))
                self._running.add(running)
                running.add_done_callback(self._running.discard)
        attachment = self._by_task[job.task]
        attachment.resume_at(job.position)
        return attachment

    async def _run(self, task_id: str, attachment: Attachment) -> None:
        try:
            await attachment.run()
        finally:
            del self._by_task[task_id]

    def cancel_all(self) -> None:
        """Close all attachments."""
        for running in tuple(self._running):
            running.cancel()


class Attachment:
    """The streams of one run, and the messages that are in flight."""

    def __init__(self, env: Env, execution: Execution) -> None:
        self._env = env
        self._execution = execution
        self._outputs: deque[ExecOutput] = deque()
        self._outputs_consumed = 0
        self._inputs: deque[ExecInput] = deque()
        self._inputs_consumed = 0
        self._stream: Stream | None = None
        self._expires_at = env.now() + RECONNECT_LIMIT_S
        self._is_expired = False
        self._changed = asyncio.Event()

    async def run(self) -> None:
        """Move data to and from the command until the client has been gone for too long."""
        pumps = [
            self._env.spawn("attach/read", self._read_output()),
            self._env.spawn("attach/write", self._write_input()),
        ]
        try:
            while self._env.now() < self._expires_at:
                await self._env.clock.sleep(min(self._expires_at - self._env.now(), 1.0))
        finally:
            self._is_expired = True
            self._notify()
            for pump in pumps:
                pump.cancel()
            await asyncio.wait(pumps)
            await self._execution.close()

    def resume_at(self, position: int) -> None:
        """Verify that the outputs from `position` on are available. Raises Rejected otherwise."""
        if self._is_expired:
            raise Rejected("the run was stopped because its client was disconnected for too long")
        if not 0 <= position - self._outputs_consumed <= len(self._outputs):
            raise Rejected("another client is attached to the run")

    async def serve(self, stream: Stream, position: int) -> None:
        """Serve a client that has received `position` outputs, replacing any earlier stream."""
        self._stream = stream
        self._expires_at = self._env.now() + SILENCE_LIMIT_S
        self._notify()
        pumps = [
            self._env.spawn("attach/out", self._send(stream, position)),
            self._env.spawn("attach/in", self._receive(stream)),
        ]
        try:
            await asyncio.wait(pumps, return_when=asyncio.FIRST_COMPLETED)
        finally:
            if self._stream is stream:
                self._expires_at = min(self._expires_at, self._env.now() + RECONNECT_LIMIT_S)
            for pump in pumps:
                pump.cancel()
            await asyncio.wait(pumps)
            # Retrieve both errors. Any failure has the same result: the client must reconnect.
            for pump in pumps:
                _ = pump.cancelled() or pump.exception()

    async def _send(self, stream: Stream, position: int) -> None:
        acknowledged, due_at = 0, float(self._env.now())
        while self._stream is stream and not self._is_expired:
            changed, index = self._changed, position - self._outputs_consumed
            is_owed = self._inputs_consumed - acknowledged >= ACKNOWLEDGE_EVERY
            if is_owed or self._env.now() >= due_at:
                acknowledged, due_at = self._inputs_consumed, self._env.now() + ATTACH_HEARTBEAT_S
                output = ExecOutput(acknowledged=acknowledged)
            elif 0 <= index < len(self._outputs):
                output, position = self._outputs[index], position + 1
            else:
                await self._wait(changed, due_at - self._env.now())
                continue
            await self._env.turn()
            await stream.send(codec.encode(ExecWorkerMessage(output=output)))

    async def _wait(self, changed: asyncio.Event, timeout_s: float) -> None:
        try:
            await self._env.clock.within(timeout_s, changed.wait())
        except TimeoutError:
            return

    async def _receive(self, stream: Stream) -> None:
        while (frame := await stream.receive()) is not None and self._stream is stream:
            await self._env.turn()
            message = codec.decode(ExecMessage, frame).input or ExecInput()
            self._expires_at = self._env.now() + SILENCE_LIMIT_S
            consumed = (message.acknowledged or 0) - self._outputs_consumed
            for _ in range(min(consumed, len(self._outputs))):
                self._outputs.popleft()
                self._outputs_consumed += 1
            # After reconnecting, the client repeats the inputs that were not acknowledged.
            if message.sequence == self._inputs_consumed + len(self._inputs) + 1:
                if len(self._inputs) >= ATTACH_WINDOW:
                    return
                self._inputs.append(message)
            if message.size is not None:
                await self._execution.resize(message.size)
            self._notify()

    async def _read_output(self) -> None:
        while True:
            while len(self._outputs) >= ATTACH_WINDOW:
                await self._changed.wait()
            output = await self._execution.receive()
            self._outputs.append(output)
            self._notify()
            if output.exit_code is not None or output.problem:
                return

    async def _write_input(self) -> None:
        while True:
            while not self._inputs:
                await self._changed.wait()
            if self._inputs[0].data:
                await self._execution.send(self._inputs[0].data)
            if self._inputs[0].is_end:
                await self._execution.end_input()
            self._inputs.popleft()
            self._inputs_consumed += 1
            self._notify()

    def _notify(self) -> None:
        changed, self._changed = self._changed, asyncio.Event()
        changed.set()
