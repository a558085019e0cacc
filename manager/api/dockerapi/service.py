"""The Swarm subset of the Docker Engine API, served by one manager.

The API is documented at https://docs.docker.com/reference/api/engine/. Reads are served from the
local store, and writes are translated to Skep API calls.
"""

from __future__ import annotations

import logging
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing
from dataclasses import replace

from skep.domain.identity import current_caller
from skep.errors import CallError, Rejected, Retryable
from skep.manager.api.dockerapi.changes import WriteHandlers
from skep.manager.api.dockerapi.context import CONTROL, Context
from skep.manager.api.dockerapi.core.errors import error_status
from skep.manager.api.dockerapi.core.facts import OLDEST_API
from skep.manager.api.dockerapi.core.registries import LoginAttempt
from skep.manager.api.dockerapi.exec import ExecHandlers
from skep.manager.api.dockerapi.logins import LoginHandlers
from skep.manager.api.dockerapi.messages import VERSION, Request, Response, Upgrade, error_response
from skep.manager.api.dockerapi.reads import ReadHandlers
from skep.manager.api.dockerapi.streams import StreamHandlers
from skep.manager.api.dockerapi.task_ops import TaskOperations
from skep.manager.api.dockerapi.volumes import VolumeHandlers
from skep.manager.orchestration.identity import budgets
from skep.manager.orchestration.identity.meter import limited_name

log = logging.getLogger(__name__)

Handler = Callable[[Request, str], Awaitable[Response | Upgrade]]
"""Handles a request. The string argument is the object name or ID from the path, or ""."""

# Image names can contain slashes: "/images/registry.example.org/team/web/json".
_IMAGE_ROUTES = frozenset(("distribution", "images"))
IMAGES_UNSUPPORTED = (
    "this is a Skep cluster, which manages services rather than standalone containers or images; "
    "use 'docker service' and 'docker stack', or connect to the Docker engine on a node"
)
CONTAINERS_UNSUPPORTED = (
    "this is a Skep cluster: containers are service tasks and cannot be created or modified "
    "directly; use 'docker service' and 'docker stack', or connect to the Docker engine on a node"
)


class DockerApiRouter:
    """Routes Docker API requests on behalf of `skep.domain.identity.current_caller`."""

    def __init__(self, context: Context) -> None:
        self._channel = context.channel
        self._context = context
        self._handlers: dict[str, Handler] = {
            **ReadHandlers(context).handlers(),
            **WriteHandlers(context).handlers(),
            **VolumeHandlers(context).handlers(),
            **StreamHandlers(context).handlers(),
            **ExecHandlers(context).handlers(),
            **TaskOperations(context).handlers(),
        }

    def enable_logins(self, attempt: LoginAttempt) -> None:
        """Enable `docker login`, using `attempt` to verify registry credentials."""
        self._handlers |= LoginHandlers(self._context, attempt).handlers()

    async def serve(self, request: Request) -> Response | Upgrade:
        """Serve one request, converting any error to an error response."""
        if request.api < OLDEST_API:
            message = (
                f"client version 1.{request.api} is too old. Minimum supported API version is "
                f"1.{OLDEST_API}, please upgrade your client to a newer version"
            )
            return error_response(400, message)
        path = VERSION.sub("", request.path)
        try:
            size = len(request.body)
            return await self._channel.meter.charge(self._handle(request, path), size)
        except (CallError, Rejected, Retryable) as error:
            return error_response(*error_status(error))
        except Exception:
            log.exception("docker-api=%s %s failed", request.method, path)
            return error_response(500, "internal error; see the manager's log for details")

    async def _handle(self, request: Request, path: str) -> Response | Upgrade:
        # Only some callers may use this API at all, regardless of their other permissions.
        self._channel.authorize(f"{CONTROL}GetCluster")
        handler, ref = self._route(request.method, path)
        if handler is None:
            return _unknown_route_response(path)
        if not limited_name(current_caller.get()):
            return await handler(request, ref)
        budgets.check_json("the request body", budgets.LARGE, request.body)
        budgets.check_size("the filter", budgets.SMALL, len(request.query.get("filters", "")))
        response = await handler(request, ref)
        if isinstance(response, Upgrade):
            run = response.run
            return replace(response, run=lambda stream: self._channel.meter.charge(run(stream)))
        self._channel.meter.hold_response_in_task(len(response.body))
        if response.chunks is None:
            return response
        return replace(response, chunks=self._meter_chunks(response.chunks))

    async def _meter_chunks(
        self, chunks: AsyncGenerator[bytes, None]
    ) -> AsyncGenerator[bytes, None]:
        async with aclosing(chunks):
            while (chunk := await self._channel.meter.charge(anext(chunks, None))) is not None:
                yield chunk

    def _route(self, method: str, path: str) -> tuple[Handler | None, str]:
        method = "GET" if method == "HEAD" else method
        kind, *rest = path.strip("/").split("/")
        if kind in _IMAGE_ROUTES and len(rest) > 1:
            rest = ["/".join(rest[:-1]), rest[-1]]
        exact = self._handlers.get(f"{method} /{'/'.join((kind, *rest))}")
        if exact is not None or not rest:
            return exact, ""
        ref, *action = rest
        return self._handlers.get(f"{method} /{'/'.join((kind, '{}', *action))}"), ref


_ENGINE_ROUTES = ("images", "build", "commit", "exec", "plugins", "session", "grpc")
_UNSUPPORTED = {
    **dict.fromkeys((*_ENGINE_ROUTES, "system"), IMAGES_UNSUPPORTED),
    "containers": CONTAINERS_UNSUPPORTED,
    "networks": (
        "this operation is not supported by Skep; use 'docker network rm' to remove a network and "
        "'docker service update --network-add' to attach a service"
    ),
}


def _unknown_route_response(path: str) -> Response:
    message = _UNSUPPORTED.get(path.strip("/").partition("/")[0])
    return (
        error_response(404, "page not found") if message is None else error_response(501, message)
    )
