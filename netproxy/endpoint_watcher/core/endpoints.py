"""Tracks the endpoints this node has received and the version the data plane has applied.

Once a node acknowledges a version, the manager may stop tasks that are no longer in it. The node
therefore acknowledges only versions that the data plane has confirmed, which may be older than the
latest one received.

If an incremental update does not start at the current version, an update was missed, so the stream
is reopened to request the full state. A manager that lags behind this node is avoided for a while,
because going back to its version would send new connections to stopped tasks.
"""

from __future__ import annotations

from dataclasses import dataclass
from operator import is_not

from skep.domain.base import NetworkId, NodeId, ServiceId
from skep.domain.messages.endpoints import EndpointUpdate, NetworkEntry, NodeEntry, ServiceEndpoints
from skep.domain.messages.netproxy_errors import NetproxyError
from skep.domain.rows.positions import StatePosition
from skep.netproxy.core.deltamap import DeltaMap
from skep.netproxy.core.snapshot import ClusterSnapshot
from skep.runtime.backoff import backoff_delay

# 200,000 endpoints take about 16 MiB, so a larger update indicates a bug.
UPDATE_LIMIT_BYTES = 32 * 1024 * 1024
# Managers normally lag by milliseconds. If one is still behind after this long, the cluster was
# restored from a backup, and its older state is accepted.
BEHIND_LIMIT_S = 10.0
# A busy port is usually held by the previous netproxy process, so retry quickly at first.
FIRST_RETRY_S = 0.1
LONGEST_RETRY_S = 5.0


@dataclass(frozen=True, slots=True)
class StateLoaded:
    """The state loaded from disk. The version is 0 if there was none."""

    version: int
    services: tuple[ServiceEndpoints, ...] = ()
    nodes: tuple[NodeEntry, ...] = ()
    networks: tuple[NetworkEntry, ...] = ()


@dataclass(frozen=True, slots=True)
class StreamOpened:
    """The stream to a manager was opened."""


@dataclass(frozen=True, slots=True)
class StreamLost:
    """The stream to the manager was lost."""


@dataclass(frozen=True, slots=True)
class UpdateReceived:
    """An update frame arrived on the stream."""

    now: float
    update: EndpointUpdate
    size_bytes: int


@dataclass(frozen=True, slots=True)
class PlaneApplied:
    """The result of an `Apply` effect.

    If `is_applied` is false, new connections may still reach tasks that are not in this version, so
    it must not be acknowledged. With `is_router_paused`, that is true only of the ingress router.
    """

    now: float
    version: int
    errors: tuple[NetproxyError, ...] = ()
    is_applied: bool = True
    is_router_paused: bool = False


@dataclass(frozen=True, slots=True)
class RetryReached:
    """The retry timer fired, a network check detected drift, or a data path changed."""


Event = StateLoaded | StreamOpened | StreamLost | UpdateReceived | PlaneApplied | RetryReached


@dataclass(frozen=True, slots=True)
class SendFollow:
    """Request updates since `applied_version`; 0 requests the full state."""

    applied_version: int


@dataclass(frozen=True, slots=True)
class SendApplied:
    """Acknowledge a version. See `NetproxyApplied`."""

    version: int
    errors: tuple[NetproxyError, ...] = ()
    plane_version: int = 0


@dataclass(frozen=True, slots=True)
class Apply:
    """Apply the snapshot to the data plane, and report the result as `PlaneApplied`."""

    snapshot: ClusterSnapshot


@dataclass(frozen=True, slots=True)
class Save:
    """Write the current endpoints to disk."""


@dataclass(frozen=True, slots=True)
class SetRetry:
    """Send `RetryReached` at this time."""

    at: float


@dataclass(frozen=True, slots=True)
class Reconnect:
    """Close this stream and open another."""

    reason: str


Effect = SendFollow | SendApplied | Apply | Save | SetRetry | Reconnect


