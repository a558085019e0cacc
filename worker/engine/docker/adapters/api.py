"""The Docker engine's API: requests with deadlines, and Skep's errors.

aiodocker provides the connection, the choice of the API's version, and upgraded streams.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import AsyncIterator, Awaitable, Iterator, Mapping
from pathlib import Path
from typing import Any, TypeVar

import aiodocker
import aiohttp
from aiodocker.execs import Exec

from skep.domain.base import Pairs
from skep.domain.download_limits import RESPONSE_LIMIT_BYTES, check_size, read_limited
from skep.errors import Retryable
from skep.runtime.env import Env
from skep.worker.engine.docker.core.capabilities import Traits, traits_of
from skep.worker.engine.docker.core.errors import (
    CONFLICT,
    NOT_FOUND,
    NOT_MODIFIED,
    UNREACHABLE,
    ApiError,
    unreachable,
)
from skep.worker.engine.docker.core.paths import ApiPath
from skep.worker.engine.docker.core.state import is_live

T = TypeVar("T")

DEFAULT_URL = "unix:///var/run/docker.sock"
# Reading state takes milliseconds. Starting a container on a busy disk takes seconds, and should
# rather end than be repeated.
LOOK_DEADLINE_S = 10.0
WORK_DEADLINE_S = 120.0
# Podman runs half a dozen programs to report its version, which is slow on a busy machine.
VERSION_DEADLINE_S = 30.0
# The longest pause in an answer, which a disk in trouble may cause.
ANSWER_SILENCE_S = 30.0
# An event is a few labels.
EVENT_LIMIT_BYTES = 4 * 1024 * 1024
READ_BYTES = 64 * 1024
_VERSION = ApiPath("version", is_versioned=False)


class Api:
    """The engine at `url` ("unix:///var/run/docker.sock", "tcp://host:port"). Must be made, used
    and closed on one loop. Methods raise ApiError for what the engine refuses, and Retryable if it
    doesn't answer. A path with an invalid name is never sent: it is an ApiError (NOT_FOUND)."""

    def __init__(self, env: Env, url: str = DEFAULT_URL) -> None:
        self._env = env
        self.url = url
        self._docker: aiodocker.Docker | None = None
        self._version: dict[str, Any] | None = None
        self._traits = Traits()

    @property
    def _client(self) -> aiodocker.Docker:
        if self._docker is None:
            if self.url.startswith("unix://"):
                # Streams stay open as long as they are read, so don't limit their number.
                connector = aiohttp.UnixConnector(self.url.removeprefix("unix://"), limit=0)
                self._docker = aiodocker.Docker("unix://localhost", connector=connector)
            else:
                self._docker = aiodocker.Docker(self.url)
        return self._docker

    def get_exec(self, exec_id: str) -> Exec:
        """Return the client's handle of an exec, for its upgraded stream. Its errors go through
        `ask`."""
        return self._client.containers.exec(_render(ApiPath(exec_id)))

    async def traits(self) -> Traits:
        """The engine's peculiarities: a new object whenever it may be another engine. Raises
        Retryable."""
        await self.version()
        return self._traits

    async def version(self) -> dict[str, Any]:
        """The engine's version, asked for once until `events` begins again. Raises Retryable."""
        if self._version is None:
            try:
                data = await self.read(_VERSION, deadline_s=VERSION_DEADLINE_S)
            except ApiError as error:
                raise Retryable(f"the engine doesn't report its version: {error}") from error
            self._version = version = json.loads(data)
            self._traits = traits_of(version)
            self._client.api_version = f"v{version['ApiVersion']}"
        return self._version

    # --------------------------------------------------------------------------- requests

    async def ask(self, call: Awaitable[T], deadline_s: float | None = None) -> T:
        """Await a call of the client, within `LOOK_DEADLINE_S` by default."""
        deadline_s = LOOK_DEADLINE_S if deadline_s is None else deadline_s
        with self.errors():
            return await self._env.clock.within(deadline_s, call)

    @contextlib.asynccontextmanager
    async def stream(
        self, path: ApiPath, /, method: str = "GET", **options: Any
    ) -> AsyncIterator[aiohttp.ClientResponse]:
        """The answer to a request, to be read inside the context. Options as for `begin`."""
        response = await self.begin(path, method, **options)
        try:
            with self.errors():
                yield response
        finally:
            response.close()

    @contextlib.contextmanager
    def errors(self) -> Iterator[None]:
        """Converts the client's errors to ApiError and Retryable."""
        try:
            yield
        except aiodocker.DockerError as error:
            if error.status != UNREACHABLE:
                raise ApiError(error.status, str(error.message)) from error
            cause: BaseException | None = error
            while cause is not None and not isinstance(cause, OSError):
                cause = cause.__context__
            why = cause.strerror if cause and cause.strerror else str(error.message)
            raise unreachable(self.url, why) from error
        except TimeoutError as error:
            raise unreachable(self.url, "the request timed out") from error
        except (aiohttp.ClientError, OSError) as error:
            raise unreachable(self.url, str(error) or type(error).__name__) from error

    async def begin(
        self,
        path: ApiPath,
        /,
        method: str = "GET",
        *,
        headers: Pairs = (),
        body: Mapping[str, Any] | AsyncIterator[bytes] | None = None,
        silence_s: float | None = ANSWER_SILENCE_S,
        **params: Any,
    ) -> aiohttp.ClientResponse:
        """The answer to a request, for the caller to read within `errors` and to close. A pause of
        more than `silence_s` in it is an error."""
        with self.errors():
            return await self._client._do_query(
                _render(path),
                method,
                versioned_api=path.is_versioned,
                params={
                    name: json.dumps(value) if isinstance(value, dict | list) else value
                    for name, value in params.items()
                },
                data=json.dumps(body) if isinstance(body, Mapping) else body,
                headers=dict(headers),
                timeout=aiohttp.ClientTimeout(total=None, sock_read=silence_s),
            )

    async def read(
        self,
        path: ApiPath,
        /,
        method: str = "GET",
        *,
        deadline_s: float | None = None,
        **options: Any,
    ) -> bytes:
        """The whole answer to a request. Options as for `begin`."""

        async def read() -> bytes:
            async with self.stream(path, method, silence_s=None, **options) as response:
                return await response.read()

        return await self.ask(read(), deadline_s)

    async def read_limited(
        self, path: ApiPath, what: str, limit_bytes: int, **options: Any
    ) -> bytes:
        """The response to a GET whose content comes from a registry. Options as for `begin`. Raises
        LimitExceeded, which calls it `what`, if it is longer than `limit_bytes`."""

        async def read() -> bytes:
            async with self.stream(path, silence_s=None, **options) as response:
                return await read_limited(what, response.content.iter_any(), limit_bytes)

        return await self.ask(read(), ANSWER_SILENCE_S)

    async def read_lines(self, response: aiohttp.ClientResponse) -> AsyncIterator[bytes]:
        """The lines of a response. Raises LimitExceeded for one above `RESPONSE_LIMIT_BYTES`."""
        rest = b""
        while chunk := await response.content.read(READ_BYTES):
            *lines, rest = (rest + chunk).split(b"\n")
            for line in lines:
                yield line
            check_size("a message from the registry", len(rest), RESPONSE_LIMIT_BYTES)
        yield rest

    async def get(self, path: ApiPath, **params: Any) -> Any:
        """The parsed answer to a GET."""
        return json.loads(await self.read(path, **params))

    async def post(
        self, path: ApiPath, body: Mapping[str, Any] | None = None, **params: Any
    ) -> Any:
        """The parsed answer to a POST."""
        data = await self.read(path, "POST", deadline_s=WORK_DEADLINE_S, body=body, **params)
        return json.loads(data) if data.strip() else None

    async def delete(self, path: ApiPath, **params: Any) -> None:
        """Remove something."""
        await self.read(path, "DELETE", deadline_s=WORK_DEADLINE_S, **params)

    async def info(self) -> dict[str, Any]:
        """The engine's configuration."""
        deadline_s = VERSION_DEADLINE_S if (await self.traits()).tells_slowly else None
        found: dict[str, Any] = json.loads(await self.read(ApiPath("info"), deadline_s=deadline_s))
        return found

    # ------------------------------------------------------------------------- containers

    async def containers(self, label: str, **filters: list[str]) -> list[dict[str, Any]]:
        """All containers with a label ("name=value"), including ended ones."""
        found: list[dict[str, Any]] = await self.get(
            ApiPath("containers", "json"), all=1, filters={"label": [label], **filters}
        )
        return found

    async def inspect(self, container: str) -> dict[str, Any] | None:
        """The details of a container; None if there is none."""
        try:
            found: dict[str, Any] = await self.get(ApiPath("containers", container, "json"))
        except ApiError as error:
            if error.status == NOT_FOUND:
                return None
            raise
        return found

    async def create(self, name: str, body: Mapping[str, Any]) -> str:
        """Create a container; returns its id."""
        made = await self.post(ApiPath("containers", "create"), body, name=name)
        return str(made["Id"])

    async def start(self, container: str) -> None:
        """Start a container, unless it is running."""
        with _ignored(NOT_MODIFIED):
            await self.post(ApiPath("containers", container, "start"))

    async def kill(self, container: str, signal: str) -> None:
        """Send a signal to a container's first process, if there is one."""
        try:
            await self.post(ApiPath("containers", container, "kill"), signal=signal)
        except ApiError as error:
            if await self._has_missed_end(container):
                # The engine notices the end while it stops the container, and reports an error.
                with contextlib.suppress(ApiError):
                    await self.post(ApiPath("containers", container, "stop"), t=0)
            elif error.status not in (NOT_FOUND, CONFLICT):
                raise

    async def _has_missed_end(self, container: str) -> bool:
        if not (await self.traits()).misses_ends:
            return False
        found = await self.inspect(container)
        return (
            found is not None
            and is_live(found["State"])
            and not _is_process_of(found["Id"], found["State"]["Pid"])
        )

    async def remove(self, container: str, *, keep_volumes: bool = False) -> None:
        """Remove a container in any state, by default with its anonymous volumes."""
        if (await self.traits()).stops_at_removal:
            await self.kill(container, "9")
        # It may be removed by others at the same time.
        with _ignored(NOT_FOUND, CONFLICT):
            await self.delete(ApiPath("containers", container), force=1, v=int(not keep_volumes))

    # ------------------------------------------------------------------------------ events

    @contextlib.asynccontextmanager
    async def events(self, **filters: list[str]) -> AsyncIterator[AsyncIterator[dict[str, Any]]]:
        """The events from now on: once this is entered, none is missed."""
        # It may be another engine than before.
        self._version = None
        await self.version()
        # It begins at once, though it may stay silent. Errors of its reader are not the engine's.
        response = await self.ask(self.begin(ApiPath("events"), silence_s=None, filters=filters))
        try:
            yield self._parsed(response)
        finally:
            response.close()

    async def _parsed(self, response: aiohttp.ClientResponse) -> AsyncIterator[dict[str, Any]]:
        rest = b""
        while True:
            with self.errors():
                part = await response.content.read(READ_BYTES)
            if not part:
                raise unreachable(self.url, "it has ended the stream of events")
            *lines, rest = (rest + part).split(b"\n")
            if len(rest) > EVENT_LIMIT_BYTES:
                raise Retryable("the Docker engine sends an endless event")
            for line in lines:
                if line.strip():
                    yield json.loads(line)

    async def close(self) -> None:
        """Close all connections."""
        if self._docker is not None:
            docker, self._docker = self._docker, None
            await docker.close()
            await docker.connector.close()


def _render(path: ApiPath) -> str:
    try:
        return path.render()
    except ValueError as error:
        raise ApiError(NOT_FOUND, str(error)) from None


@contextlib.contextmanager
def _ignored(*statuses: int) -> Iterator[None]:
    """Ignore errors that mean that nothing had to be done."""
    try:
        yield
    except ApiError as error:
        if error.status not in statuses:
            raise


def _is_process_of(container_id: str, pid: int) -> bool:
    """Whether a process lives and is in that container: its pid may have been reused."""
    process = Path(f"/proc/{pid}")
    try:
        # A zombie has no command line.
        has_ended = not (process / "cmdline").read_bytes()
        return not has_ended and container_id in (process / "cgroup").read_text()
    except OSError:
        return False
