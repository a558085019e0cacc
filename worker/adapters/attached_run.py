"""Ties the standard streams of a one-off run to the lifecycle of its task."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from skep.domain.messages.execution import ExecOutput, TerminalSize
from skep.runtime.env import Env
from skep.worker.core.task import TaskMachine
from skep.worker.engine.protocol import Execution

CHECK_PERIOD_S = 0.2
CLIENT_LOST = "stopped because its client disconnected"


class AttachedRun:
    """An `Execution` that ends if its task cannot start, and that stops the task when closed.

    Args:
        streams: The engine's attachment to the task.
        machine: Returns the task, or None once it has been removed.
        fail: Stops the task with an error, if it is starting or running.
    """

    def __init__(
        self,
        env: Env,
        streams: Execution,
        machine: Callable[[], TaskMachine | None],
        fail: Callable[[str], None],
    ) -> None:
        self._env = env
        self._streams = streams
        self._machine = machine
        self._fail = fail
        self._reading: asyncio.Task[ExecOutput] | None = None
        self._is_ended = False

    async def send(self, data: bytes) -> None:
        await self._streams.send(data)

    async def end_input(self) -> None:
        await self._streams.end_input()

    async def resize(self, size: TerminalSize) -> None:
        await self._streams.resize(size)

    async def receive(self) -> ExecOutput:
        while (output := await self._poll()) is None:
            machine = self._machine()
            # Without a process, nothing would ever close the streams.
            if machine is None or (machine.is_finished and machine.status.exit_code is None):
                return ExecOutput(exit_code=0)
        return output

    async def _poll(self) -> ExecOutput | None:
        """Return the next output, or None if there is none within `CHECK_PERIOD_S`."""
        if self._reading is None:
            self._reading = self._env.spawn("attach/receive", self._streams.receive())
        await asyncio.wait((self._reading,), timeout=CHECK_PERIOD_S)
        if not self._reading.done():
            return None
        output, self._reading = self._reading.result(), None
        self._is_ended = output.exit_code is not None or bool(output.problem)
        return output

    async def close(self) -> None:
        """Stop the task, and then close its streams.

        If stdin were closed first, the command would mistake truncated input for complete input.
        """
        current = asyncio.current_task()
        try:
            # A task that is being canceled belongs to an agent that is exiting.
            while current is not None and not current.cancelling() and self._is_unfinished():
                self._fail(CLIENT_LOST)
                await self._discard_output()
        finally:
            if self._reading is not None:
                self._reading.cancel()
                await asyncio.wait((self._reading,))
            await self._streams.close()

    def _is_unfinished(self) -> bool:
        machine = self._machine()
        return machine is not None and not machine.is_finished

    async def _discard_output(self) -> None:
        """Discard output for one period, so that the command is not blocked while it stops."""
        until = self._env.now() + CHECK_PERIOD_S
        while not self._is_ended and self._env.now() < until:
            await self._poll()
        await self._env.clock.sleep(max(until - self._env.now(), 0.0))
