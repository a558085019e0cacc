"""Warns about the tasks that were stopped with busy connections while a command waited."""

from __future__ import annotations

from collections.abc import Iterable

from skep.domain.base import ServiceId
from skep.domain.messages.control import ServiceView
from skep.domain.rows.busy_stops import BusyStops
from skep.domain.rows.objects import Service
from skep.explain.text import printable


class BusyStopWarnings:
    """Compares each service's record with the first one seen, so that no warning is repeated."""

    def __init__(self) -> None:
        self._first: dict[ServiceId, BusyStops | None] = {}
        self._latest: dict[ServiceId, Service] = {}

    def observe(self, views: Iterable[ServiceView]) -> None:
        """Record the current state of services."""
        for service in (view.service for view in views):
            self._first.setdefault(service.id, service.busy_stops)
            self._latest[service.id] = service

    def take(self) -> list[str]:
        """Return a warning for each service that has had busy stops since the last call."""
        lines = []
        for service in self._latest.values():
            stops = (service.busy_stops or BusyStops()).since(self._first[service.id])
            self._first[service.id] = service.busy_stops
            if stops.tasks:
                lines.append(_describe(stops))
        return lines


def _describe(stops: BusyStops) -> str:
    names = ", ".join(dict.fromkeys(stops.latest_tasks))
    more = stops.tasks - len(stops.latest_tasks)
    count = f"{stops.connections} connection{' was' if stops.connections == 1 else 's were'}"
    return printable(
        f"stopped {names}{f' and {more} more' if more else ''} while {count} still busy, so "
        "requests may have failed; see docs/guides/graceful-shutdown.md"
    )
