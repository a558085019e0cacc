"""Tracks the state of a node's paths, and selects a bounded number of them for each round.

The nodes form a ring in ID order. Each round probes the next two working peers, so every node is
watched, and one other peer in rotation, so every pair is eventually covered. A path that behaves
unexpectedly, or that leads to a suspect, is probed in every round until its state is decided.
So is a path that has recently lost a probe, until `quality` has decided whether it is lossy.
Firewalls often limit the rate of pings, so lost pings only raise the doubt, and connection attempts
decide it wherever they work.

Decisions count rounds instead of seconds, and responses are collected before a round is judged. A
stalled process therefore only delays a decision.
"""

from __future__ import annotations

import itertools
from collections.abc import Collection, Iterable, Iterator, Mapping, Set
from dataclasses import dataclass, field

from skep.domain.base import NodeId
from skep.domain.rows.datapaths import PathState, PathTransport
from skep.netproxy.core.probes import PathKey, PathProbe, ProbeTarget, Response, Signal
from skep.netproxy.paths.core.quality import COUNTED_GAP_LIMIT, PathQuality

# The time between rounds, normally and while a decision is pending.
PERIOD_S, URGENT_PERIOD_S = 1.0, 0.5
WATCHED_PEERS = 2
# Limits per round. They are reached only if this node has lost most of a large cluster.
UNDECIDED_LIMIT, FAILED_LIMIT, SAMPLED_LIMIT = 64, 16, 16
WITNESS_LIMIT = 16
# The probes for a node that is suspected of loss. They all pass in 1% of cases if 25% are lost.
SUSPECT_SAMPLES = 16
# Consecutive rounds with the same result that change a path's state. A slow or lossy path gets more
# rounds before it fails.
FAILURE_ROUNDS, RECOVERY_ROUNDS = 4, 3
# A new peer needs time to learn about this node, and WireGuard retries a handshake after 5 s.
NEW_PEER_GRACE_S = 6.0
# An isolated peer in a large cluster probes each of its failed paths only about once a minute.
HEARD_VALID_S = 90.0


@dataclass(slots=True)
class Path:
    """What is known about one path."""

    target: ProbeTarget
    added_at: float
    state: PathState = PathState.UNKNOWN
    candidate: PathState = PathState.UNKNOWN
    """The result of the last `streak` rounds, if it differs from `state`."""
    streak: int = 0
    drops_pings: bool = False
    silent_since: float | None = None
    """When the first unanswered probe was judged."""
    heard_at: float | None = None
    """When the peer's last probe arrived after `silent_since`."""
    quality: PathQuality = field(default_factory=PathQuality)
    sampled_until: int = 0
    """The number of the last probe that is sent because of a suspicion of loss."""
    connecting_from: int | None = None
    """The number of the probe since which the fallbacks have been tried to measure loss."""
    connected_until: int = 0
    """The number of the last probe for which the fallbacks are assumed to work."""

    def counts_for_loss(self, response: Response) -> bool:
        """Return whether loss is currently measured with this kind of response."""
        first = self.connecting_from
        if first is not None and first <= response.number <= self.connected_until:
            return response.is_fallback
        return self.drops_pings or not response.is_fallback

    def is_received(self, now: float) -> bool:
        """Return whether the peer's probes arrive although this node's probes are unanswered."""
        return self.heard_at is not None and now - self.heard_at < HEARD_VALID_S


