"""Determines when a task has drained, meaning that no netproxy sends it new connections.

A task that was removed from the endpoints at version v is drained once every live netproxy has
applied v. Each manager reports the versions of the netproxies connected to it. A netproxy that no
manager reports delays the stop by at most one grace period, and the worker also enforces a separate
deadline.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field

from skep.domain.base import NodeId
from skep.domain.ingress import is_router
from skep.domain.messages.managers import NetproxyProgress
from skep.domain.messages.netproxy_errors import ErrorScope, NetproxyError, all_ports_error
from skep.domain.rows.objects import Service
from skep.domain.rows.problems import Cause, Problem, ProblemCode
from skep.domain.spec.service import PortMode
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.dispatcher.core.nodes import node_name

# Netproxies that lose their manager connect to another one within a second or two.
SILENT_GRACE_S = 6.0
# Managers report every second; a report expires after three missed ones.
REPORT_VALID_S = 3.0


@dataclass(slots=True)
class _Report:
    at: float
    versions: dict[NodeId, int]
    errors: dict[NodeId, tuple[NetproxyError, ...]]
    _by_subject: dict[str | None, dict[NodeId, list[NetproxyError]]] | None = None

    def errors_about(self, service_name: str | None) -> dict[NodeId, list[NetproxyError]]:
        """Return the errors for a service, or for all published ports, by node.

        Errors are indexed on first use, because listing services calls this once per service.
        """
        if self._by_subject is None:
            self._by_subject = {}
            for node_id, errors in self.errors.items():
                for error in errors:
                    subject = None if error.affects_all_ports else error.service_name
                    self._by_subject.setdefault(subject, {}).setdefault(node_id, []).append(error)
        return self._by_subject.get(service_name, {})


@dataclass(frozen=True, slots=True)
class _Applied:
    """Cached summary of the netproxy reports, valid from `since` until `until`.

    `version` is the latest version that all netproxies have applied, and `silent` is the set of
    nodes with no reported netproxy.
    """

    nodes: Sequence[NodeId]
    since: float
    until: float
    version: float
    silent: frozenset[NodeId]


@dataclass(slots=True)
class DrainTracker:
    """Tracks the endpoint version applied by each netproxy, based on the managers' latest reports.

    If two managers report the same netproxy because it has just reconnected, the lower version is
    used.
    """

    started: float
    _reports: dict[NodeId, _Report] = field(default_factory=dict)
    _reported_at: dict[NodeId, float] = field(default_factory=dict)
    _applied: _Applied | None = None

    def reported(
        self, now: float, manager_id: NodeId, netproxies: Iterable[NetproxyProgress]
    ) -> None:
        """Replace a manager's previous report on its connected netproxies."""
        netproxies = tuple(netproxies)
        versions: dict[NodeId, int] = {}
        for netproxy in netproxies:
            if netproxy.is_connected:
                # Two netproxies may briefly have the same node ID.
                versions[netproxy.node_id] = min(
                    netproxy.version, versions.get(netproxy.node_id, netproxy.version)
                )
        errors = {n.node_id: n.errors for n in netproxies if n.is_connected and n.errors}
        self._reports[manager_id] = _Report(now, versions, errors)
        for node_id in versions:
            self._reported_at[node_id] = now
        self._applied = None

    def applied_everywhere(self, now: float, nodes: Sequence[NodeId], version: int) -> bool:
        """Return whether every live netproxy has applied `version`.

        All reported netproxies count, not only those on `nodes`, because a netproxy may connect
        before its node's worker has registered.
        """
        return version <= self._applied_by(now, nodes).version

    def _applied_by(self, now: float, nodes: Sequence[NodeId]) -> _Applied:
        """Return a summary of the reports. It is cached until the nodes or the reports change."""
        applied = self._applied
        if (
            applied is None
            or applied.nodes is not nodes
            or not applied.since <= now < applied.until
        ):
            applied = self._applied = self._find_applied(now, nodes)
        return applied

    def _find_applied(self, now: float, nodes: Sequence[NodeId]) -> _Applied:
        versions = self.versions(now)
        missing = [n for n in nodes if n not in versions]
        awaited = [n for n in missing if not self._is_grace_expired(now, n)]
        # The result may change when a report expires or a netproxy's grace period ends.
        deadlines = [report.at + REPORT_VALID_S for report in self._reports.values()]
        deadlines += [self._reported_at.get(n, self.started) + SILENT_GRACE_S for n in awaited]
        until = min((end for end in deadlines if end >= now), default=math.inf)
        version = -1 if awaited else min(versions.values(), default=math.inf)
        return _Applied(nodes, now, until, version, frozenset(missing).difference(awaited))

    def versions(self, now: float) -> dict[NodeId, int]:
        """Return the version that each reported netproxy has applied."""
        versions: dict[NodeId, int] = {}
        for report in self._reports.values():
            if now <= report.at + REPORT_VALID_S:
                for node_id, version in report.versions.items():
                    versions[node_id] = min(version, versions.get(node_id, version))
        return versions

    def silent_nodes(self, now: float, nodes: Sequence[NodeId]) -> frozenset[NodeId]:
        """Return the nodes whose netproxy has not been reported within the grace period."""
        return self._applied_by(now, nodes).silent

    def errors_about(
        self, now: float, service_name: str | None
    ) -> dict[NodeId, tuple[NetproxyError, ...]]:
        """Return the errors that netproxies reported for a service, by node.

        Pass None for errors that affect every published port.
        """
        errors_by_node: dict[NodeId, tuple[NetproxyError, ...]] = {}
        for report in self._reports.values():
            if now <= report.at + REPORT_VALID_S:
                for node_id, errors in report.errors_about(service_name).items():
                    errors_by_node[node_id] = tuple(errors)
        return errors_by_node

    def nodes_with_late_router(self, now: float) -> list[NodeId]:
        """Return the nodes that report that their ingress router has not applied its routes."""
        return [
            node_id
            for node_id, errors in self.errors_about(now, "").items()
            if any(error.scope is ErrorScope.ROUTER for error in errors)
        ]

    def _is_grace_expired(self, now: float, node_id: NodeId) -> bool:
        return now > self._reported_at.get(node_id, self.started) + SILENT_GRACE_S


