"""Determines when a task has drained, meaning that no netproxy sends it new connections.

A task that has left the endpoints is drained once every live netproxy in its service's audience has
applied that. The worker limits how long the task waits.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass

from skep.domain.base import NodeId, ServiceId, TaskId
from skep.domain.ingress import is_router
from skep.domain.messages.netproxy_errors import ErrorScope
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Service, Task
from skep.domain.rows.problems import Problem
from skep.domain.rows.states import DesiredState
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.store import Store
from skep.manager.orchestration.dispatcher.core.netproxies import NetproxyTracker
from skep.manager.orchestration.dispatcher.core.nodes import node_name
from skep.manager.orchestration.dispatcher.core.port_problems import port_problems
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

    def __init__(
        self,
        now: Callable[[], float],
        store: Store,
        feed: EndpointFeed,
        netproxies: NetproxyTracker,
    ) -> None:
        self._now = now
        self._store = store
        self._feed = feed
        self._netproxies = netproxies
        self._nodes: tuple[NodeId, ...] | None = None

    def nodes_changed(self) -> None:
        """Invalidate the cached list of nodes that run a netproxy."""
        self._nodes = None

    def is_applied(self, service_id: ServiceId) -> bool:
        """Return whether a service's audience has its current endpoints, except for late nodes."""
        late = self._netproxies.list_late(self._now())
        return all(node_id in late for node_id in self._iter_outdated(service_id))

    def describe_late_nodes(self, service_id: ServiceId) -> tuple[str, ...]:
        """Return a warning if late nodes may have earlier endpoints of a service."""
        late = self._netproxies.list_late(self._now())
        outdated = late.intersection(self._iter_outdated(service_id) if late else ())
        if not outdated:
            return ()
        first = min(node_name(self._store.tables, node_id) for node_id in outdated)
        others = f" and {len(outdated) - 1} more" if len(outdated) > 1 else ""
        return (f"netproxy has not applied the latest endpoints on {first}{others}",)

    def _iter_outdated(self, service_id: ServiceId) -> Iterator[NodeId]:
        """Yield the nodes that may have earlier endpoints of a service."""
        version, nodes = self._feed.changed_at(service_id), self._netproxy_nodes()
        for node_id, (applied, plane) in self._netproxies.iter_behind(self._now(), nodes, version):
            if plane >= version and not self._feed.is_routed(service_id, applied):
                continue
            if self._feed.is_in_audience(node_id, service_id, applied):
                yield node_id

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
        return port_problems(tables, self._netproxies, self._now(), service_name, nodes)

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
        return not any(self._iter_outdated(service_id)) and not self._awaits_routers(service_id)

    def _awaits_routers(self, service_id: ServiceId) -> bool:
        """Return whether a service has routes, and some router may have outdated ones."""
        if not self._feed.is_routed(service_id, self._feed.version):
            return False
        tables, now = self._store.tables, self._now()
        # A router keeps running with its last routes while its netproxy is down.
        suspects = self._netproxies.list_silent(now, self._netproxy_nodes()).union(
            node_id
            for node_id, errors in self._netproxies.errors_about(now, "").items()
            if any(error.scope is ErrorScope.ROUTER for error in errors)
        )
        return any(_runs_router(tables, node_id) for node_id in suspects)

    def _netproxy_nodes(self) -> tuple[NodeId, ...]:
        if self._nodes is None:
            self._nodes = tuple(
                node.id
                for node in self._store.tables.all(Node)
                if node.is_responsive and node.description.has_netproxy
            )
        return self._nodes


def _runs_router(view: View, node_id: NodeId) -> bool:
    """Return whether a node has a running task of the ingress router."""
    tasks = (task for task in view.tasks_of_node(node_id) if task.status.is_up)
    services = (view.get(Service, task.service_id) for task in tasks)
    return any(service is not None and is_router(service.spec) for service in services)