class PathTracker:
    """The paths of one node.

    Attributes:
        paths: All paths, in ring order.
        avoided: The paths that traffic avoids. A path stays here until a probe succeeds, even while
            its state is unknown, such as after a restart.
        pinned: Peers that are probed in every round.
    """

    def __init__(self, own_id: NodeId) -> None:
        self.paths: dict[PathKey, Path] = {}
        self.avoided: dict[PathKey, PathState] = {}
        self.pinned: Set[NodeId] = frozenset()
        self._own_id = own_id
        self._lost: Set[NodeId] = frozenset()
        self._by_address: dict[tuple[str, PathTransport], Path] = {}
        self._rings: dict[PathTransport, list[Path]] = {}
        self._undecided: dict[PathKey, Path] = {}
        # Least recently probed first.
        self._failed: dict[PathKey, Path] = {}
        self._sampled: dict[PathKey, Path] = {}
        self._probed: dict[PathKey, Path] = {}
        self._round = 0
        # Consecutive rounds in which no peer responded.
        self._silent_rounds = 0

    @property
    def transports(self) -> Collection[PathTransport]:
        """The transports that have paths."""
        return {key.transport for key in self.paths}

    @property
    def has_undecided(self) -> bool:
        """Whether a decision is pending, so the next round should follow soon."""
        return bool(self._undecided)

    @property
    def are_all_silent(self) -> bool:
        """Whether no peer responds. In a large cluster, this precedes a decision on most paths."""
        return self._silent_rounds >= FAILURE_ROUNDS and PathState.DEAD in self.avoided.values()

    def is_undecided(self, key: PathKey) -> bool:
        """Return whether a decision about a path is pending."""
        return key in self._undecided

    def list_failed(self) -> list[Path]:
        """Return the failed and then the lossy paths to nodes that are not lost, in ring order."""
        return sorted(
            self._failed.values(),
            key=lambda path: (not path.state.is_failed, self._position(path.target)),
        )

    def list_silent(self) -> Iterator[Path]:
        """Yield the paths whose probes went unanswered. Call this between `judge` and `select`."""
        return (path for path in self._probed.values() if path.silent_since is not None)

    def set_targets(self, now: float, targets: Iterable[ProbeTarget]) -> None:
        """Replace the set of paths, keeping the state of those that still exist."""
        previous, self.paths = self.paths, {}
        for target in sorted(targets, key=self._position):
            path = previous.get(target.key)
            if path is None or path.target.address != target.address:
                path = Path(target, now)
                if self.avoided.get(target.key) is PathState.LOSSY:
                    path.quality.mark_lossy()
            path.target = target
            self.paths[target.key] = path
        self._by_address = {(p.target.address, key.transport): p for key, p in self.paths.items()}
        self.avoided = {key: state for key, state in self.avoided.items() if key in self.paths}
        self._reindex()

    def set_lost(self, now: float, node_ids: Set[NodeId]) -> None:
        """Stop probing lost nodes, which have no endpoints, and start over when they return."""
        changed, self._lost = self._lost ^ node_ids, node_ids
        for path in self._find_paths(changed):
            path.state, path.streak, path.added_at = PathState.UNKNOWN, 0, now
            path.quality.skip_unanswered()
            if path.target.key not in self._probed:
                path.silent_since = None
        if changed:
            self._reindex()

    def check(self, node_ids: Iterable[NodeId]) -> None:
        """Probe the paths to some peers, starting with the next round."""
        for path in self._find_paths(node_ids):
            if path.target.key.node_id not in self._lost:
                self._undecided[path.target.key] = path

    def sample(self, node_ids: Iterable[NodeId]) -> None:
        """Send enough probes to some peers to notice packet loss."""
        for path in self._find_paths(node_ids):
            if path.target.key.node_id not in self._lost:
                path.sampled_until = path.quality.sent + SUSPECT_SAMPLES
                self._sampled[path.target.key] = path

    def find_allowance_s(self, node_id: NodeId) -> float:
        """Return the time to add to a timeout for a peer, because its path is slow or lossy."""
        return max((path.quality.allowance_s for path in self._find_paths((node_id,))), default=0.0)

    def measure(self, responses: Iterable[Response]) -> None:
        """Update the paths' loss and round-trip times. Call this before `judge`."""
        for response in responses:
            if (path := self._by_address.get(response.source)) is None:
                continue
            if response.is_fallback:
                path.connected_until = response.number + COUNTED_GAP_LIMIT
            if response.rtt_s is not None:
                path.quality.record_rtt(response.rtt_s)
            if path.counts_for_loss(response):
                path.quality.record_response(response.number)
            if path.quality.is_in_doubt and path.target.key.node_id not in self._lost:
                self._sampled[path.target.key] = path

    def judge(self, now: float, signals: Mapping[tuple[str, PathTransport], Signal]) -> None:
        """Update the paths from the signals that arrived since the last round was sent."""
        received = {
            path.target.key: signal
            for source, signal in signals.items()
            if (path := self._by_address.get(source)) is not None
        }
        for key in {**self._probed, **received}:
            path, signal = self.paths[key], received.get(key, Signal.NONE)
            if Signal.HEARD in signal and path.silent_since is not None:
                path.heard_at = now
            result = _classify(signal)
            if result is PathState.DEAD and key not in self._probed:
                continue
            if result is PathState.DEAD and Signal.UNSENT in signal:
                path.streak = 0
                path.quality.skip_unanswered()
                self._undecided.pop(key, None)
                continue
            _record_signal(now, path, signal, result)
            if result is PathState.OK and path.quality.is_lossy:
                result = PathState.LOSSY
            if key.node_id not in self._lost:
                self._advance(now, path, result)
        if any(_classify(signal) is not PathState.DEAD for signal in received.values()):
            self._silent_rounds = 0
        elif self._probed:
            self._silent_rounds += 1

    def select(self) -> list[PathProbe]:
        """Return the probes of the next round."""
        self._round += 1
        retried = list(itertools.islice(self._failed.values(), FAILED_LIMIT))
        for path in retried:
            self._failed[path.target.key] = self._failed.pop(path.target.key)
        self._sampled = {key: path for key, path in self._sampled.items() if _needs_samples(path)}
        selected = itertools.chain(
            *map(self._select_routine, self._rings.values()),
            self._find_paths(self.pinned),
            itertools.islice(self._undecided.values(), UNDECIDED_LIMIT),
            itertools.islice(self._sampled.values(), SAMPLED_LIMIT),
            retried,
        )
        self._probed = {path.target.key: path for path in selected}
        witnesses = {path.target.key: path for path in self._select_witnesses()}
        # The silence of a lost node is expected, so only its response counts.
        self._probed |= {k: path for k, path in witnesses.items() if k.node_id not in self._lost}
        probes = []
        for key, path in (self._probed | witnesses).items():
            path.quality.sent += 1
            has_failed = self.avoided.get(key, PathState.OK).is_failed
            is_thorough = path.drops_pings or path.streak > 0 or has_failed
            has_loss = path.quality.is_in_doubt or path.quality.is_lossy
            path.connecting_from = (path.connecting_from or path.quality.sent) if has_loss else None
            probes.append(PathProbe(path.target, is_thorough, path.quality.sent, has_loss))
        return probes

    def _select_routine(self, ring: list[Path]) -> Iterator[Path]:
        """Yield the watched paths, and one more. Each failure widens the watch."""
        remaining, count = WATCHED_PEERS, 0
        for path in ring:
            if path.state.is_impaired:
                remaining += 1
                continue
            yield path
            count += 1
            if count >= min(remaining, UNDECIDED_LIMIT):
                break
        if len(ring) > WATCHED_PEERS:
            yield ring[WATCHED_PEERS + self._round % (len(ring) - WATCHED_PEERS)]

    def _select_witnesses(self) -> Iterator[Path]:
        """Yield paths from all around the ring, if the last round suggests isolation.

        They include lost nodes, because managers without a quorum cannot record a node's return.
        """
        if self._silent_rounds:
            stride = 1 + len(self.paths) // WITNESS_LIMIT
            yield from itertools.islice(self.paths.values(), 0, None, stride)

    def _advance(self, now: float, path: Path, result: PathState) -> None:
        key = path.target.key
        if result is path.state:
            path.streak = 0
            self._undecided.pop(key, None)
            return
        path.streak = path.streak + 1 if result is path.candidate else 1
        path.candidate = result
        if not _is_decided(now, path):
            if path.state is PathState.LOSSY:
                # The path is already avoided, so its losses need not speed up the rounds.
                self._undecided.pop(key, None)
            else:
                self._undecided[key] = path
            return
        path.state, path.streak = result, 0
        self._undecided.pop(key, None)
        if result.is_impaired:
            self._failed[key], self.avoided[key] = path, result
        else:
            self._failed.pop(key, None)
            self.avoided.pop(key, None)

    def _reindex(self) -> None:
        live = {key: path for key, path in self.paths.items() if key.node_id not in self._lost}
        self._rings = {}
        for key, path in live.items():
            self._rings.setdefault(key.transport, []).append(path)
        self._failed = {key: path for key, path in self._failed.items() if live.get(key) is path}
        self._sampled = {key: path for key, path in self._sampled.items() if live.get(key) is path}
        self._probed = {k: path for k, path in self._probed.items() if self.paths.get(k) is path}
        self._undecided = {
            key: path
            for key, path in live.items()
            if key in self._undecided or (key in self.avoided and key not in self._failed)
        }

    def _find_paths(self, node_ids: Iterable[NodeId]) -> Iterator[Path]:
        for node_id in sorted(node_ids):
            for transport in PathTransport:
                if (path := self.paths.get(PathKey(node_id, transport))) is not None:
                    yield path

    def _position(self, target: ProbeTarget) -> tuple[bool, NodeId, str]:
        node_id, transport = target.key
        return node_id < self._own_id, node_id, transport.value

    def check_invariants(self) -> None:
        """Assert internal consistency. Tests call this after every step."""
        assert self._failed.keys() == {k for k, p in self.paths.items() if p.state.is_impaired}
        assert self._failed.keys() <= self.avoided.keys() <= self.paths.keys()
        assert not any(key.node_id in self._lost for key in self._undecided)


