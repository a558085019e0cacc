"""Adapts an async generator to the `Execution` interface."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from contextlib import AsyncExitStack

from skep.domain.messages.execution import ExecOutput, TerminalSize

# Maximum number of queued input chunks.
INPUT_LIMIT = 8

Outputs = AsyncGenerator[ExecOutput, None]


class GeneratorExecution:
    """An `Execution` backed by an async generator.

    `generate` receives the input stream. The last output it yields must carry an exit code.
    `cleanup` is closed with the execution, even if the generator has never started.
    """

    def __init__(
        self,
        generate: Callable[[AsyncIterator[bytes]], Outputs],
        cleanup: AsyncExitStack | None = None,
    ) -> None:
        self._input: asyncio.Queue[bytes | None] = asyncio.Queue(INPUT_LIMIT)
        self._outputs = generate(self._read_input())
        self._is_finished = False
        self._cleanup = cleanup or AsyncExitStack()

    async def _read_input(self) -> AsyncIterator[bytes]:
        while (data := await self._input.get()) is not None:
            yield data

    async def _put(self, data: bytes | None) -> None:
        if not self._is_finished:
            await self._input.put(data)

    async def send(self, data: bytes) -> None:
        await self._put(data)

    async def end_input(self) -> None:
        await self._put(None)

    async def resize(self, size: TerminalSize) -> None:
        """Do nothing, because there is no terminal."""

    async def receive(self) -> ExecOutput:
        try:
            output = await anext(self._outputs)
            self._is_finished = output.exit_code is not None or bool(output.problem)
        except BaseException:
            self._is_finished = True
            raise
        finally:
            # Unblock any sender that is still waiting to queue input.
            while self._is_finished and not self._input.empty():
                self._input.get_nowait()
        return output

    async def close(self) -> None:
        self._is_finished = True
        async with self._cleanup:
            await self._outputs.aclose()
