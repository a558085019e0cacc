"""A second manager that serves only the calls that a test needs."""

from __future__ import annotations

from collections.abc import Mapping

from skep.domain.messages.calls import METHOD
from skep.manager.database.rpc.calls import CallStream
from skep.runtime.env import Authorize, CallHandler, Env, Listener, Service, Stream


def allow(method: str, request: bytes = b"") -> None:
    """Allow every call."""


async def other_manager(
    env: Env, address: str, handlers: Mapping[str, CallHandler], authorize: Authorize = allow
) -> Listener:
    """Serve `handlers` at `address`, both as individual calls and on shared streams."""

    async def serve(stream: Stream) -> None:
        await CallStream(env, handlers, authorize, stream).run()

    return await env.transport.listen(address, Service(handlers, {METHOD: serve}, authorize))
