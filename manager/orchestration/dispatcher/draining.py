"""Decides which tasks can be stopped, based on the netproxies' applied endpoint versions."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from skep.domain.base import NodeId, ServiceId, TaskId
from skep.domain.messages.managers import NetproxyProgress
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Service, Task
from skep.domain.rows.problems import Problem
from skep.domain.rows.states import DesiredState
from skep.domain.spec.routing import routing_of
from skep.manager.database.store.store import Store
from skep.manager.orchestration.dispatcher.core.drain import (
    DrainTracker,
    port_problems,
    runs_router,
)
from skep.manager.orchestration.endpoints.core.feed import EndpointFeed
from skep.manager.orchestration.services.instances import are_instances_current
from skep.manager.orchestration.services.shared_networks import list_network_owners


@dataclass(frozen=True, slots=True)
class DrainedTasks:
    """A node's fully drained tasks, and whether any of its tasks are still draining."""

    ready: tuple[TaskId, ...] = ()
    is_waiting: bool = False


class DrainCoordinator:
    """Drain state, derived from netproxy reports and the store. `now` returns the current time."""

    def __init__(self, now: Callable[[], float], store: Store, feed: EndpointFeed) -> None:
        self._now = now
        self._store = store
        self._feed = feed
        self._tracker = DrainTracker(now())
        self._nodes: tuple[NodeId, ...] | None = None

    def reported(self, manager_id: NodeId, netproxies: tuple[NetproxyProgress, ...]) -> None:
        """Process the progress of the netproxies connected to one manager."""
        self._tracker.reported(self._now(), manager_id, netproxies)

    def nodes_changed(self) -> None:
        """Invalidate the cached list of nodes that run a netproxy."""
        self._nodes = None

    def is_applied_everywhere(self, service_id: ServiceId) -> bool:
        """Return whether every live netproxy has applied a service's current endpoints."""
        version = self._feed.changed_at(service_id)
        return self._tracker.applied_everywhere(self._now(), self._netproxy_nodes(), version)

    def drained(self, node_id: NodeId, already_drained: set[TaskId]) -> DrainedTasks:
        """Return a node's stopping tasks that have drained, excluding `already_drained`."""
        stopping = [
            task
            for task in self._store.tables.tasks_of_node(node_id)
            if task.desired_state in (DesiredState.SHUTDOWN, DesiredState.REMOVE)
            and task.id not in already_drained
            and not task.is_terminal
        ]
        ready = tuple(task.id for task in stopping if self._is_drained(task))
        return DrainedTasks(ready, is_waiting=len(ready) < len(stopping))

    def ingress_problems(self, service_name: str) -> tuple[Problem, ...]:
        """Return the problems that make a service's published ports unreachable on some nodes."""
        tables, nodes = self._store.tables, self._netproxy_nodes()
        return port_problems(tables, self._tracker, self._now(), service_name, nodes)

    def _is_drained(self, task: Task) -> bool:
        """Return whether every load balancer has applied the stop of a task.

        A dependent's clients connect to its owner. The owner's endpoint is withdrawn unless it is
        the last resort, or the dependent no longer counts; see `instances`.
        """
        if self._feed.has_endpoint(task):
            return False
        if task.owner_task_ids and (owners := list_network_owners(self._store.tables, task)):
            if not are_instances_current(self._store.tables, (owner.id for owner in owners)):
                return False
            task = owners[-1]
        service_id = task.service_id
        return self.is_applied_everywhere(service_id) and not self._awaits_routers(service_id)

    def _awaits_routers(self, service_id: ServiceId) -> bool:
        """Return whether a service has routes, and some router may have outdated ones."""
        tables, now = self._store.tables, self._now()
        service = tables.get(Service, service_id)
        if service is None or not routing_of(service.spec).ports:
            return False
        # A router keeps running with its last routes while its netproxy is down.
        silent = self._tracker.silent_nodes(now, self._netproxy_nodes())
        suspects = silent.union(self._tracker.nodes_with_late_router(now))
        return any(runs_router(tables, node_id) for node_id in suspects)

    def _netproxy_nodes(self) -> tuple[NodeId, ...]:
        if self._nodes is None:
            self._nodes = tuple(
                node.id
                for node in self._store.tables.all(Node)
                if node.is_responsive and node.description.has_netproxy
            )
        return self._nodes
