"""Which endpoints this node holds, and which of them the data plane has applied.

A manager that reads "version 12 is applied here" lets tasks stop that version 12 no longer names.
So only versions that the data plane has confirmed are acknowledged, which may be older than the
one that is held.

An update that doesn't start exactly at the held version means that one was missed: the stream is
opened again, and everything requested. A manager that lags behind this node is left for another one
for a while, since going back would send new connections to stopped tasks.
"""

from __future__ import annotations

from dataclasses import dataclass

from skep.domain.base import NetworkId, NodeId, ServiceId
from skep.domain.messages.endpoints import EndpointUpdate, NetworkEntry, NodeEntry, ServiceEndpoints
from skep.netproxy.core.deltamap import DeltaMap
from skep.netproxy.core.snapshot import ClusterSnapshot
from skep.runtime.backoff import backoff_delay

# 200,000 endpoints take about 16 MiB. More than this is a mistake.
UPDATE_LIMIT_BYTES = 32 * 1024 * 1024
# Managers differ by milliseconds. One that is still behind after this time belongs to a cluster
# that was restored from an older state, which then counts.
BEHIND_LIMIT_S = 10.0
# A port is mostly taken by the process that this one replaces, so the first retry is soon.
FIRST_RETRY_S = 0.1
LONGEST_RETRY_S = 5.0


@dataclass(frozen=True, slots=True)
class StateLoaded:
    """The state that was on disk; version 0 if there was none."""

    version: int
    services: tuple[ServiceEndpoints, ...] = ()
    nodes: tuple[NodeEntry, ...] = ()
    networks: tuple[NetworkEntry, ...] = ()


@dataclass(frozen=True, slots=True)
class StreamOpened:
    """A manager is connected."""


@dataclass(frozen=True, slots=True)
class StreamLost:
    """No manager is connected any more."""


@dataclass(frozen=True, slots=True)
class UpdateReceived:
    """One frame of the stream, and its size."""

    now: float
    update: EndpointUpdate
    size_bytes: int


@dataclass(frozen=True, slots=True)
class PlaneApplied:
    """The result of an `Apply`. If not `is_applied`, new connections may still reach tasks that the
    version doesn't name, so it must not be acknowledged."""

    now: float
    version: int
    errors: tuple[str, ...] = ()
    is_applied: bool = True


@dataclass(frozen=True, slots=True)
class RetryReached:
    """The time to apply again has come, or a check of the network has found a difference."""


Event = StateLoaded | StreamOpened | StreamLost | UpdateReceived | PlaneApplied | RetryReached


@dataclass(frozen=True, slots=True)
class SendFollow:
    """Begin the stream; 0 requests everything."""

    applied_version: int


@dataclass(frozen=True, slots=True)
class SendApplied:
    """Acknowledge a version."""

    version: int
    errors: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class Apply:
    """Have the data plane apply this; answered by `PlaneApplied`."""

    snapshot: ClusterSnapshot


@dataclass(frozen=True, slots=True)
class Save:
    """Write the held endpoints to disk."""


@dataclass(frozen=True, slots=True)
class SetRetry:
    """Send `RetryReached` at this time."""

    at: float


@dataclass(frozen=True, slots=True)
class Cut:
    """Close this stream and open another."""

    why: str


Effect = SendFollow | SendApplied | Apply | Save | SetRetry | Cut


