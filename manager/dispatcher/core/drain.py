"""Determines when a task may be stopped: when no netproxy sends it new connections.

A task that was removed from the endpoints at version v is drained when every live netproxy has
applied v. Each manager reports the versions of the netproxies connected to it. A netproxy that no
manager reports delays the stop by one grace period at most, and the worker has a deadline of its
own.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field

from skep.domain.base import NodeId, replace
from skep.domain.messages.managers import NetproxyProgress
from skep.domain.rows.objects import Service
from skep.domain.rows.problems import Problem, port_cause
from skep.domain.spec.service import PortMode
from skep.domain.wire_text import ALL_PORTS, split_subject
from skep.manager.dispatcher.core.nodes import node_name
from skep.manager.store.core.tables import View

# Netproxies that lose their manager connect to another one within a second or two.
SILENT_GRACE_S = 6.0
# Managers report every second; a report expires after three missed ones.
REPORT_VALID_S = 3.0


@dataclass(slots=True)
class _Report:
    at: float
    versions: dict[NodeId, int]
    errors: dict[NodeId, tuple[str, ...]]
    _by_subject: dict[str, dict[NodeId, list[str]]] | None = None

    def errors_about(self, subject: str) -> dict[NodeId, list[str]]:
        """Return the errors that start with this subject, without it. They are indexed on first
        use, since a list of services asks once for each."""
        if self._by_subject is None:
            self._by_subject = {}
            for node_id, errors in self.errors.items():
                for about, text in map(split_subject, errors):
                    if text:
                        self._by_subject.setdefault(about, {}).setdefault(node_id, []).append(text)
        return self._by_subject.get(subject, {})


@dataclass(frozen=True, slots=True)
class _Applied:
    """The newest version that all netproxies have applied, the nodes without a netproxy, and from
    when to when that is so."""

    nodes: Sequence[NodeId]
    since: float
    until: float
    version: float
    silent: frozenset[NodeId]


@dataclass(slots=True)
class DrainWatch:
    """The version that each netproxy has applied, from the newest report of each manager. If two
    managers report the same netproxy because it has just reconnected, the lower version counts."""

    started: float
    _reports: dict[NodeId, _Report] = field(default_factory=dict)
    _reported_at: dict[NodeId, float] = field(default_factory=dict)
    _applied: _Applied | None = None

    def reported(
        self, now: float, manager_id: NodeId, netproxies: Iterable[NetproxyProgress]
    ) -> None:
        """Replace a manager's report about the netproxies connected to it."""
        netproxies = tuple(netproxies)
        versions: dict[NodeId, int] = {}
        for each in netproxies:
            if each.is_connected:
                # Two netproxies may have the same id for a while.
                versions[each.node_id] = min(each.version, versions.get(each.node_id, each.version))
        errors = {n.node_id: n.errors for n in netproxies if n.is_connected and n.errors}
        self._reports[manager_id] = _Report(now, versions, errors)
        for node_id in versions:
            self._reported_at[node_id] = now
        self._applied = None

    def applied_everywhere(self, now: float, nodes: Sequence[NodeId], version: int) -> bool:
        """Whether every live netproxy has applied `version`. Besides those of `nodes`, all
        reported netproxies count, since one may connect before its node's worker has registered."""
        return version <= self._applied_by(now, nodes).version

    def _applied_by(self, now: float, nodes: Sequence[NodeId]) -> _Applied:
        """While nodes and reports are the same, this is as quick for a thousand netproxies as for
        one."""
        applied = self._applied
        if (
            applied is None
            or applied.nodes is not nodes
            or not applied.since <= now < applied.until
        ):
            applied = self._applied = self._find_applied(now, nodes)
        return applied

    def _find_applied(self, now: float, nodes: Sequence[NodeId]) -> _Applied:
        known = self.versions(now)
        missing = [n for n in nodes if n not in known]
        awaited = [n for n in missing if not self._is_given_up(now, n)]
        # The answer may change when a report expires, or a netproxy is given up.
        ends = [report.at + REPORT_VALID_S for report in self._reports.values()]
        ends += [self._reported_at.get(n, self.started) + SILENT_GRACE_S for n in awaited]
        until = min((end for end in ends if end >= now), default=math.inf)
        version = -1 if awaited else min(known.values(), default=math.inf)
        return _Applied(nodes, now, until, version, frozenset(missing).difference(awaited))

    def versions(self, now: float) -> dict[NodeId, int]:
        """The version that each reported netproxy has applied."""
        found: dict[NodeId, int] = {}
        for report in self._reports.values():
            if now <= report.at + REPORT_VALID_S:
                for node_id, version in report.versions.items():
                    found[node_id] = min(version, found.get(node_id, version))
        return found

    def silent(self, now: float, nodes: Sequence[NodeId]) -> frozenset[NodeId]:
        """The nodes whose netproxy hasn't been reported by any manager for a while."""
        return self._applied_by(now, nodes).silent

    def errors_about(self, now: float, about: str) -> dict[NodeId, tuple[str, ...]]:
        """Errors of netproxies in applying a service, by node; with `ALL_PORTS`, in applying any
        published port."""
        found: dict[NodeId, tuple[str, ...]] = {}
        for report in self._reports.values():
            if now <= report.at + REPORT_VALID_S:
                for node_id, errors in report.errors_about(about).items():
                    found[node_id] = tuple(errors)
        return found

    def _is_given_up(self, now: float, node_id: NodeId) -> bool:
        return now > self._reported_at.get(node_id, self.started) + SILENT_GRACE_S


SILENT = "its netproxy is connected to no manager, so that published ports may not answer there"


def port_problems(
    view: View, drain: DrainWatch, now: float, service_name: str, nodes: Sequence[NodeId]
) -> tuple[Problem, ...]:
    """The problems of a service, each with its node's name. `nodes` are those that should have a
    netproxy."""
    service = view.named(Service, service_name)
    found = [*drain.errors_about(now, service_name).items()]
    if service is not None and service.spec.ports:
        found += [
            (node_id, errors)
            for node_id, errors in (
                *drain.errors_about(now, ALL_PORTS).items(),
                *((node_id, (SILENT,)) for node_id in drain.silent(now, nodes)),
            )
            if _is_published_on(view, service, node_id)
        ]
    named = sorted((node_name(view, id_), error) for id_, errors in found for error in errors)
    return tuple(_problem(node, error) for node, error in named)


def _problem(node: str, error: str) -> Problem:
    cause = port_cause(error)
    facts = (("node", node), *cause.facts)
    return Problem(cause=replace(cause, facts=facts), text=error)


def _is_published_on(view: View, service: Service, node_id: NodeId) -> bool:
    """Whether a node should answer for the service. A host-mode port is open only on nodes with
    a task."""
    ports = service.spec.ports
    return any(port.mode is PortMode.INGRESS for port in ports) or any(
        task.node_id == node_id and not task.is_terminal
        for task in view.tasks_of_service(service.id)
    )
