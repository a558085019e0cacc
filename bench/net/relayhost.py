"""Run a relay with its worker processes: `python -m bench.net.relayhost HOST TASK WORKERS`.

The relay forwards connections from HOST to the task at TASK. It prints its workers' PIDs when it is
ready, and exits when standard input is closed.
"""

from __future__ import annotations

import asyncio
import json
import sys
import tempfile
from pathlib import Path

import uvloop

from bench.net.load import BULK_PORT, WEB_PORT
from skep.domain.base import NodeId, ServiceId, TaskId
from skep.netproxy.adapters.options import connection_limit
from skep.netproxy.relay.adapters.pool import Relay, RelayConfig
from skep.netproxy.relay.core.protocol import Candidate, Listener
from skep.rpc.transport import GrpcTransport
from skep.runtime.disk import RealDisk
from skep.runtime.env import real_env

WEB, BULK = 9000, 9001


def _listener(host: str, port: int, target: int, candidate: Candidate) -> Listener:
    return Listener(
        host=host,
        port=port,
        service_id=ServiceId(f"to-{target}"),
        service_name=f"to-{target}",
        target=target,
        candidates=(candidate,),
    )


async def serve(host: str, task: str, workers: int) -> None:
    """Run the relay until standard input is closed."""
    with tempfile.TemporaryDirectory() as directory:
        env = real_env("bench", GrpcTransport(), RealDisk(Path(directory)))
        limit = connection_limit()
        # On veth links, act as the kernel data plane's relay, which lets the kernel choose the
        # source address, like the other proxies.
        source = host if host.startswith("127.") else ""
        config = RelayConfig(NodeId(host), source, connection_limit=limit, workers=workers)
        relay = Relay(env, config)
        candidate = Candidate(task_id=TaskId("task"), address=task)
        ports = (WEB, WEB_PORT), (BULK, BULK_PORT)
        errors = await relay.serve([_listener(host, *pair, candidate) for pair in ports])
        print(json.dumps({"errors": errors, "pids": relay.worker_pids}), flush=True)
        await asyncio.get_running_loop().run_in_executor(None, sys.stdin.read)
        await relay.close(0.0)


def main() -> None:
    """Run the relay with the command-line arguments."""
    host, task, workers = sys.argv[1:]
    uvloop.run(serve(host, task, int(workers)))


if __name__ == "__main__":
    main()
