"""The holder's listeners for the declared ports of services."""

from __future__ import annotations

import socket
from collections.abc import Callable, Set

from skep.domain.messages.endpoints import Endpoint
from skep.netproxy.sleep.adapters.streams import Destination, Streams, bind
from skep.netproxy.sleep.core.shares import is_within_share
from skep.netproxy.sleep.gate import Gate


class PortListeners:
    """One listener on `host` for each service and target port.

    `address_of` returns the address at which the node reaches a task.
    """

    def __init__(
        self,
        streams: Streams,
        address_of: Callable[[Endpoint], str],
        host: str,
        namespace: str | None = None,
    ) -> None:
        self.host = host
        self._streams = streams
        self._address_of = address_of
        self._namespace = namespace
        self._listeners: dict[Gate, dict[int, socket.socket]] = {}

    def listen(self, gate: Gate, targets: Set[int]) -> dict[int, int]:
        """Listen for exactly these target ports, and return the port for each. Raises OSError."""
        listeners = self._listeners.setdefault(gate, {})
        for target in listeners.keys() - targets:
            self._streams.stop(listeners.pop(target))
        if missing := targets - listeners.keys():
            total = sum(map(len, self._listeners.values())) + len(missing)
            # Each listener takes one of netproxy's descriptors, and an ephemeral port.
            if not is_within_share(len(targets), total, self._streams.limit // 2):
                raise OSError("the services that scale to zero have too many ports")
        for target in missing:
            listeners[target] = self._open(Destination(gate, target, self._address_of))
        return {target: listener.getsockname()[1] for target, listener in listeners.items()}

    def release(self, gate: Gate) -> None:
        """Close a service's listeners."""
        for listener in self._listeners.pop(gate, {}).values():
            self._streams.stop(listener)

    def close(self) -> None:
        """Close the listeners of all services."""
        for gate in tuple(self._listeners):
            self.release(gate)

    def _open(self, destination: Destination) -> socket.socket:
        listener = bind(self.host, namespace=self._namespace)
        self._streams.serve(listener, lambda _: destination)
        return listener
