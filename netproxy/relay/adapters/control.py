"""The relay worker's end of the netproxy control connection."""

from __future__ import annotations

import logging
import socket
from collections import deque
from collections.abc import Callable

from skep.netproxy.ipc.adapters.loop import Loop
from skep.netproxy.ipc.adapters.stream import FrameError, Stream, pack, unpack
from skep.netproxy.relay.adapters.worker import Worker
from skep.netproxy.relay.core.protocol import (
    COMMANDS,
    Apply,
    Command,
    Drain,
    Opened,
    Report,
    Start,
)

log = logging.getLogger("skep.netproxy.relay")


class Control:
    """Executes commands from netproxy, and stops the loop when it disconnects."""

    def __init__(
        self, loop: Loop, connection: socket.socket, on_start: Callable[[Start], Worker]
    ) -> None:
        self._loop = loop
        self._on_start = on_start
        self._sockets: deque[socket.socket] = deque()
        self._stream = Stream(loop, connection, self._on_data, self._on_closed, self._sockets)
        self._worker: Worker | None = None
        self._report_period_s = 0.0
        self._reported: Report | None = None

    def _on_closed(self) -> None:
        log.info("worker=ending why='the netproxy disconnected'")
        self._loop.stop()

    def _on_data(self, buffer: bytearray) -> None:
        try:
            for command in unpack(buffer, COMMANDS):
                self._execute(command)
        except FrameError as error:
            # The netproxy starts another worker.
            log.error("worker=ending why=%r", str(error))
            self._loop.stop()

    def _execute(self, command: Command) -> None:
        if isinstance(command, Start):
            self._worker = self._on_start(command)
            self._report_period_s = command.report_period_s
            self._report_periodically()
            return
        worker = self._worker
        if worker is None:
            raise FrameError(f"received {type(command).__name__} before Start")
        match command:
            case Opened(addresses=addresses):
                if len(addresses) > len(self._sockets):
                    raise FrameError(
                        f"received {len(addresses)} addresses but only {len(self._sockets)} sockets"
                    )
                for address in addresses:
                    worker.add_listener(address, self._sockets.popleft())
            case Apply():
                applied = worker.apply(command)
                # Report first, so that the counters are current when the response arrives.
                self._report()
                self._stream.write(pack(applied))
            case Drain():
                worker.drain()
                self._report()

    def _report_periodically(self) -> None:
        self._report()
        self._loop.call_later(self._report_period_s, self._report_periodically)

    def _report(self) -> None:
        assert self._worker is not None
        # Skip this report if the netproxy is behind. Counters are cumulative, so nothing is lost.
        if not self._stream.unsent_bytes:
            report = self._worker.report()
            if report != self._reported:
                self._reported = report
                self._stream.write(pack(report))
