"""Runs a command in a container, with pipes or a terminal."""

from __future__ import annotations

import contextlib

from skep.domain.messages.execution import ExecOutput, ExecSpec, TerminalSize
from skep.errors import Rejected, Retryable
from skep.runtime.env import Env
from skep.worker.engine.adapters.work import BackgroundWork
from skep.worker.engine.docker.adapters import probe
from skep.worker.engine.docker.adapters.api import DockerApi
from skep.worker.engine.docker.adapters.streams import AttachedStreams
from skep.worker.engine.docker.core.errors import ApiError, translate_error
from skep.worker.engine.docker.core.paths import ApiPath


async def start(api: DockerApi, env: Env, container_id: str, spec: ExecSpec) -> ContainerExecution:
    """Start a command in a container.

    As with `docker exec`, a missing executable results in exit code 127, with the engine's message
    in the output.

    Raises:
        Rejected: The command cannot be started.
        Retryable: The engine does not respond.
    """
    body = {
        "AttachStdin": spec.has_input and not spec.is_detached,
        "AttachStdout": not spec.is_detached,
        "AttachStderr": not spec.is_detached,
        "Tty": spec.is_tty,
        "Cmd": list(spec.argv),
        "User": spec.user,
        "WorkingDir": spec.working_dir,
        "Env": [f"{name}={value}" for name, value in spec.env],
    }
    try:
        response = await api.post(ApiPath("containers", container_id, "exec"), body)
        execution = ContainerExecution(api, env, str(response["Id"]), container_id, spec)
        await execution.start()
    except ApiError as error:
        raise translate_error(error, f"failed to exec {spec.argv[0]}") from error
    if spec.size is not None:
        await execution.resize(spec.size)
    return execution


class ContainerExecution:
    """An `Execution` in a container. Use `start` to create one."""

    def __init__(
        self, api: DockerApi, env: Env, exec_id: str, container_id: str, spec: ExecSpec
    ) -> None:
        self._api = api
        self._env = env
        self._id = exec_id
        self._container_id = container_id
        self._is_tty = spec.is_tty
        self._handle = api.get_exec(exec_id)
        self._streams = AttachedStreams(self._handle.start(detach=False), is_tty=spec.is_tty)
        self._is_detached = spec.is_detached
        self._has_exited = False
        self._is_closed = False

    async def start(self) -> None:
        """Start the exec and attach to its stream. Raises ApiError or Retryable on failure."""
        if self._is_detached:
            await self._api.post(ApiPath("exec", self._id, "start"), {"Detach": True})
            self._has_exited = self._is_closed = True
        else:
            await self._streams.open(self._api)

    async def send(self, data: bytes) -> None:
        await self._streams.send(data)

    async def end_input(self) -> None:
        await self._streams.end_input()

    async def resize(self, size: TerminalSize) -> None:
        if self._is_tty and not self._has_exited:
            # The terminal only exists from shortly after the start until the command exits.
            with contextlib.suppress(ApiError, Retryable):
                await self._api.call(self._handle.resize(h=size.rows, w=size.columns))

    async def receive(self) -> ExecOutput:
        if self._is_detached:
            return ExecOutput(exit_code=0)
        if (output := await self._streams.receive()) is not None:
            return output
        try:
            code = await probe.wait_for_exit_code(self._api, self._env, self._id)
        except (ApiError, Retryable) as error:
            return ExecOutput(problem=f"failed to get the exit code: {error}")
        self._has_exited = True
        return ExecOutput(exit_code=code)

    async def kill_with_children(self, work: BackgroundWork) -> None:
        """Kill the command and the processes that it started, which `close` leaves running."""
        if not self._has_exited:
            with contextlib.suppress(ApiError, Retryable, Rejected):
                await probe.kill_with_children(
                    self._api, self._env, work, self._id, self._container_id
                )

    async def close(self) -> None:
        if self._is_closed:
            return
        self._is_closed = True
        try:
            if not self._has_exited:
                with contextlib.suppress(ApiError, Retryable, Rejected):
                    await probe.kill(self._api, self._env, self._id, self._container_id)
        finally:
            await self._streams.close()
