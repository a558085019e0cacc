"""Container operations other than exec (top and cp), which are delegated to the engine.

The engine confines copied files to the container, regardless of symbolic links in the container or
the archive. However, a task can bypass this by changing paths during the call, so managers allow
only admins to copy.
"""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from functools import partial

from skep.domain.messages.execution import ExecOutput, TaskAction, TaskJob
from skep.domain.messages.logs import LogStream
from skep.errors import Retryable
from skep.runtime.chunks import coalesce_chunks
from skep.worker.engine.adapters.generator_execution import GeneratorExecution, Outputs
from skep.worker.engine.docker.adapters.api import DockerApi
from skep.worker.engine.docker.core.errors import ApiError
from skep.worker.engine.docker.core.paths import ApiPath
from skep.worker.engine.docker.core.processes import DEFAULT_PS_ARGS, validate_ps_args

FILE_HEADER = "X-Docker-Container-Path-Stat"
_TAR = (("Content-Type", "application/x-tar"),)
# The only engine parameters that clients are allowed to set.
_OPTIONS = ("ps_args", "noOverwriteDirNonDir", "copyUIDGID")


def start(api: DockerApi, container_id: str, job: TaskJob) -> GeneratorExecution:
    """Start an operation on a container."""
    handler = {
        TaskAction.PROCESSES: _list_processes,
        TaskAction.READ: _read,
        TaskAction.WRITE: _write,
    }[job.action]
    return GeneratorExecution(
        partial(_report_errors, partial(handler, api, ApiPath("containers", container_id), job))
    )


async def _report_errors(handler: partial[Outputs], chunks: AsyncIterator[bytes]) -> Outputs:
    """Yield the handler's output. On an API error, the HTTP status is used as the exit code."""
    try:
        async for output in handler(chunks):
            yield output
    except ApiError as error:
        text = error.message.encode()
        yield ExecOutput(stream=LogStream.STDERR, data=text, exit_code=error.status)
    except Retryable as error:
        yield ExecOutput(problem=str(error))


async def _list_processes(
    api: DockerApi, path: ApiPath, job: TaskJob, chunks: AsyncIterator[bytes]
) -> Outputs:
    options = _options(job).get("ps_args") or DEFAULT_PS_ARGS
    if reason := validate_ps_args(options):
        raise ApiError(400, reason)
    processes = await api.get(path / "top", ps_args=options)
    yield ExecOutput(data=json.dumps(processes).encode(), exit_code=0)


async def _read(
    api: DockerApi, path: ApiPath, job: TaskJob, chunks: AsyncIterator[bytes]
) -> Outputs:
    async with api.stream(path / "archive", silence_s=None, path=job.path) as response:
        yield ExecOutput(data=response.headers.get(FILE_HEADER, "").encode())
        async for chunk in coalesce_chunks(response.content.iter_any()):
            yield ExecOutput(data=chunk)
    yield ExecOutput(exit_code=0)


async def _write(
    api: DockerApi, path: ApiPath, job: TaskJob, chunks: AsyncIterator[bytes]
) -> Outputs:
    options = {"path": job.path, **_options(job)}
    async with api.stream(
        path / "archive", "PUT", headers=_TAR, body=chunks, silence_s=None, **options
    ):
        pass
    yield ExecOutput(exit_code=0)


def _options(job: TaskJob) -> dict[str, str]:
    return {name: value for name, value in job.options if name in _OPTIONS}
