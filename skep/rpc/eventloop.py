"""Makes grpc.aio consume all pending events in one event loop iteration.

Under load, grpc.aio reads only one event (one message sent or received) per iteration; see
findings/grpcio-aio-one-event.sh. If iterations take 10 ms, 100 clients end up waiting for seconds.
"""

from __future__ import annotations

import array
import asyncio
import fcntl
import functools
import socket
import termios
from collections.abc import Callable
from typing import Any

# The callback that grpc.aio registers for its wakeup socket, which receives one byte per event. The
# callback handles all events but reads only one byte.
_HANDLER = "_handle_events"


def read_all_events() -> None:
    """Patch the running loop to drain gRPC's wakeup socket. This is idempotent.

    Call it before the loop first uses grpc.aio, and only in processes with a single loop: commands
    that ran several loops in sequence sometimes hung.
    """
    loop = asyncio.get_running_loop()
    if not isinstance(loop.add_reader, functools.partial):
        vars(loop)["add_reader"] = functools.partial(_add_reader, loop.add_reader)


def _add_reader(add_reader: Callable[..., Any], source: Any, callback: Any, *args: Any) -> Any:
    handler = getattr(callback, "func", None)
    if isinstance(source, socket.socket) and getattr(handler, "__name__", "") == _HANDLER:
        callback = functools.partial(_handle, source, callback)
    return add_reader(source, callback, *args)


def _handle(source: socket.socket, handle: Callable[[], object]) -> None:
    """Drain all but one byte. No event is lost, because it is queued before its byte is written."""
    pending_bytes = array.array("i", [0])
    fcntl.ioctl(source.fileno(), termios.FIONREAD, pending_bytes)
    if pending_bytes[0] > 1:
        source.recv(pending_bytes[0] - 1)
    handle()