def _classify(signal: Signal) -> PathState:
    if Signal.FULL in signal:
        return PathState.OK
    if Signal.SMALL in signal:
        return PathState.SMALL_ONLY
    # If the peer drops all pings, nothing is known about packet sizes.
    return PathState.OK if Signal.FALLBACK in signal else PathState.DEAD


def _record_signal(now: float, path: Path, signal: Signal, result: PathState) -> None:
    if result is not PathState.DEAD:
        path.silent_since = path.heard_at = None
        path.drops_pings = not signal & (Signal.FULL | Signal.SMALL)
    elif path.silent_since is None:
        path.silent_since = now


def _needs_samples(path: Path) -> bool:
    is_suspected = path.quality.is_in_doubt or path.quality.sent < path.sampled_until
    return is_suspected and not path.state.is_impaired


def _is_decided(now: float, path: Path) -> bool:
    if path.candidate is PathState.LOSSY:
        return True
    if path.candidate is PathState.OK:
        return not path.state.is_failed or path.streak >= RECOVERY_ROUNDS
    is_new = path.state is PathState.UNKNOWN and now - path.added_at < NEW_PEER_GRACE_S
    rounds = FAILURE_ROUNDS + int(path.quality.allowance_s / URGENT_PERIOD_S)
    return path.streak >= rounds and not is_new
