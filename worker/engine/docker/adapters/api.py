"""Docker Engine API client with deadlines and error translation.

aiodocker provides the connection, API version negotiation, and upgraded streams.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import AsyncIterator, Awaitable, Iterator, Mapping
from pathlib import Path
from typing import Any, TypeVar

import aiodocker
import aiohttp
from aiodocker.containers import DockerContainer
from aiodocker.execs import Exec

from skep.domain.base import Pairs
from skep.domain.download_limits import RESPONSE_LIMIT_BYTES, check_size, read_limited
from skep.errors import Retryable
from skep.runtime.env import Env
from skep.worker.engine.docker.core.capabilities import EngineCapabilities, detect_capabilities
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
# Reads take milliseconds. Starting a container on a busy disk takes seconds, and it is better to
# let it finish than to retry it.
READ_DEADLINE_S = 10.0
WRITE_DEADLINE_S = 120.0
# Podman runs half a dozen subprocesses to report its version, which is slow on a busy machine.
VERSION_DEADLINE_S = 30.0
# Maximum idle time within a response, to allow for slow disks.
RESPONSE_IDLE_TIMEOUT_S = 30.0
# A normal event contains only a few labels.
EVENT_LIMIT_BYTES = 4 * 1024 * 1024
READ_BYTES = 64 * 1024
_VERSION = ApiPath("version", versioned=False)


class DockerApi:
    """A client for the engine at `url`: "unix:///path", or "tcp://host:port" without TLS.

    Create, use and close it on a single event loop. Methods raise ApiError if the engine rejects a
    request, and Retryable if it does not respond. A request with an invalid name in its path is
    never sent and raises ApiError with status NOT_FOUND.
    """

    def __init__(self, env: Env, url: str = DEFAULT_URL) -> None:
        self._env = env
        self.url = url
        self._docker: aiodocker.Docker | None = None
        self._version: dict[str, Any] | None = None
        self._capabilities = EngineCapabilities()
        self._info: tuple[EngineCapabilities, bytes] | None = None

    @property
    def _client(self) -> aiodocker.Docker:
        if self._docker is None:
            if self.url.startswith("unix://"):
                # Streams stay open for as long as they are read, so do not limit connections.
                connector = aiohttp.UnixConnector(self.url.removeprefix("unix://"), limit=0)
                self._docker = aiodocker.Docker("unix://localhost", connector=connector)
            else:
                self._docker = aiodocker.Docker(self.url)
        return self._docker

    def get_exec(self, exec_id: str) -> Exec:
        """Return aiodocker's handle for an exec. Wrap calls to it in `call` to translate errors."""
        return self._client.containers.exec(_render(ApiPath(exec_id)))

    def get_container(self, container_id: str) -> DockerContainer:
        """Return aiodocker's handle for a container. Wrap calls to it in `call`."""
        return self._client.containers.container(_render(ApiPath(container_id)))

    async def get_capabilities(self) -> EngineCapabilities:
        """Return the engine's capabilities. Raises Retryable if the engine is unavailable.

        A new object is returned whenever the engine may have been replaced.
        """
        await self.version()
        return self._capabilities

    async def version(self) -> dict[str, Any]:
        """Return the engine's version. Raises Retryable if the engine is unavailable.

        The result is cached until the event stream is reopened.
        """
        if self._version is None:
            try:
                data = await self.read(_VERSION, deadline_s=VERSION_DEADLINE_S)
            except ApiError as error:
                raise Retryable(f"failed to get the Docker engine version: {error}") from error
            self._version = version = json.loads(data)
            self._capabilities = detect_capabilities(version)
            self._client.api_version = f"v{version['ApiVersion']}"
        return self._version

    # --------------------------------------------------------------------------- requests

    async def call(self, awaitable: Awaitable[T], deadline_s: float | None = None) -> T:
        """Await an aiodocker call with a deadline, which defaults to `READ_DEADLINE_S`."""
        deadline_s = READ_DEADLINE_S if deadline_s is None else deadline_s
        with self.translate_errors():
            return await self._env.clock.within(deadline_s, awaitable)

    @contextlib.asynccontextmanager
    async def stream(
        self, path: ApiPath, /, method: str = "GET", **options: Any
    ) -> AsyncIterator[aiohttp.ClientResponse]:
        """Send a request and yield its streaming response. Takes the same options as `open`."""
        response = await self.open(path, method, **options)
        try:
            with self.translate_errors():
                yield response
        finally:
            response.close()

    @contextlib.contextmanager
    def translate_errors(self) -> Iterator[None]:
        """Convert client errors to ApiError or Retryable."""
        try:
            yield
        except aiodocker.DockerError as error:
            if error.status != UNREACHABLE:
                raise ApiError(error.status, str(error.message)) from error
            cause: BaseException | None = error
            while cause is not None and not isinstance(cause, OSError):
                cause = cause.__context__
            reason = cause.strerror if cause and cause.strerror else str(error.message)
            raise unreachable(self.url, reason) from error
        except TimeoutError as error:
            raise unreachable(self.url, "the request timed out") from error
        except (aiohttp.ClientError, OSError) as error:
            raise unreachable(self.url, str(error) or type(error).__name__) from error

    async def open(
        self,
        path: ApiPath,
        /,
        method: str = "GET",
        *,
        headers: Pairs = (),
        body: Mapping[str, Any] | AsyncIterator[bytes] | None = None,
        silence_s: float | None = RESPONSE_IDLE_TIMEOUT_S,
        **params: Any,
    ) -> aiohttp.ClientResponse:
        """Send a request and return the open response.

        The caller must read the response inside `translate_errors` and then close it. A read fails
        if no data arrives for `silence_s` seconds.
        """
        with self.translate_errors():
            return await self._client._do_query(
                _render(path),
                method,
                versioned_api=path.versioned,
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
        """Send a request and return the response body. Takes the same options as `open`."""

        async def read() -> bytes:
            async with self.stream(path, method, silence_s=None, **options) as response:
                return await response.read()

        return await self.call(read(), deadline_s)

    async def read_limited(
        self, path: ApiPath, /, what: str, limit_bytes: int, **options: Any
    ) -> bytes:
        """Send a GET request for untrusted registry data, and return the size-limited body.

        Takes the same options as `open`. `what` describes the content in error messages.

        Raises:
            LimitExceeded: The body is larger than `limit_bytes`.
        """

        async def read() -> bytes:
            async with self.stream(path, silence_s=None, **options) as response:
                return await read_limited(what, response.content.iter_any(), limit_bytes)

        return await self.call(read(), RESPONSE_IDLE_TIMEOUT_S)

    async def read_lines(self, response: aiohttp.ClientResponse) -> AsyncIterator[bytes]:
        """Yield a response's lines. Raises LimitExceeded if one exceeds `RESPONSE_LIMIT_BYTES`."""
        pending = b""
        while chunk := await response.content.read(READ_BYTES):
            *lines, pending = (pending + chunk).split(b"\n")
            for line in lines:
                yield line
            check_size("a message from the registry", len(pending), RESPONSE_LIMIT_BYTES)
        yield pending

    async def get(self, path: ApiPath, **params: Any) -> Any:
        """Send a GET request and return the decoded JSON response."""
        return json.loads(await self.read(path, **params))

    async def post(
        self, path: ApiPath, body: Mapping[str, Any] | None = None, **params: Any
    ) -> Any:
        """Send a POST request and return the decoded JSON response, or None if it is empty."""
        data = await self.read(path, "POST", deadline_s=WRITE_DEADLINE_S, body=body, **params)
        return json.loads(data) if data.strip() else None

    async def delete(self, path: ApiPath, **params: Any) -> None:
        """Send a DELETE request."""
        await self.read(path, "DELETE", deadline_s=WRITE_DEADLINE_S, **params)

    async def ping(self, deadline_s: float | None = None) -> None:
        """Raise Retryable unless the engine responds in time."""
        try:
            await self.read(ApiPath("_ping", versioned=False), deadline_s=deadline_s)
        except ApiError as error:
            raise Retryable(f"failed to ping the Docker engine: {error}") from error

    async def info(self) -> dict[str, Any]:
        """Return the engine's system information (GET /info).

        If the engine `has_slow_info`, the result is cached for as long as its version.
        """
        capabilities = await self.get_capabilities()
        cached = self._info
        if not capabilities.has_slow_info:
            data = await self.read(ApiPath("info"))
        elif cached is not None and cached[0] is capabilities:
            data = cached[1]
        else:
            data = await self.read(ApiPath("info"), deadline_s=VERSION_DEADLINE_S)
            self._info = capabilities, data
        info: dict[str, Any] = json.loads(data)
        return info

    # ------------------------------------------------------------------------- containers

    async def containers(self, label: str, **filters: list[str]) -> list[dict[str, Any]]:
        """List all containers with the given label ("name=value"), including exited containers."""
        containers: list[dict[str, Any]] = await self.get(
            ApiPath("containers", "json"), all=1, filters={"label": [label], **filters}
        )
        return containers

    async def inspect(self, container: str) -> dict[str, Any] | None:
        """Inspect a container. Return None if it does not exist."""
        try:
            details: dict[str, Any] = await self.get(ApiPath("containers", container, "json"))
        except ApiError as error:
            if error.status == NOT_FOUND:
                return None
            raise
        return details

    async def create(self, name: str, body: Mapping[str, Any]) -> str:
        """Create a container and return its ID."""
        response = await self.post(ApiPath("containers", "create"), body, name=name)
        return str(response["Id"])

    async def start(self, container: str) -> None:
        """Start a container if it is not already running."""
        with _ignore_statuses(NOT_MODIFIED):
            await self.post(ApiPath("containers", container, "start"))

    async def kill(self, container: str, signal: str) -> None:
        """Send a signal to a container's main process, if it is running."""
        try:
            await self.post(ApiPath("containers", container, "kill"), signal=signal)
        except ApiError as error:
            if await self._has_missed_exit(container):
                # A stop request makes the engine detect the exit, although the request itself
                # fails.
                with contextlib.suppress(ApiError):
                    await self.post(ApiPath("containers", container, "stop"), t=0)
            elif error.status not in (NOT_FOUND, CONFLICT):
                raise

    async def _has_missed_exit(self, container: str) -> bool:
        if not (await self.get_capabilities()).misses_exits:
            return False
        details = await self.inspect(container)
        return (
            details is not None
            and is_live(details["State"])
            and not _is_container_process(details["Id"], details["State"]["Pid"])
        )

    async def remove(self, container: str, *, keep_volumes: bool = False) -> None:
        """Force-remove a container and, unless `keep_volumes` is set, its anonymous volumes."""
        if (await self.get_capabilities()).stops_before_removal:
            await self.kill(container, "9")
        # Another client may be removing it concurrently.
        with _ignore_statuses(NOT_FOUND, CONFLICT):
            await self.delete(ApiPath("containers", container), force=1, v=int(not keep_volumes))

    # ------------------------------------------------------------------------------ events

    @contextlib.asynccontextmanager
    async def events(self, **filters: list[str]) -> AsyncIterator[AsyncIterator[dict[str, Any]]]:
        """Subscribe to engine events. No event is missed once the context has been entered."""
        # The engine may have been replaced since the last subscription.
        self._version = None
        await self.version()
        # The response starts immediately but may then be idle. Errors raised by the consumer must
        # not be translated into engine errors.
        response = await self.call(self.open(ApiPath("events"), silence_s=None, filters=filters))
        try:
            yield self._parse_events(response)
        finally:
            response.close()

    async def _parse_events(
        self, response: aiohttp.ClientResponse
    ) -> AsyncIterator[dict[str, Any]]:
        pending = b""
        while True:
            with self.translate_errors():
                chunk = await response.content.read(READ_BYTES)
            if not chunk:
                raise unreachable(self.url, "the event stream was closed")
            *lines, pending = (pending + chunk).split(b"\n")
            if len(pending) > EVENT_LIMIT_BYTES:
                raise Retryable("received an oversized event from the Docker engine")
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
def _ignore_statuses(*statuses: int) -> Iterator[None]:
    """Suppress API errors with the given status codes, which indicate a no-op."""
    try:
        yield
    except ApiError as error:
        if error.status not in statuses:
            raise


def _is_container_process(container_id: str, pid: int) -> bool:
    """Return whether a process is alive and belongs to the container.

    This guards against PID reuse.
    """
    process = Path(f"/proc/{pid}")
    try:
        # A zombie has no command line.
        has_ended = not (process / "cmdline").read_bytes()
        return not has_ended and container_id in (process / "cgroup").read_text()
    except OSError:
        return False
