"""Caches service status, and recomputes it only for services that a change may affect.

Status is requested constantly: by `skep service ls`, the web UI, and every client that waits for an
update.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

from skep.domain.base import replace
from skep.domain.messages.control import ServiceView
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Network, Object, Revision, Service, Task, Volume
from skep.domain.rows.problems import Cause, Problem, ProblemCode
from skep.domain.rows.states import DesiredState
from skep.domain.storage import storage_of
from skep.explain.volume_recovery import Case, explain
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.services.group_rules import group_of
from skep.manager.orchestration.volumes.copies import diverged_reason, list_diverged
from skep.manager.orchestration.volumes.writers import list_later_writers
from skep.manager.workloads.resources.core.status import service_view

PROBLEMS_LIMIT = 5


class StatusCache:
    """A cache of the service views that clients request (see `database.reconciler.index`)."""

    kinds: tuple[type[Object], ...] = (Service, Revision, Task, Node, Network, Volume)

    def __init__(self) -> None:
        self._views: dict[str, ServiceView] = {}
        self._faulty: list[Node] | None = None
        self._troubled: list[Volume] | None = None

    def list_troubled_volumes(self, view: View) -> list[Volume]:
        """Return the volumes that have a missing, replaced or diverged copy."""
        if self._troubled is None:
            self._troubled = list(filter(_has_data_problem, view.all(Volume)))
        return self._troubled

    def list_faulty_nodes(self, view: View) -> list[Node]:
        """Return the nodes that have failed data paths, sorted by name."""
        if self._faulty is None:
            faulty = (node for node in view.all(Node) if node.path_faults)
            self._faulty = sorted(faulty, key=lambda node: node.name)
        return self._faulty

    def status_of(self, view: View, service: Service) -> ServiceView:
        """Return a service's status, from the cache if possible."""
        # A global service also depends on every other service's resource usage on each node.
        if not service.spec.mode.is_counted:
            return service_view(view, service)
        status = self._views.get(service.id)
        if status is None:
            status = self._views[service.id] = service_view(view, service)
        return status

    def change(self, view: View, old: Object | None, new: Object | None) -> None:
        row: Any = new or old
        kind = type(row)
        if kind is Service:
            self._views.pop(row.id, None)
            for service in (old, new):
                if isinstance(service, Service) and self._views:
                    self._forget_group(view, service)
        elif kind is Task or kind is Revision:
            self._views.pop(row.service_id, None)
            is_owner = kind is Task and self._views and any(view.dependents_of(row.service_name))
            if is_owner and (owner := view.get(Service, row.service_id)):
                self._forget_group(view, owner)
        elif kind is Node:
            if any(isinstance(node, Node) and node.path_faults for node in (old, new)):
                self._faulty = None
            for task in view.tasks_of_node(row.id):
                self._views.pop(task.service_id, None)
        elif kind is Volume:
            if any(isinstance(item, Volume) and _has_data_problem(item) for item in (old, new)):
                self._troubled = None
        else:
            self._views.clear()

    def _forget_group(self, view: View, service: Service) -> None:
        """Discard the status of a group's members, which report what they wait for."""
        group = group_of(view, service)
        for name in () if group is None else group.members:
            if member := view.named(Service, name):
                self._views.pop(member.id, None)

    def settle(self, view: View, at_once: int | None = None) -> bool:
        return True

    def check(self, view: View) -> None:
        for service_id, cached in self._views.items():
            service = view.get(Service, service_id)
            assert service is not None
            assert cached == service_view(view, service)


def _has_data_problem(volume: Volume) -> bool:
    """Return whether a node has reported a volume's copy as missing, replaced or diverged."""
    return any(lost.is_reported_lost for lost in volume.ledger.losses) or any(list_diverged(volume))


def with_data_problems(view: View, status: ServiceView, volumes: Iterable[Volume]) -> ServiceView:
    """Return a service's status with the problems that it has in these volumes.

    This includes storage that was taken over, which depends on other services and is not cached.
    """
    # A task that waits for lost data already has this message.
    is_waiting = any(problem.cause.is_data_lost for problem in status.problems)
    texts = dict.fromkeys(
        text for volume in volumes for text in _describe(view, status.service, volume, is_waiting)
    )
    texts |= dict.fromkeys(_describe_takeovers(view, status.service))
    if not texts:
        return status
    problems = [Problem(cause=Cause(code=ProblemCode.DATA), text=text) for text in texts]
    return replace(status, problems=(*problems[:PROBLEMS_LIMIT], *status.problems))


def _describe_takeovers(view: View, service: Service) -> Iterator[str]:
    """Name the services that keep the old tasks of a paused update from starting."""
    if service.update is None or not service.update.state.is_paused:
        return
    tasks = view.tasks_of_service(service.id)
    for revision in sorted({t.revision for t in tasks if t.desired_state is DesiredState.READY}):
        for name in sorted({t.service_name for t in list_later_writers(view, service, revision)}):
            yield (
                f"revision {revision} cannot start because {name} has taken over its storage; "
                f"deploy a fix for {service.name}, or remove {name}"
            )


def _describe(view: View, service: Service, volume: Volume, is_waiting: bool) -> Iterator[str]:
    own = [at.copy for at in volume.ledger.bound if at.service_name == service.name]
    losses, nodes = [c for c in own if c.is_reported_lost], {copy.node_id for copy in own}
    if not own:
        return
    if not (volume.anonymous or any(item.may_be(volume.name) for item in storage_of(service.spec))):
        return
    for lost in () if is_waiting else losses:
        yield explain(Case(volume, lost, lost.node_name))
    for copy in list_diverged(volume):
        if copy.node_id in nodes:
            yield diverged_reason(view, volume, copy.node_id)
