"""Calls a manager with plain gRPC and protobuf, like a client in another language."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from skep.api import protobuf_convert
from skep.api.methods import METHODS
from skep.domain.base import Struct
from skep.domain.identity import manager_host
from skep.identity.adapters.credentials import Credentials
from skep.rpc.errors import grpc
from tests.unit.manager.server.stage import DEADLINE_S, Stage, running_manager


@asynccontextmanager
async def channel(stage: Stage, who: Credentials) -> AsyncIterator[Any]:
    """Open a plain gRPC channel with an identity's files, as a client in any language would."""
    key, chain, roots = who.tls_material
    credentials = grpc.ssl_channel_credentials(roots, key, chain)
    host = ("grpc.ssl_target_name_override", manager_host(stage.identities.cluster_id))
    async with grpc.aio.secure_channel(stage.control, credentials, options=[host]) as grpc_channel:
        yield grpc_channel


async def call(grpc_channel: Any, method: str, request: Struct) -> Any:
    data = await grpc_channel.unary_unary(f"/{method}")(
        protobuf_convert.encode(request), timeout=DEADLINE_S
    )
    return protobuf_convert.decode(METHODS[method].response, data)


def run(tmp_path: Path, test: Callable[[Stage], Awaitable[None]]) -> None:
    async def body() -> None:
        async with asyncio.timeout(DEADLINE_S), running_manager(tmp_path) as stage:
            await test(stage)

    asyncio.run(body())
