"""Receives the webhooks of Git servers, which only make the leader poll sooner.

The payload is hashed as it arrives, and is never stored or parsed. A request that fails
authentication causes no write and no call, and does not reveal whether its stack exists.
"""

from __future__ import annotations

import asyncio
import hmac

from aiohttp import web

from skep.domain.identity import Caller
from skep.domain.messages.git import WEBHOOK_PATH, RequestPollsRequest, RequestPollsResponse
from skep.domain.rows.git import StackKeys
from skep.manager.api.dockerapi.channel import LocalChannel
from skep.manager.api.webui.client import calling_as
from skep.manager.api.webui.context import WebUiContext
from skep.manager.api.webui.polls import PollRequests

ROUTE = WEBHOOK_PATH + "{stack}"
METHOD = "skep.v1.Control/RequestPolls"
SIGNATURE, TOKEN = "X-Hub-Signature-256", "X-Gitlab-Token"
# The size of GitHub's and GitLab's largest payloads.
BODY_LIMIT_BYTES = 25 * 1024**2
# Anyone can send large bodies, so they share a bandwidth. Ordinary pushes never wait for it.
FREE_BYTES = 256 * 1024
BYTES_PER_S = 32 * 1024**2


class Webhook:
    """Handles the webhooks of all stacks, on the leader or on any other manager."""

    def __init__(self, context: WebUiContext, manager: Caller) -> None:
        self._context = context
        self._manager = manager
        self._polls = PollRequests(context.env, self._request_polls)
        self._unknown_secret = context.env.ids.new_id()
        self._bandwidth = asyncio.Lock()

    async def handle(self, request: web.Request) -> web.StreamResponse:
        """Authenticate a webhook, and respond without waiting for the poll."""
        stack = request.match_info["stack"]
        keys = self._context.store.tables.get(StackKeys, stack)
        secret = (keys and keys.webhook_secret) or self._unknown_secret
        if SIGNATURE in request.headers:
            sent, expected = request.headers[SIGNATURE], await self._sign(request, secret)
        else:
            sent, expected = request.headers.get(TOKEN, ""), secret
        # aiohttp decodes invalid bytes as surrogates, which cannot be encoded again.
        if not (sent.isascii() and hmac.compare_digest(sent, expected)):
            return web.Response(status=403, text="unknown stack, or wrong secret\n")
        self._polls.add(stack)
        return web.Response(status=202, text="poll requested\n")

    async def _sign(self, request: web.Request, secret: str) -> str:
        """Return the signature that a request must have."""
        digest, size_bytes = hmac.new(secret.encode(), digestmod="sha256"), 0
        try:
            async for chunk in request.content.iter_any():
                size_bytes += len(chunk)
                if max(size_bytes, request.content_length or 0) > BODY_LIMIT_BYTES:
                    raise web.HTTPRequestEntityTooLarge(BODY_LIMIT_BYTES, size_bytes)
                digest.update(chunk)
                if size_bytes > FREE_BYTES:
                    async with self._bandwidth:
                        await self._context.env.clock.sleep(len(chunk) / BYTES_PER_S)
        except web.RequestPayloadError:
            raise web.HTTPBadRequest from None
        return f"sha256={digest.hexdigest()}"

    async def _request_polls(self, stacks: tuple[str, ...]) -> None:
        channel = LocalChannel(self._context.env, self._context.service)
        with calling_as(self._manager):
            await channel.call(METHOD, RequestPollsRequest(stacks=stacks), RequestPollsResponse)

    def close(self) -> None:
        """Stop requesting polls."""
        self._polls.close()