class EndpointTable:
    """State machine for receiving, applying and acknowledging endpoint updates.

    `held` is the latest fully received snapshot, and `position` identifies its state.
    `applied_version` is the latest version that the data plane has confirmed.
    """

    def __init__(self) -> None:
        self.held = ClusterSnapshot()
        self.position = StatePosition()
        self.applied_version = 0
        self.errors: tuple[NetproxyError, ...] = ()
        self._services: DeltaMap[ServiceId, ServiceEndpoints] = DeltaMap()
        self._nodes: DeltaMap[NodeId, NodeEntry] = DeltaMap()
        self._networks: DeltaMap[NetworkId, NetworkEntry] = DeltaMap()
        self._applying: int | None = None
        self._is_dirty = False  # another apply is due after the current one
        self._has_started = False  # at least one apply has been issued
        self._is_behind = False  # the last apply failed, or left out the router
        self._plane_version = self._requested_version = 0
        self._failures = 0
        self._partial: list[EndpointUpdate] = []
        self._partial_bytes = 0
        self._is_connected = False
        self.needs_full_sync = False
        self._acknowledged: SendApplied | None = None
        self._behind_since: float | None = None

    def step(self, event: Event) -> list[Effect]:
        """Handle an event and return the resulting effects."""
        match event:
            case StateLoaded(version, services, nodes, networks):
                self._services = DeltaMap((service.service_id, service) for service in services)
                self._nodes = DeltaMap((node.node_id, node) for node in nodes)
                self._networks = DeltaMap((network.network_id, network) for network in networks)
                self.held = ClusterSnapshot(version, self._services, self._nodes, self._networks)
                # Without saved state, leave the previous process's configuration in place until a
                # manager sends the endpoints.
                return self._apply() if version else []
            case StreamOpened():
                return self._on_opened()
            case StreamLost():
                self._disconnect()
                return []
            case UpdateReceived(now, update, size_bytes):
                return self._on_update(now, update, size_bytes)
            case PlaneApplied():
                return self._on_applied(event)
            case RetryReached():
                return self._request_apply()

    def _on_opened(self) -> list[Effect]:
        self._disconnect()
        self._is_connected = True
        # Incremental updates start from the applied version but are merged into `held`.
        can_continue = self.applied_version == self.held.version and not self.needs_full_sync
        version = self.applied_version if can_continue else 0
        self._acknowledged, self._requested_version = SendApplied(version), version
        effects: list[Effect] = [SendFollow(version)]
        if version and self.errors:
            effects += self._acknowledge()
        return effects

    def _disconnect(self) -> None:
        self._is_connected = False
        self._acknowledged = None
        self._partial, self._partial_bytes = [], 0

    def _on_update(self, now: float, update: EndpointUpdate, size_bytes: int) -> list[Effect]:
        if not self._is_connected:
            return []  # The frame was in flight when the stream closed.
        if self._partial and _step_of(self._partial[0]) != _step_of(update):
            return self._reconnect(
                f"received a frame of version {update.version} in the middle of another update"
            )
        self._partial_bytes += size_bytes
        if self._partial_bytes > UPDATE_LIMIT_BYTES:
            return self._reconnect(
                f"update to version {update.version} exceeds {UPDATE_LIMIT_BYTES} bytes"
            )
        self._partial.append(update)
        if update.is_partial:
            return []
        frames, self._partial, self._partial_bytes = self._partial, [], 0
        return self._replace(now, frames) if update.is_complete else self._increment(frames)

    def _reconnect(self, reason: str, *, full_sync: bool = True) -> list[Effect]:
        self.needs_full_sync |= full_sync
        self._disconnect()
        return [Reconnect(reason)]

    def _replace(self, now: float, frames: list[EndpointUpdate]) -> list[Effect]:
        version = frames[-1].version
        if version < self.held.version:
            if self._behind_since is None:
                self._behind_since = now
            if now - self._behind_since < BEHIND_LIMIT_S:
                reason = (
                    f"manager is at version {version}, behind local version {self.held.version}"
                )
                return self._reconnect(reason, full_sync=False)
            self.applied_version = self._plane_version = 0
        if version == self._requested_version:
            self._acknowledged = None  # The manager has distrusted the version in the request.
        self._behind_since = None
        self.needs_full_sync = False
        # Unchanged entries keep their objects; see `deltamap.changed`.
        everything = EndpointUpdate(
            from_version=0,
            version=version,
            removed_services=tuple(self._services),
            removed_nodes=tuple(self._nodes),
            removed_networks=tuple(self._networks),
        )
        return self._store([everything, *frames])

    def _increment(self, frames: list[EndpointUpdate]) -> list[Effect]:
        from_version, version = frames[-1].from_version, frames[-1].version
        if from_version != self.held.version:
            return self._reconnect(
                f"update starts at version {from_version}, but the local version is "
                f"{self.held.version}"
            )
        if version < from_version:
            return self._reconnect(
                f"update goes backward, from version {from_version} to {version}"
            )
        self._behind_since = None
        for changes in (item for frame in frames for item in frame.changes):
            if changes.service_id not in self._services:
                return self._reconnect(f"update changes the unknown service {changes.service_id}")
        return self._store(frames)

    def _store(self, frames: list[EndpointUpdate]) -> list[Effect]:
        version = frames[-1].version
        self.position = frames[-1].position or self.position
        is_changed = self._merge(frames)
        self.held = ClusterSnapshot(version, self._services, self._nodes, self._networks)
        if is_changed or not self._has_started:
            return [*self._request_apply(), Save()]
        if self._applying is None and not self._is_behind:
            self.applied_version = version
        return [] if frames[-1].is_keepalive else self._acknowledge()

    def _merge(self, frames: list[EndpointUpdate]) -> bool:
        """Merge frames into the entries, and return whether any entry changed."""
        services: dict[ServiceId, ServiceEndpoints | None] = {}
        nodes: dict[NodeId, NodeEntry | None] = {}
        networks: dict[NetworkId, NetworkEntry | None] = {}
        for frame in frames:
            services.update(dict.fromkeys(frame.removed_services))
            nodes.update(dict.fromkeys(frame.removed_nodes))
            networks.update(dict.fromkeys(frame.removed_networks))
            services.update((item.service_id, item) for item in frame.services)
            nodes.update((item.node_id, item) for item in frame.nodes)
            networks.update((item.network_id, item) for item in frame.networks)
            for item in () if frame.is_complete else frame.changes:
                services[item.service_id] = item.apply_to(self._services[item.service_id])
        before = self._services, self._nodes, self._networks
        self._services = self._services.with_changes(services)
        self._nodes = self._nodes.with_changes(nodes)
        self._networks = self._networks.with_changes(networks)
        return any(map(is_not, before, (self._services, self._nodes, self._networks)))

    def _request_apply(self) -> list[Effect]:
        """Apply `held` now, or after the apply that is in progress."""
        self._is_dirty = True
        return self._apply() if self._applying is None else []

    def _apply(self) -> list[Effect]:
        assert self._applying is None
        self._has_started = True
        self._applying = self.held.version
        self._is_dirty = False
        return [Apply(self.held)]

    def _on_applied(self, event: PlaneApplied) -> list[Effect]:
        assert self._applying == event.version, (self._applying, event.version)
        self._applying = None
        self._is_behind = event.is_router_paused or not event.is_applied
        # Also acknowledge any empty updates that arrived in the meantime.
        version = event.version if self._is_dirty else self.held.version
        if version > self.held.version:
            version = 0  # A restored cluster has replaced the state during the apply.
        if not self._is_behind:
            self.applied_version, self._plane_version = version, 0
        elif event.is_applied:
            self._plane_version = version
        self.errors = event.errors
        effects = self._acknowledge()
        if self._is_dirty:
            return effects + self._apply()
        if not event.errors:
            self._failures = 0
            return effects
        retry_s = backoff_delay(self._failures, FIRST_RETRY_S, LONGEST_RETRY_S)
        self._failures += 1
        return [*effects, SetRetry(event.now + retry_s)]

    def _acknowledge(self) -> list[Effect]:
        current = SendApplied(self.applied_version, self.errors, self._plane_version)
        if not self._is_connected or current in (self._acknowledged, SendApplied(0)):
            return []
        self._acknowledged = current
        return [current]

    def check_invariants(self) -> None:
        """Assert internal consistency. Tests call this after every step."""
        assert self.applied_version <= self.held.version, (self.applied_version, self.held.version)
        assert self._services == self.held.services
        assert not self._is_dirty or self._applying is not None, (
            "pending change is not being applied"
        )
        assert self._partial_bytes <= UPDATE_LIMIT_BYTES
        assert self._is_connected or not self._partial


def _step_of(update: EndpointUpdate) -> tuple[int, int, bool]:
    return update.from_version, update.version, update.is_complete
