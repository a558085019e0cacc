"""The record of a service's tasks that were stopped while they had busy connections."""

from __future__ import annotations

from skep.domain.base import Struct


class BusyStops(Struct, frozen=True, kw_only=True):
    """Totals since the service was created. They outlast the tasks, which a scale-down deletes."""

    tasks: int = 0
    connections: int = 0
    latest_tasks: tuple[str, ...] = ()
    """The names of the last few of these tasks, oldest first."""

    def since(self, earlier: BusyStops | None) -> BusyStops:
        """Return the stops that were recorded after an earlier version of this record."""
        earlier = earlier or BusyStops()
        tasks = max(self.tasks - earlier.tasks, 0)
        return BusyStops(
            tasks=tasks,
            connections=max(self.connections - earlier.connections, 0),
            latest_tasks=self.latest_tasks[-tasks:] if tasks else (),
        )