class EndpointTable:
    """`held` is the last complete update, `applied_version` what the data plane has confirmed."""

    def __init__(self) -> None:
        self.held = ClusterSnapshot()
        self.applied_version = 0
        self.errors: tuple[str, ...] = ()
        self._services: DeltaMap[ServiceId, ServiceEndpoints] = DeltaMap()  # those of `held`
        self._applying: int | None = None
        self._is_dirty = False  # `held` differs from what the data plane was last given
        self._has_begun = False  # the data plane was given something
        self._is_behind = False  # the last apply has failed
        self._failures = 0
        self._partial: list[EndpointUpdate] = []
        self._partial_bytes = 0
        self._is_connected = False
        self._needs_everything = False
        self._acknowledged: tuple[int, tuple[str, ...]] | None = None
        self._behind_since: float | None = None

    def step(self, event: Event) -> list[Effect]:
        """Handle an event."""
        match event:
            case StateLoaded(version, services, nodes, networks):
                self._services = DeltaMap((each.service_id, each) for each in services)
                self.held = ClusterSnapshot(
                    version,
                    self._services,
                    {node.node_id: node for node in nodes},
                    {network.network_id: network for network in networks},
                )
                # Without a saved state, what an earlier process has applied stays as it is until a
                # manager has sent the endpoints.
                return self._apply() if version else []
            case StreamOpened():
                return self._opened()
            case StreamLost():
                self._disconnect()
                return []
            case UpdateReceived(now, update, size_bytes):
                return self._received(now, update, size_bytes)
            case PlaneApplied():
                return self._applied(event)
            case RetryReached():
                return self._apply() if self._applying is None else []

    def _opened(self) -> list[Effect]:
        self._disconnect()
        self._is_connected = True
        # An increment starts at the applied version, but is added to the held one.
        can_continue = self.applied_version == self.held.version and not self._needs_everything
        version = self.applied_version if can_continue else 0
        self._acknowledged = (version, ())
        effects: list[Effect] = [SendFollow(version)]
        if version and self.errors:
            effects += self._acknowledge()
        return effects

    def _disconnect(self) -> None:
        self._is_connected = False
        self._acknowledged = None
        self._partial, self._partial_bytes = [], 0

    def _received(self, now: float, update: EndpointUpdate, size_bytes: int) -> list[Effect]:
        if not self._is_connected:
            return []  # It was on its way when the stream was closed.
        if self._partial and _step_of(self._partial[0]) != _step_of(update):
            return self._cut(f"a frame of version {update.version} amid another step")
        self._partial_bytes += size_bytes
        if self._partial_bytes > UPDATE_LIMIT_BYTES:
            return self._cut(f"version {update.version} is over {UPDATE_LIMIT_BYTES} bytes")
        self._partial.append(update)
        if update.is_partial:
            return []
        frames, self._partial, self._partial_bytes = self._partial, [], 0
        return self._replace(now, frames) if update.is_complete else self._increment(frames)

    def _cut(self, why: str, *, needs_everything: bool = True) -> list[Effect]:
        self._needs_everything |= needs_everything
        self._disconnect()
        return [Cut(why)]

    def _replace(self, now: float, frames: list[EndpointUpdate]) -> list[Effect]:
        version = frames[-1].version
        if version < self.held.version:
            if self._behind_since is None:
                self._behind_since = now
            if now - self._behind_since < BEHIND_LIMIT_S:
                why = f"the manager is at {version}, behind {self.held.version}"
                return self._cut(why, needs_everything=False)
            self.applied_version = 0
        self._behind_since = None
        self._needs_everything = False
        services = {each.service_id: each for frame in frames for each in frame.services}
        nodes = {each.node_id: each for frame in frames for each in frame.nodes}
        networks = {each.network_id: each for frame in frames for each in frame.networks}
        # Unchanged services stay the same objects: see `changed`.
        for service_id, service in self._services.items():
            if services.get(service_id) == service:
                services[service_id] = service
        return self._hold(version, DeltaMap(services), nodes, networks)

    def _increment(self, frames: list[EndpointUpdate]) -> list[Effect]:
        from_version, version = frames[-1].from_version, frames[-1].version
        if from_version != self.held.version:
            return self._cut(f"a step from {from_version}, but {self.held.version} is held")
        if version < from_version:
            return self._cut(f"a step back, from {from_version} to {version}")
        self._behind_since = None
        services: dict[ServiceId, ServiceEndpoints | None] = {}
        nodes, networks = dict(self.held.nodes), dict(self.held.networks)
        for frame in frames:
            services.update(dict.fromkeys(frame.removed_services))
            for node_id in frame.removed_nodes:
                nodes.pop(node_id, None)
            for network_id in frame.removed_networks:
                networks.pop(network_id, None)
            services.update((each.service_id, each) for each in frame.services)
            nodes.update((each.node_id, each) for each in frame.nodes)
            networks.update((each.network_id, each) for each in frame.networks)
        return self._hold(version, self._services.after(services), nodes, networks)

    def _hold(
        self,
        version: int,
        services: DeltaMap[ServiceId, ServiceEndpoints],
        nodes: dict[NodeId, NodeEntry],
        networks: dict[NetworkId, NetworkEntry],
    ) -> list[Effect]:
        is_same = services is self._services or services == self._services
        is_same = is_same and (nodes, networks) == (self.held.nodes, self.held.networks)
        self._services = services
        self.held = ClusterSnapshot(version, services, nodes, networks)
        if not is_same or not self._has_begun:
            self._is_dirty = True
            applied: list[Effect] = self._apply() if self._applying is None else []
            return [*applied, Save()]
        if self._applying is None and not self._is_behind:
            # There is nothing to apply.
            self.applied_version = version
        return self._acknowledge()

    def _apply(self) -> list[Effect]:
        assert self._applying is None
        self._has_begun = True
        self._applying = self.held.version
        self._is_dirty = False
        return [Apply(self.held)]

    def _applied(self, event: PlaneApplied) -> list[Effect]:
        assert self._applying == event.version, (self._applying, event.version)
        self._applying = None
        self._is_behind = not event.is_applied
        if event.is_applied:
            # Later versions that changed nothing are applied with it.
            self.applied_version = event.version if self._is_dirty else self.held.version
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
        current = (self.applied_version, self.errors)
        if not self._is_connected or current in (self._acknowledged, (0, ())):
            return []
        self._acknowledged = current
        return [SendApplied(*current)]

    def check_invariants(self) -> None:
        """Called by tests after every step."""
        assert self.applied_version <= self.held.version, (self.applied_version, self.held.version)
        assert self._services == self.held.services
        assert not self._is_dirty or self._applying is not None, "a change that is never applied"
        assert self._applying is None or self._applying <= self.held.version
        assert self._partial_bytes <= UPDATE_LIMIT_BYTES
        assert self._is_connected or not self._partial


def _step_of(update: EndpointUpdate) -> tuple[int, int, bool]:
    return update.from_version, update.version, update.is_complete
