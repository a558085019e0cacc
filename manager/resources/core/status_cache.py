"""How far services are, worked out again only for those that a change may concern.

Clients ask for it all the time: `skep service ls`, the web page, and all who wait for an update.
"""

from __future__ import annotations

from typing import Any

from skep.domain.messages.control import ServiceView
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Network, Object, Revision, Service, Task
from skep.manager.resources.core.status import service_view
from skep.manager.store.core.tables import View


class ServiceViews:
    """The views of services that clients have asked for; see `skep.manager.reconciler.index`."""

    kinds: tuple[type[Object], ...] = (Service, Revision, Task, Node, Network)

    def __init__(self) -> None:
        self._views: dict[str, ServiceView] = {}

    def of(self, view: View, service: Service) -> ServiceView:
        """How far a service is."""
        # One with a task on each node also depends on what all others use on each node.
        if not service.spec.mode.is_counted:
            return service_view(view, service)
        found = self._views.get(service.id)
        if found is None:
            found = self._views[service.id] = service_view(view, service)
        return found

    def change(self, view: View, old: Object | None, new: Object | None) -> None:
        row: Any = new or old
        kind = type(row)
        if kind is Service:
            self._views.pop(row.id, None)
        elif kind is Task or kind is Revision:
            self._views.pop(row.service_id, None)
        elif kind is Node:
            for task in view.tasks_of_node(row.id):
                self._views.pop(task.service_id, None)
        else:
            self._views.clear()

    def settle(self, view: View, at_once: int | None = None) -> bool:
        return True

    def check(self, view: View) -> None:
        for service_id, found in self._views.items():
            service = view.get(Service, service_id)
            assert service is not None
            assert found == service_view(view, service)
