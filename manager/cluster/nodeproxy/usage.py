"""Tracks exec sessions, copies and forwarded connections, which keep a service awake.

Nodes do not count them as inbound connections. All of them pass through the leader.
"""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import Callable, Iterator

from skep.domain.base import SECOND_NS, ServiceId
from skep.domain.rows.objects import Service


class SessionUsage:
    """The sessions in the tasks of services that can sleep. `now` returns monotonic seconds."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._open: Counter[ServiceId] = Counter()
        self._idle_at: dict[ServiceId, float] = {}

    @contextlib.contextmanager
    def track(self, service: Service | None) -> Iterator[None]:
        """Count the block as a session, if the service can sleep."""
        if service is None or service.spec.autoscale is None or not service.spec.can_sleep:
            yield
            return
        self._open[service.id] += 1
        try:
            yield
        finally:
            now = self._now()
            self._open -= Counter((service.id,))
            self._idle_at = {key: at for key, at in self._idle_at.items() if at > now}
            self._idle_at[service.id] = now + service.spec.autoscale.idle_timeout_ns / SECOND_NS

    def is_in_use(self, service_id: ServiceId) -> bool:
        """Return whether a session is open, or has ended within the service's idle timeout."""
        now = self._now()
        return service_id in self._open or now < self._idle_at.get(service_id, now)
