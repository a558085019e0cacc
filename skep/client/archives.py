"""The stream of an export or import; see `Volumes.export` and `Volumes.import_`."""

from __future__ import annotations

import contextlib
import inspect
from collections.abc import AsyncGenerator, AsyncIterable, AsyncIterator, Callable, Iterable
from dataclasses import dataclass

from skep.client import execution
from skep.client.calls import Caller
from skep.client.errors import (
    ClientError,
    FailedPrecondition,
    OperationFailed,
    OutcomeUnknown,
    Unavailable,
)
from skep.client.operations import Operations
from skep.domain import dumpfile
from skep.domain.base import replace
from skep.domain.messages.execution import ExecOutput, VolumeRequest
from skep.domain.rows.operations import Operation


@dataclass
class Transfer:
    """One export or import."""

    caller: Caller
    request: VolumeRequest
    progress: Callable[[Operation], object] | None
    _operation_id: str = ""

    async def download(self) -> AsyncGenerator[bytes, None]:
        """Yield the exported file."""
        opened = await execution.open_volume_stream(self.caller, self.request)
        try:
            async with _closing(opened):
                while (output := await self._receive(opened)).exit_code is None:
                    if output.data:
                        yield output.data
        except FailedPrecondition as error:
            await self._wait(error)
            raise

    async def upload(self, data: AsyncIterable[bytes] | Iterable[bytes]) -> Operation:
        """Send a file, and return the completed operation."""
        chunks, head = aiter(execution.as_async(data)), b""
        while len(head) < len(dumpfile.HEADER) and (chunk := await anext(chunks, None)) is not None:
            head += chunk
        request = replace(self.request, is_dump=head.startswith(dumpfile.HEADER))
        opened = await execution.open_volume_stream(self.caller, request)
        try:
            async with _closing(opened):
                await self._receive(opened)
                await execution.send_all(opened, _prepend(head, chunks))
                while (await self._receive(opened)).exit_code is None:
                    pass
        except (FailedPrecondition, OutcomeUnknown, Unavailable) as error:
            return await self._wait(error)
        return await Operations(self.caller).wait(self._operation_id)

    async def _receive(self, opened: execution.Execution) -> ExecOutput:
        """Report changes of the operation, and return the next other message."""
        while (output := await execution.receive_output(opened.stream)).operation_id:
            self._operation_id = output.operation_id
            if self.progress is not None:
                operation = await Operations(self.caller).get(output.operation_id)
                if inspect.isawaitable(result := self.progress(operation)):
                    await result
        return output

    async def _wait(self, error: ClientError) -> Operation:
        """Wait for the outcome of an operation that has lost its stream."""
        if not self._operation_id:
            raise error
        try:
            return await Operations(self.caller).wait(self._operation_id)
        except OperationFailed as failure:
            message = ": ".join(filter(None, (failure.message, error.details.get("output"))))
            raise OperationFailed(message, failure.operation) from None


@contextlib.asynccontextmanager
async def _closing(opened: execution.Execution) -> AsyncIterator[None]:
    try:
        yield
    finally:
        await opened.close()


async def _prepend(head: bytes, chunks: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
    yield head
    async for chunk in chunks:
        yield chunk
