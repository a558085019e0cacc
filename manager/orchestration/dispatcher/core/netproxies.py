"""What the leader knows about the cluster's netproxies, from the managers that serve them.

A manager sends its list of netproxies only when that has changed. Every report says which of them
are behind, so the work for a report is proportional to the changes in flight.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import NamedTuple

from skep.domain.base import NodeId
from skep.domain.messages.managers import AppliedVersion, EndpointProgress, NetproxyProgress
from skep.domain.messages.netproxy_errors import NetproxyError

# A manager may go silent a second after its last report. Its netproxies notice that after 6 s, and
# connect to another one within a second.
SILENT_GRACE_S = 8.0
# Managers report every second; a report expires after three missed ones.
REPORT_VALID_S = 3.0
# A netproxy normally applies a change within a second, and waits at most 5 s for its DNS server and
# 3 s for its router.
LATE_S = 10.0


class Versions(NamedTuple):
    """The version that a netproxy has applied completely, and the one apart from its router."""

    complete: int
    plane: int


class _Moment(NamedTuple):
    at: float
    version: int


@dataclass(frozen=True)
class _Listing:
    """One manager's list of netproxies."""

    version: int
    netproxies: tuple[NetproxyProgress, ...]

    @cached_property
    def node_ids(self) -> Mapping[NodeId, None]:
        return dict.fromkeys(item.node_id for item in self.netproxies)

    @cached_property
    def errors(self) -> Mapping[str | None, Mapping[NodeId, list[NetproxyError]]]:
        """The errors by service name, or None for all published ports, and then by node."""
        errors: dict[str | None, dict[NodeId, list[NetproxyError]]] = {}
        for item in self.netproxies:
            for error in item.errors:
                subject = None if error.affects_all_ports else error.service_name
                errors.setdefault(subject, {}).setdefault(item.node_id, []).append(error)
        return errors


@dataclass(slots=True)
class _Report:
    """A manager's latest report.

    Attributes:
        awaited: For each netproxy that is behind, a version that it lacks, and since when. The key
            is None for the manager itself, and therefore for all of its netproxies.
    """

    at: float
    listing: _Listing
    version: int
    behind: dict[NodeId, Versions]
    awaited: dict[NodeId | None, _Moment] = field(default_factory=dict)
    late: frozenset[NodeId] = frozenset()
    lowest_version: int = field(init=False)

    def __post_init__(self) -> None:
        self.lowest_version = min((self.version, *(item.complete for item in self.behind.values())))

    def version_of(self, node_id: NodeId) -> int:
        return self.behind[node_id].complete if node_id in self.behind else self.version

    def find_late(self, previous: Mapping[NodeId | None, _Moment], latest: int) -> None:
        for key in (None, *self.behind):
            version = self.version if key is None else self.version_of(key)
            moment = previous.get(key)
            if moment is not None and version < moment.version:
                self.awaited[key] = moment
            elif version < latest:
                self.awaited[key] = _Moment(self.at, latest)
        late = [key for key, moment in self.awaited.items() if self.at - moment.at >= LATE_S]
        self.late = frozenset(self.listing.node_ids if None in late else filter(None, late))


class _Absent(NamedTuple):
    """The `nodes` that no manager reports. This is valid until a list changes, or `until`."""

    nodes: Sequence[NodeId]
    until: float
    reconnecting: dict[NodeId, Versions]
    silent: frozenset[NodeId]