def runs_router(view: View, node_id: NodeId) -> bool:
    """Return whether a node has a running task of the ingress router."""
    tasks = (task for task in view.tasks_of_node(node_id) if task.status.is_up)
    services = (view.get(Service, task.service_id) for task in tasks)
    return any(service is not None and is_router(service.spec) for service in services)


SILENT = all_ports_error(
    "its netproxy is not connected to any manager, so published ports may be unreachable on this "
    "node"
)


def port_problems(
    view: View, drain: DrainTracker, now: float, service_name: str, nodes: Sequence[NodeId]
) -> tuple[Problem, ...]:
    """Return the problems with a service's ports, each with the name of the affected node.

    `nodes` are the nodes that should be running a netproxy.
    """
    service = view.named(Service, service_name)
    node_errors = [*drain.errors_about(now, service_name).items()]
    if service is not None and service.spec.ports:
        node_errors += [
            (node_id, errors)
            for node_id, errors in (
                *drain.errors_about(now, None).items(),
                *((node_id, (SILENT,)) for node_id in drain.silent_nodes(now, nodes)),
            )
            if _is_published_on(view, service, node_id)
        ]
    named_errors = [
        (node_name(view, id_), error) for id_, errors in node_errors for error in errors
    ]
    named_errors.sort(key=lambda entry: (entry[0], entry[1].message))
    return tuple(port_problem(node, error) for node, error in named_errors)


def port_problem(node: str, error: NetproxyError) -> Problem:
    """Return the problem that a service's status shows for an error on the named node."""
    code = ProblemCode.PORT_HELD if error.is_port_held else ProblemCode.PORT
    ports = (("ports", str(error.port)),) if error.port in range(1, 65536) else ()
    return Problem(cause=Cause(code=code, details=(("node", node), *ports)), text=error.message)


def _is_published_on(view: View, service: Service, node_id: NodeId) -> bool:
    """Return whether a node should serve the service's ports.

    A host-mode port is open only on nodes that run one of the service's tasks.
    """
    ports = service.spec.ports
    return any(port.mode is PortMode.INGRESS for port in ports) or any(
        task.node_id == node_id and not task.is_terminal
        for task in view.tasks_of_service(service.id, include_extra=True)
    )
