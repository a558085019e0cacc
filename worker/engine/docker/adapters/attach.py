"""Attaches to the standard streams of a container before it starts."""

from __future__ import annotations

import asyncio
import contextlib

from skep.domain.messages.execution import ExecOutput, TerminalSize
from skep.errors import Retryable
from skep.runtime.env import Env
from skep.worker.engine.docker.adapters.api import DockerApi
from skep.worker.engine.docker.adapters.container import TrackedTask
from skep.worker.engine.docker.adapters.streams import AttachedStreams
from skep.worker.engine.docker.core.errors import ApiError, translate_error
from skep.worker.engine.docker.core.paths import ApiPath

# The engine cannot disable detaching, and its default sequence starts with Ctrl-P, which shells and
# editors need. Nobody types this sequence.
DETACH_KEYS = "ctrl-^,ctrl-_,ctrl-^,ctrl-_,ctrl-^,ctrl-@"
RESIZE_RETRY_S = 0.01


class ContainerAttachment:
    """An `Execution` for a container's main process. Its exit code is always 0.

    Call `open` before the container starts, so that no output is lost.
    """

    def __init__(
        self, api: DockerApi, env: Env, task: TrackedTask, *, is_tty: bool, has_input: bool
    ) -> None:
        self._api = api
        self._env = env
        self._task = task
        self._is_tty = is_tty
        stream = api.get_container(task.record.container_id).attach(
            stdin=has_input, stdout=True, stderr=True, detach_keys=DETACH_KEYS
        )
        self._streams = AttachedStreams(stream, is_tty=is_tty)
        self._has_input = has_input
        self._size: TerminalSize | None = None
        self._resizing: asyncio.Task[None] | None = None

    async def open(self) -> None:
        """Attach to the container. Raises Rejected or Retryable on failure."""
        try:
            await self._streams.open(self._api)
        except ApiError as error:
            raise translate_error(error, "failed to attach to the container") from error

    async def send(self, data: bytes) -> None:
        if self._has_input:
            await self._streams.send(data)

    async def end_input(self) -> None:
        if self._has_input:
            await self._streams.end_input()

    async def resize(self, size: TerminalSize) -> None:
        self._size = size
        if self._is_tty and (self._resizing is None or self._resizing.done()):
            self._resizing = self._env.spawn("attach/resize", self._resize_when_started())

    async def _resize_when_started(self) -> None:
        """Resize the terminal, which exists only while the container is running.

        Requests are sent one at a time, because the engine may apply concurrent ones in any order.
        """
        path = ApiPath("containers", self._task.record.container_id, "resize")
        while (size := self._size) is not None and not self._task.ended.is_set():
            is_started = self._task.record.started is not None
            with contextlib.suppress(ApiError, Retryable):
                if self._task.may_run:
                    await self._api.post(path, h=size.rows, w=size.columns)
                    if size == self._size:
                        return
                    continue
            if is_started:
                return
            await self._env.clock.sleep(RESIZE_RETRY_S)

    async def receive(self) -> ExecOutput:
        return await self._streams.receive() or ExecOutput(exit_code=0)

    async def close(self) -> None:
        if self._resizing is not None:
            self._resizing.cancel()
        await self._streams.close()
