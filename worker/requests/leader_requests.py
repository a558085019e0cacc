"""Dispatches the leader's session requests other than assignments."""

from __future__ import annotations

import logging
from collections.abc import Callable

from skep.domain.messages.session import ImageRequest, ImageResponse, LeaderMessage, NodeDirective
from skep.errors import Rejected, Retryable
from skep.runtime.env import Env
from skep.worker.engine.protocol import ImageResolver
from skep.worker.requests.exec import ExecRunner
from skep.worker.requests.logs import LogPublisher
from skep.worker.requests.running import RunningRequests

log = logging.getLogger(__name__)

Answer = Callable[[ImageResponse], None]


class LeaderRequests:
    """Dispatcher of leader requests. `on_directive` is called with each directive for the node."""

    def __init__(
        self,
        env: Env,
        logs: LogPublisher,
        execs: ExecRunner,
        resolver: ImageResolver | None,
        directed: Callable[[NodeDirective], None],
    ) -> None:
        self.logs = logs
        self._execs = execs
        self._resolver = resolver
        self._images = RunningRequests(env, "image")
        self._directed = directed

    def begin(self, address: str, message: LeaderMessage, answer: Answer) -> bool:
        """Start serving a request from the leader at `address`. Return False if `message` is not a
        request.

        `respond` sends an image digest on the session.
        """
        if message.logs is not None:
            self.logs.begin(address, message.logs)
        elif message.logs_cancelled is not None:
            self.logs.running.cancel(message.logs_cancelled.stream_id)
        elif message.exec is not None:
            self._execs.begin(address, message.exec)
        elif (request := message.image) is not None:
            self._images.begin(request.request_id, lambda: self._resolve(request, answer))
        elif message.directive is not None:
            self._directed(message.directive)
        else:
            return False
        return True

    async def _resolve(self, question: ImageRequest, answer: Answer) -> None:
        answer(await resolve_image(self._resolver, question))

    def end_session(self) -> None:
        """Cancel the requests tied to the session. Execs continue as long as their streams are
        open.
        """
        self.logs.running.cancel_all()
        self._images.cancel_all()

    def cancel_all(self) -> None:
        """Cancel all requests."""
        self.end_session()
        self._execs.running.cancel_all()


async def resolve_image(resolver: ImageResolver | None, question: ImageRequest) -> ImageResponse:
    """Resolve an image's digest, and return it or the error in a response."""
    digest, error, is_local = "", "", False
    try:
        if resolver is None:
            raise Rejected("cannot query the registry: this node has no Docker engine")
        digest = await resolver.resolve(question.image, question.login)
    except (Rejected, Retryable) as failure:
        error, is_local = str(failure), isinstance(failure, Retryable)
    log.info("image=%s digest=%s why=%s", question.image, digest or "unknown", error)
    return ImageResponse(
        request_id=question.request_id, digest=digest, error=error, is_local=is_local
    )