class NetproxyTracker:
    """The state of each netproxy during one term, which began at `started_at`.

    If two managers report a netproxy because it has just reconnected, the lower version counts.
    Where a method takes `nodes`, they are the nodes that should have a netproxy. Pass the same
    object until they change.
    """

    def __init__(self, started_at: float) -> None:
        self._never_seen = _Moment(started_at, 0)
        self._reports: dict[NodeId, _Report] = {}
        self._last_seen: dict[NodeId, _Moment] = {}
        self._absent: _Absent | None = None

    def reported(
        self,
        now: float,
        manager_id: NodeId,
        progress: EndpointProgress | None,
        netproxies: tuple[NetproxyProgress, ...],
        latest: int,
    ) -> int:
        """Replace a manager's previous report. `latest` is the version of the last change.

        Returns:
            The version of the manager's list, or 0 if the report was ignored because the list that
                it omits is unknown.
        """
        progress = progress or _read_versions(netproxies)
        previous = self._get_reports(now).get(manager_id)
        if not progress.is_list_omitted:
            listing = _Listing(progress.list_version, netproxies)
            self._retire(now, manager_id)
        elif previous is not None and previous.listing.version == progress.list_version:
            listing = previous.listing
        else:
            return 0
        behind: dict[NodeId, Versions] = {}
        for item in progress.behind:
            versions = Versions(item.version, max(item.version, item.plane_version))
            # Two netproxies may briefly have the same node ID.
            behind[item.node_id] = Versions(*map(min, versions, behind.get(item.node_id, versions)))
        report = self._reports[manager_id] = _Report(now, listing, progress.version, behind)
        report.find_late({} if previous is None else previous.awaited, latest)
        return listing.version

    def _get_reports(self, now: float) -> Mapping[NodeId, _Report]:
        for manager_id, report in tuple(self._reports.items()):
            if now > report.at + REPORT_VALID_S:
                self._retire(now, manager_id)
        return self._reports

    def _retire(self, now: float, manager_id: NodeId) -> None:
        """Remove a manager's report, and remember its netproxies for the grace period."""
        self._absent = None
        if (report := self._reports.pop(manager_id, None)) is not None:
            recent = self._last_seen.items()
            self._last_seen = {key: seen for key, seen in recent if now <= seen.at + SILENT_GRACE_S}
            for node_id in report.listing.node_ids:
                seen = _Moment(report.at, report.version_of(node_id))
                self._last_seen[node_id] = max(seen, self._last_seen.get(node_id, seen))

    def iter_connected(self, now: float, manager_id: str = "") -> Iterator[NetproxyProgress]:
        """Yield the netproxies of all managers, or of one. Use `version_of` for their versions."""
        for key, report in tuple(self._get_reports(now).items()):
            if manager_id in ("", key):
                yield from report.listing.netproxies

    def version_of(self, now: float, node_id: NodeId) -> int:
        """Return the version that a node has applied, or 0 if its netproxy is not connected."""
        reports = self._get_reports(now).values()
        return min(
            (item.version_of(node_id) for item in reports if node_id in item.listing.node_ids),
            default=0,
        )

    def find_lowest_version(self, now: float) -> float:
        """Return the version that all connected netproxies have applied. It may be infinite."""
        reports = self._get_reports(now).values()
        versions = (report.lowest_version for report in reports if report.listing.netproxies)
        return min(versions, default=math.inf)

    def iter_behind(
        self, now: float, nodes: Sequence[NodeId], version: int
    ) -> Iterator[tuple[NodeId, Versions]]:
        """Yield the live netproxies that may not have applied `version`, with their own versions.

        A netproxy counts even if it is not among `nodes`, because it may connect before its node's
        agent. It also counts for `SILENT_GRACE_S` after it has disconnected, whatever its version,
        because it may have restarted with an older state.
        """
        for report in tuple(self._get_reports(now).values()):
            if report.lowest_version < version:
                node_ids = report.listing.node_ids if report.version < version else report.behind
                current = Versions(report.version, report.version)
                for node_id in node_ids:
                    if (versions := report.behind.get(node_id, current)).complete < version:
                        yield node_id, versions
        yield from self._find_absent(now, nodes).reconnecting.items()

    def list_silent(self, now: float, nodes: Sequence[NodeId]) -> frozenset[NodeId]:
        """Return the nodes that have had no connected netproxy for `SILENT_GRACE_S`."""
        return self._find_absent(now, nodes).silent

    def list_late(self, now: float) -> frozenset[NodeId]:
        """Return the connected nodes that have not applied a change within `LATE_S`."""
        return frozenset[NodeId]().union(*(item.late for item in self._get_reports(now).values()))

    def _find_absent(self, now: float, nodes: Sequence[NodeId]) -> _Absent:
        reports, absent = self._get_reports(now).values(), self._absent
        if absent is None or absent.nodes is not nodes or now > absent.until:
            missing = set(nodes).difference(*(report.listing.node_ids for report in reports))
            seen = ((key, self._last_seen.get(key, self._never_seen)) for key in sorted(missing))
            recent = {key: item for key, item in seen if now <= item.at + SILENT_GRACE_S}
            until = min((item.at + SILENT_GRACE_S for item in recent.values()), default=math.inf)
            versions = {key: Versions(item.version, 0) for key, item in recent.items()}
            absent = _Absent(nodes, until, versions, frozenset(missing.difference(recent)))
            self._absent = absent
        return absent

    def errors_about(
        self, now: float, service_name: str | None
    ) -> dict[NodeId, tuple[NetproxyError, ...]]:
        """Return the errors that netproxies reported for a service, by node.

        Pass None for errors that affect every published port.
        """
        return {
            node_id: tuple(errors)
            for report in self._get_reports(now).values()
            for node_id, errors in report.listing.errors.get(service_name, {}).items()
        }


def _read_versions(netproxies: tuple[NetproxyProgress, ...]) -> EndpointProgress:
    """Convert the report of a 0.4.0 manager, which lists the version of every netproxy."""
    version = max((item.version for item in netproxies), default=0)
    behind = (item for item in netproxies if item.version < version)
    return EndpointProgress(
        version=version,
        behind=tuple(AppliedVersion(node_id=item.node_id, version=item.version) for item in behind),
    )
