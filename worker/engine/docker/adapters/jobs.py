"""Users' work with a container besides running programs in it: its engine does the work.

The engine keeps copied files inside the container, whatever links are in there or in the archive.
It is not safe against a task that changes paths during the call, so managers let only admins copy.
"""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from functools import partial

from skep.domain.messages.execution import ExecOutput, TaskAction, TaskJob
from skep.domain.messages.logs import LogStream
from skep.errors import Retryable
from skep.runtime.chunks import in_pieces
from skep.worker.engine.adapters.generated import Generated, Outputs
from skep.worker.engine.docker.adapters.api import Api
from skep.worker.engine.docker.core.errors import ApiError
from skep.worker.engine.docker.core.paths import ApiPath
from skep.worker.engine.docker.core.processes import USUAL, why_refused

FILE_HEADER = "X-Docker-Container-Path-Stat"
_TAR = (("Content-Type", "application/x-tar"),)
# The parameters that clients may give, and no others of the engine's.
_OPTIONS = ("ps_args", "noOverwriteDirNonDir", "copyUIDGID")


def begin(api: Api, container_id: str, job: TaskJob) -> Generated:
    """Begin a job for this container."""
    work = {
        TaskAction.PROCESSES: _processes,
        TaskAction.READ: _read,
        TaskAction.WRITE: _write,
    }[job.action]
    return Generated(
        partial(_guarded, partial(work, api, ApiPath("containers", container_id), job))
    )


async def _guarded(work: partial[Outputs], given: AsyncIterator[bytes]) -> Outputs:
    """The output of the work. A refusal has the engine's status as its exit code."""
    try:
        async for output in work(given):
            yield output
    except ApiError as error:
        text = error.message.encode()
        yield ExecOutput(stream=LogStream.STDERR, data=text, exit_code=error.status)
    except Retryable as error:
        yield ExecOutput(problem=str(error))


async def _processes(api: Api, path: ApiPath, job: TaskJob, given: AsyncIterator[bytes]) -> Outputs:
    options = _options(job).get("ps_args") or USUAL
    if why := why_refused(options):
        raise ApiError(400, why)
    found = await api.get(path / "top", ps_args=options)
    yield ExecOutput(data=json.dumps(found).encode(), exit_code=0)


async def _read(api: Api, path: ApiPath, job: TaskJob, given: AsyncIterator[bytes]) -> Outputs:
    async with api.stream(path / "archive", silence_s=None, path=job.path) as response:
        yield ExecOutput(data=response.headers.get(FILE_HEADER, "").encode())
        async for piece in in_pieces(response.content.iter_any()):
            yield ExecOutput(data=piece)
    yield ExecOutput(exit_code=0)


async def _write(api: Api, path: ApiPath, job: TaskJob, given: AsyncIterator[bytes]) -> Outputs:
    options = {"path": job.path, **_options(job)}
    async with api.stream(
        path / "archive", "PUT", headers=_TAR, body=given, silence_s=None, **options
    ):
        pass
    yield ExecOutput(exit_code=0)


def _options(job: TaskJob) -> dict[str, str]:
    return {name: value for name, value in job.options if name in _OPTIONS}
