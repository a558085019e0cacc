"""The relay worker process: `python -m skep.netproxy.relay.main --control-fd N`.

The netproxy starts it. It ignores termination signals and exits when the control socket closes. A
node may run many workers, so imports are kept to a minimum, with no asyncio or gRPC. It
runs without privileges, and gets its listening sockets from netproxy.
"""

from __future__ import annotations

import argparse
import gc
import signal
import socket
import sys

from skep.domain.system_users import RELAY_UID
from skep.netproxy.ipc.adapters.loop import Loop
from skep.netproxy.relay.adapters.control import Control
from skep.netproxy.relay.adapters.worker import Worker
from skep.netproxy.relay.core.protocol import Start
from skep.runtime.memlock import lock_code
from skep.runtime.privileges import drop_privileges
from skep.runtime.processlog import configure_logging

# Connections create no reference cycles, so frequent garbage collection would only add pauses.
COLLECT_AFTER = 50_000


def serve(connection: socket.socket) -> None:
    """Run until the control connection closes, then reset all open connections."""
    loop = Loop()
    workers: list[Worker] = []

    def on_start(config: Start) -> Worker:
        workers.append(Worker(loop, config))
        return workers[-1]

    connection.setblocking(False)
    control = Control(loop, connection, on_start)
    lock_code()
    drop_privileges(RELAY_UID)
    gc.collect()
    gc.freeze()
    gc.set_threshold(COLLECT_AFTER, 20, 20)
    loop.run()
    for worker in workers:
        worker.abort()
    del control


def main(arguments: list[str] | None = None) -> int:
    """Parse the arguments and run the worker."""
    parser = argparse.ArgumentParser(prog="skep-netproxy-relay")
    parser.add_argument("--control-fd", type=int, required=True)
    parser.add_argument("--name", default="relay", help="worker name to use in logs")
    options = parser.parse_args(arguments)
    configure_logging(prefix=f"worker={options.name}")
    # These signals are often sent to the whole process group, and only the netproxy handles them.
    for signum in (signal.SIGTERM, signal.SIGINT):
        signal.signal(signum, signal.SIG_IGN)
    serve(socket.socket(fileno=options.control_fd))
    return 0


if __name__ == "__main__":
    sys.exit(main())
