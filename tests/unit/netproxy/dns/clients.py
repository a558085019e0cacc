"""Creates clients of a real DNS process, each with a temporary state directory."""

from __future__ import annotations

import contextlib
import random
import tempfile
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

from skep.netproxy.dns.adapters.client import DnsClient
from skep.netproxy.dns.core.protocol import Listen
from skep.netproxy.dns.core.zones import Scope
from skep.rpc.transport import GrpcTransport
from skep.runtime.env import Env, LoopClock, LoopSpawn, RandomIds
from tests.unit.netproxy.dns.support import LOOPBACK, record, zone

NET = zone("net", record("web", "10.0.0.2"), record("db", "10.0.0.3"))


def make_env(disk: Any = None) -> Env:
    rng = random.Random(1)
    return Env(
        node="n",
        clock=LoopClock(),
        rng=rng,
        ids=RandomIds(rng),
        tasks=LoopSpawn(),
        transport=GrpcTransport(),
        disk=disk,
    )


@contextlib.asynccontextmanager
async def temp_state_dir() -> AsyncIterator[Path]:
    """Yield a temporary directory, and stop any DNS process left in it afterward."""
    with tempfile.TemporaryDirectory() as path:
        try:
            yield Path(path)
        finally:
            last = make_client(Path(path))
            await last.start()
            await last.close(leave=False)


def make_client(path: Path) -> DnsClient:
    (path / "resolv.conf").write_text("")
    return DnsClient(make_env(), path / "dns.sock", resolv_conf=path / "resolv.conf")


def listen_on(scope_: Scope, port: int = 0) -> Listen:
    return Listen(scope=scope_, address=LOOPBACK, port=port)


async def port_of(client: DnsClient, scope_id: str) -> int:
    status = await client.status()
    return next(entry.port for entry in status.scopes if entry.scope_id == scope_id)
