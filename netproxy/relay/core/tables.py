"""Maps each listening address to the tasks that serve its connections."""

from __future__ import annotations

from collections.abc import Iterable

from skep.netproxy.relay.core.balance import Balancer
from skep.netproxy.relay.core.protocol import Key, Listener


class Entry:
    """A listener and its balancer. `is_plain` is true if it does not use the PROXY protocol."""

    __slots__ = ("balancer", "is_plain", "listener")

    def __init__(self, listener: Listener, balancer: Balancer) -> None:
        self.listener = listener
        self.balancer = balancer
        self.is_plain = not (listener.sends_proxy or listener.accepts_proxy)


class Tables:
    """A worker's listener table.

    An updated listener keeps its balancer unless its service changes.
    """

    def __init__(self) -> None:
        self._by_key: dict[Key, Entry] = {}

    def update(self, changed: Iterable[Listener], removed: Iterable[Key]) -> None:
        """Add, update and remove listeners.

        Balancers of removed listeners are emptied so that pending clients find no candidates.
        """
        for key in removed:
            self._remove(key)
        for listener in changed:
            before = self._by_key.get(listener.key)
            if before is not None and before.listener.service_id == listener.service_id:
                balancer = before.balancer
            else:
                self._remove(listener.key)
                balancer = Balancer(listener.balance)
            balancer.update(listener.balance, listener.candidates)
            self._by_key[listener.key] = Entry(listener, balancer)

    def service_names(self) -> frozenset[str]:
        """Return the names of the services that have listeners."""
        return frozenset(entry.listener.service_name for entry in self._by_key.values())

    def at(self, key: Key) -> Entry | None:
        """Return the entry for an address, if any."""
        return self._by_key.get(key)

    def _remove(self, key: Key) -> None:
        entry = self._by_key.pop(key, None)
        if entry is not None:
            entry.balancer.update(entry.listener.balance, ())

    def check_invariants(self) -> None:
        """Assert internal consistency. Tests call this after every step."""
        for key, entry in self._by_key.items():
            assert entry.listener.key == key
            entry.balancer.check_invariants()
