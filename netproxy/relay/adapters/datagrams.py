"""Relays UDP datagrams in a relay worker.

Each flow has a dedicated connected socket, so the kernel demultiplexes responses and ICMP errors.
If several workers share a port, the kernel picks one by source and destination address, so a flow
always reaches the same worker.
"""

from __future__ import annotations

import socket
from collections.abc import Mapping

from skep.netproxy.ipc.adapters.loop import Loop, Timer
from skep.netproxy.relay.adapters.upstreams import DatagramContext, Upstreams
from skep.netproxy.relay.core.counts import AllCounts
from skep.netproxy.relay.core.datagrams import FLOW_LIMIT, RetryBuffer
from skep.netproxy.relay.core.protocol import Key
from skep.netproxy.relay.core.tables import Tables

BUFFER_BYTES = 65_536  # larger than any datagram
# Sweeping more often would expire idle flows one at a time instead of in batches.
SWEEP_PERIOD_S = 1.0


class DatagramRelay:
    """All UDP listeners of a worker. Tasks see `task_source` as the source address."""

    def __init__(
        self,
        loop: Loop,
        task_source: str,
        tables: Tables,
        counts: AllCounts,
        flow_limit: int = FLOW_LIMIT,
    ) -> None:
        buffer = memoryview(bytearray(BUFFER_BYTES))
        self._loop = loop
        self._context = DatagramContext(
            loop, task_source, flow_limit, tables, counts, buffer, RetryBuffer(), self._arm
        )
        self._listeners: dict[Key, Upstreams] = {}
        self._sweep: Timer | None = None

    def __len__(self) -> int:
        """Return the number of flows."""
        return sum(map(len, self._listeners.values()))

    def configure(self, listeners: Mapping[Key, socket.socket]) -> None:
        """Replace the listeners with the given bound sockets, and take ownership of them.

        A listener keeps its flows if its socket is unchanged.
        """
        for key, listener in tuple(self._listeners.items()):
            if listeners.get(key) is not listener.socket:
                self._listeners.pop(key).close()
        for key, bound in listeners.items():
            if key not in self._listeners:
                self._listeners[key] = Upstreams(self._context, key, bound)

    def tables_changed(self) -> None:
        """Stop sending to removed tasks.

        Call this in the same loop iteration as the table update.
        """
        for listener in self._listeners.values():
            listener.retire()

    def buffered_bytes(self) -> int:
        """Return the number of bytes buffered for all listeners."""
        return self._context.buffer.nbytes + self._context.retry_buffer.size_bytes

    def close(self) -> None:
        """Close all listeners and flows. Idempotent."""
        self.configure({})
        if self._sweep is not None:
            self._sweep.cancel()
            self._sweep = None

    def check_invariants(self) -> None:
        """Assert internal consistency. Used by tests."""
        self._context.retry_buffer.check_invariants()
        for listener in self._listeners.values():
            listener.check_invariants()

    def _arm(self) -> None:
        """Schedule the next sweep of idle flows."""
        if self._sweep is None:
            flows = self._listeners.values()
            expiries = [at for listener in flows if (at := listener.next_expiry()) is not None]
            if expiries:
                delay_s = max(min(expiries) - self._loop.now(), SWEEP_PERIOD_S)
                self._sweep = self._loop.call_later(delay_s, self._expire_idle)

    def _expire_idle(self) -> None:
        self._sweep = None
        for listener in self._listeners.values():
            listener.expire_idle()
        self._arm()
