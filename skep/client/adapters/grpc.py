"""The client's production environment. gRPC is not loaded if the caller supplies an environment."""

from __future__ import annotations

import os
import random
from pathlib import Path

from skep import ssh
from skep.domain.base import Record
from skep.identity.adapters.credentials import Credentials
from skep.rpc.pipeline import Pipelined
from skep.rpc.transport import GrpcTransport
from skep.runtime.env import (
    Channel,
    Clock,
    Ids,
    Listener,
    LoopClock,
    LoopSpawn,
    RandomIds,
    Service,
    Spawn,
    Transport,
)

# The first connection imports this module, and gRPC along with it.
_PROCESS = os.getpid()


class RealClientEnv(Record, frozen=True):
    """The production implementation of `skep.client.env.ClientEnv`."""

    clock: Clock
    ids: Ids
    tasks: Spawn
    transport: Transport


class _ClientTransport:
    """Pipelined gRPC, directly or over SSH."""

    def __init__(self, grpc: GrpcTransport, clock: Clock, tasks: Spawn, *, log_in: bool) -> None:
        self._grpc = grpc
        self._pipelined = Pipelined(grpc, clock, tasks)
        self._clock = clock
        self._tasks = tasks
        self._log_in = log_in

    async def listen(self, address: str, service: Service) -> Listener:
        return await self._pipelined.listen(address, service)

    def channel(self, address: str) -> Channel:
        if not ssh.is_address(address):
            return self._pipelined.channel(address)
        from skep.client.adapters.tunnel import TunnelChannel

        def open_channel(target: str) -> Channel:
            return self._pipelined.wrap(self._grpc.channel_via(address, target), address)

        return TunnelChannel(address, open_channel, self._clock, self._tasks, log_in=self._log_in)


def client_env(identity: str, *, log_in: bool = True) -> RealClientEnv:
    """Create an environment that uses gRPC, the event loop's clock, and random IDs.

    Args:
        identity: Directory with the client's key and certificates. Defaults to $SKEP_IDENTITY if
            empty.
        log_in: Open SSH connections, which may prompt. Otherwise, use only open tunnels.

    Raises:
        Rejected: The directory does not contain an identity.
        RuntimeError: This process was forked from one that had already connected. gRPC would ignore
            its deadlines and hang, waiting for threads that exist only in the parent.
    """
    if os.getpid() != _PROCESS:
        raise RuntimeError(
            "cannot use gRPC in a process that was forked after its parent connected to a "
            "cluster; fork before connecting, or use the 'spawn' start method"
        )
    directory = identity or os.environ.get("SKEP_IDENTITY", "")
    transport = GrpcTransport((), Credentials(Path(directory)) if directory else None)
    clock, tasks, ids = LoopClock(), LoopSpawn(), RandomIds(random.SystemRandom())
    return RealClientEnv(
        clock, ids, tasks, _ClientTransport(transport, clock, tasks, log_in=log_in)
    )
