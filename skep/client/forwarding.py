"""TCP connections to the ports of tasks, relayed through the managers."""

from __future__ import annotations

from skep.client.calls import Caller
from skep.client.execution import CHUNK_BYTES, Execution, open_job_stream, receive_output
from skep.domain.messages.execution import TaskAction, TaskJob


class Connection:
    """A TCP connection to a task. Each direction can be closed separately."""

    def __init__(self, execution: Execution) -> None:
        self._execution = execution
        self._is_output_ended = False

    async def send(self, data: bytes) -> None:
        """Send data, waiting if the task is slow to read it.

        Args:
            data: The bytes to send.

        Raises:
            OutcomeUnknown: The connection was lost.
        """
        for start in range(0, len(data), CHUNK_BYTES):
            await self._execution.send(data[start : start + CHUNK_BYTES])

    async def end_input(self) -> None:
        """Close the sending side. The task can still respond.

        Raises:
            OutcomeUnknown: The connection was lost.
        """
        await self._execution.end_input()

    async def receive(self) -> bytes:
        """Wait for data.

        Returns:
            The next bytes, or b"" once the task has closed its sending side.

        Raises:
            FailedPrecondition: The task reset the connection.
            OutcomeUnknown: The connection was lost.
        """
        while not self._is_output_ended:
            output = await receive_output(self._execution.stream)
            self._is_output_ended = output.is_end
            if output.data:
                return output.data
        return b""

    async def wait_closed(self) -> None:
        """Wait until both sides are closed and all input has reached the task. Discards output.

        Raises:
            FailedPrecondition: The task reset the connection.
            OutcomeUnknown: The connection was lost.
        """
        while await self._execution.receive() is not None:
            pass

    async def close(self) -> None:
        """Close the connection, resetting it if it is still open. Safe to call more than once."""
        await self._execution.close()


async def connect(caller: Caller, task: str, port: int) -> Connection:
    """Connect to a port of a task; see `Tasks.connect`."""
    job = TaskJob(task=task, action=TaskAction.CONNECT, port=port)
    execution = await open_job_stream(caller, "Forward", job)
    try:
        # The node's first output is empty, and confirms that the task accepted the connection.
        await receive_output(execution.stream)
    except BaseException:
        await execution.close()
        raise
    return Connection(execution)
