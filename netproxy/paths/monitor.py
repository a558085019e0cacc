"""Runs the probe rounds of a node, and publishes the paths that are failed or lossy."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import logging
from collections.abc import Callable, Collection, Iterable, Mapping, Set

from skep.domain.base import NodeId, Struct, decoder, encode
from skep.domain.rows.datapaths import (
    CHECKED_PATHS_LIMIT,
    NEGLIGIBLE_RTT_MS,
    NO_FAILURES,
    REPORTED_FAILURES_LIMIT,
    PathCheck,
    PathReport,
    PathResult,
    PathState,
    PathSuspect,
    PathSuspects,
    PathTransport,
    hold_measurements,
)
from skep.explain.datapaths import describe_results
from skep.netproxy.core.probes import PathKey, Prober
from skep.netproxy.core.snapshot import ClusterSnapshot
from skep.netproxy.paths.core.targets import list_targets, may_change_targets
from skep.netproxy.paths.core.tracker import PERIOD_S, URGENT_PERIOD_S, Path, PathTracker
from skep.runtime import quarantine
from skep.runtime.env import Env

log = logging.getLogger(__name__)

# Long enough for a decision, and short enough for the managers' diagnosis timeout.
CHECK_TIMEOUT_S = 2.7
AVOIDED_FILE = "failed-paths"


class _SavedPaths(Struct, frozen=True, kw_only=True):
    avoided: tuple[PathResult, ...] = ()


class PathMonitor:
    """Probes this node's paths. Until `open` is called, as in the relay data plane, it has none.

    Attributes:
        avoided: The impaired paths. They are saved, so that a restart sends no traffic into them.
        report: The failures to report to the managers.
        pinned: Peers to probe in every round.
        on_change: Called when `avoided` or `report` has changed.
        on_round: Called after each round with the seconds for which each probed WireGuard peer has
            been silent, beyond what its path explains. Peers that respond are omitted.
    """

    def __init__(self, env: Env, own_id: NodeId) -> None:
        self._env = env
        self._own_id = own_id
        self._prober: Prober | None = None
        self.avoided: Mapping[PathKey, PathState] = {}
        self.report = PathReport()
        self.pinned: Set[NodeId] = frozenset()
        self.on_change: Callable[[], None] = lambda: None
        self.on_round: Callable[[Mapping[NodeId, float]], None] = lambda silent_s: None
        self._tracker = PathTracker(own_id)
        self._snapshot = ClusterSnapshot()
        self._has_new_snapshot = False
        self._relays: tuple[PathKey, ...] = ()
        self._suspects: frozenset[PathSuspect] = frozenset()
        self._wake = asyncio.Event()
        self._judged = asyncio.Event()
        self._saving = asyncio.Lock()

    def open(self, prober: Prober) -> None:
        """Load the failed paths of the previous process. Call this before the first snapshot."""
        self._prober = prober
        self.avoided = quarantine.load(self._env.disk, AVOIDED_FILE, _decode) or {}
        self._tracker.avoided.update(self.avoided)

    def set_snapshot(self, snapshot: ClusterSnapshot) -> None:
        """Switch to a snapshot that has been applied to the data plane."""
        self._has_new_snapshot |= may_change_targets(self._snapshot, snapshot)
        self._snapshot = snapshot

    def set_lost_nodes(self, node_ids: Collection[NodeId] | None) -> None:
        """Set the lost nodes. Without a manager (None), all nodes are probed."""
        self._tracker.set_lost(self._env.now(), frozenset(node_ids or ()))

    def set_suspects(self, suspects: PathSuspects) -> None:
        """Probe the nodes that have become suspect. Only this node's own probes affect routing."""
        self._refresh_targets()
        previous, self._suspects = self._suspects, frozenset(suspects.nodes)
        self._probe_suspects(self._suspects - previous)
        if self._tracker.has_undecided:
            self._wake.set()

    @property
    def are_all_silent(self) -> bool:
        """Whether this node has peers, and none of them responds to probes."""
        return self._tracker.are_all_silent

    def find_allowance_s(self, node_id: NodeId) -> float:
        """Return the time to add to a timeout for a peer, because its path is slow or lossy."""
        return self._tracker.find_allowance_s(node_id)

    def list_measured(self) -> list[tuple[str, Path]]:
        """Return the worst `CHECKED_PATHS_LIMIT` paths, with the peers' names. Thread-safe."""
        nodes, paths = self._snapshot.nodes, tuple(self._tracker.paths.values())
        measured = sorted(
            (path for path in paths if path.state in (PathState.OK, PathState.LOSSY)),
            key=lambda path: (not path.quality.is_lossy, -path.quality.rtt_s),
        )
        return [
            (node.name or node.node_id, path)
            for path in measured[:CHECKED_PATHS_LIMIT]
            if (node := nodes.get(path.target.key.node_id)) is not None
        ]

    def facts(self) -> tuple[str, ...]:
        """Describe the path with the longest round-trip time, if any is known."""
        rtt_s, name = max(((p.quality.rtt_s, n) for n, p in self.list_measured()), default=(0, ""))
        return (f"longest round trip: {1000 * rtt_s:.1f} ms to {name}",) if rtt_s else ()

    def explain(self, node_id: NodeId) -> str:
        """Describe the impaired paths to a peer, or return "" if there are none."""
        paths = (path for path in self._tracker.list_failed() if path.target.key.node_id == node_id)
        return "; ".join(self._explain(map(self._describe, paths)))

    async def check(self) -> PathCheck:
        """Probe the failed and the nearest paths, and return their state.

        A path that is still undecided after `CHECK_TIMEOUT_S` keeps its previous state.
        """
        self._refresh_targets()
        tracker = self._tracker
        failed = (path.target.key for path in tracker.list_failed())
        keys = list(dict.fromkeys(itertools.chain(failed, tracker.paths)))[:CHECKED_PATHS_LIMIT]
        tracker.check({key.node_id for key in keys})
        self._wake.set()

        async def wait_for_decisions() -> None:
            while any(map(tracker.is_undecided, keys)):
                self._judged.clear()
                await self._judged.wait()

        with contextlib.suppress(TimeoutError):
            await self._env.clock.within(CHECK_TIMEOUT_S, wait_for_decisions())
        results = tuple(self._describe(tracker.paths[key]) for key in keys if key in tracker.paths)
        return PathCheck(results=results, problems=self._explain(results))

    async def run(self) -> None:
        """Run rounds until canceled."""
        if self._prober is None:
            return
        clock = self._env.clock
        # WireGuard handshakes fail if both sides start at the same time.
        await clock.sleep(self._env.fork_rng("paths").uniform(0.0, PERIOD_S))
        try:
            while True:
                self._run_round(self._prober)
                sent_at = self._env.now()
                if not self._tracker.has_undecided:
                    self._wake.clear()
                    timer = clock.call_at(sent_at + PERIOD_S, self._wake.set)
                    await self._wake.wait()
                    timer.cancel()
                if (remaining_s := sent_at + URGENT_PERIOD_S - self._env.now()) > 0:
                    await clock.sleep(remaining_s)
        finally:
            self._prober.retain(())

    def _run_round(self, prober: Prober) -> None:
        now, tracker = self._env.now(), self._tracker
        signals = prober.collect()
        tracker.measure(prober.take_responses())
        tracker.judge(now, signals)
        self._judged.set()
        self._refresh_targets()
        self._publish()
        tracker.pinned = self.pinned
        # A peer is reported only after its probe has failed. Resetting it because of an earlier
        # silence would discard a new session, along with the response to the next probe.
        silent_s = {
            path.target.key.node_id: now - path.silent_since - path.quality.allowance_s
            for path in tracker.list_silent()
            if path.silent_since is not None
            and path.target.key.transport is not PathTransport.VXLAN
        }
        prober.send(tracker.select())
        self.on_round(silent_s)

    def _refresh_targets(self) -> None:
        """Derive the paths here, so that a burst of updates costs one pass over the snapshot."""
        if self._has_new_snapshot and self._prober is not None:
            self._has_new_snapshot = False
            known = self._tracker.paths
            self._tracker.set_targets(self._env.now(), list_targets(self._snapshot, self._own_id))
            added = {key.node_id for key in self._tracker.paths if key not in known}
            self._probe_suspects([item for item in self._suspects if item.node_id in added])
            self._prober.retain(self._tracker.transports)
            self._relays = tuple(
                PathKey(node.node_id, PathTransport.MESH)
                for node in self._snapshot.nodes.values()
                if node.can_relay
            )

    def _probe_suspects(self, suspects: Collection[PathSuspect]) -> None:
        self._tracker.check({suspect.node_id for suspect in suspects})
        self._tracker.sample({suspect.node_id for suspect in suspects if suspect.is_lossy})

    def _publish(self) -> None:
        failed, avoided = self._tracker.list_failed(), self._tracker.avoided
        relays = [
            path
            for path in map(self._tracker.paths.get, self._relays)
            if path is not None and (path.state.is_impaired or self._is_slow(path))
        ]
        if not (failed or avoided or relays or self.avoided) and self.report == NO_FAILURES:
            return
        report = PathReport(
            failures=self._report(failed, self.report.failures),
            unlisted=sum(
                path.state.is_failed and path.target.key.transport is not PathTransport.WIREGUARD
                for path in failed[REPORTED_FAILURES_LIMIT:]
            ),
            relays=self._report(relays, self.report.relays),
        )
        if (report, avoided) == (self.report, self.avoided):
            return
        if avoided != self.avoided:
            for key in {**self.avoided, **avoided}:
                if (state := avoided.get(key)) is not self.avoided.get(key):
                    text = "usable" if state is None else state.value
                    log.warning("path=%s over=%s to=%s", key.node_id, key.transport.value, text)
            self.avoided = dict(avoided)
            self._env.spawn("paths/save", self._save())
        self.report = report
        self.on_change()

    def _is_slow(self, path: Path) -> bool:
        is_reported = any(item.peer_id == path.target.key.node_id for item in self.report.relays)
        return 1000 * path.quality.rtt_s >= NEGLIGIBLE_RTT_MS / (2 if is_reported else 1)

    def _report(self, paths: list[Path], previous: Iterable[PathResult]) -> tuple[PathResult, ...]:
        reported = {PathKey(result.peer_id, result.transport): result for result in previous}
        return tuple(
            hold_measurements(self._describe(path), reported.get(path.target.key))
            for path in paths[:REPORTED_FAILURES_LIMIT]
        )

    def _explain(self, results: Iterable[PathResult]) -> tuple[str, ...]:
        names = {node_id: node.name for node_id, node in self._snapshot.nodes.items()}
        return describe_results(names.get(self._own_id, self._own_id), results, names)

    def _describe(self, path: Path) -> PathResult:
        assert self._prober is not None
        node_id, transport = path.target.key
        return PathResult(
            peer_id=node_id,
            transport=transport,
            state=path.state,
            port=self._prober.get_port(transport),
            is_received=path.state is PathState.DEAD and path.is_received(self._env.now()),
            loss_percent=round(100 * path.quality.loss) if path.state is PathState.LOSSY else 0,
            rtt_ms=0 if path.state.is_failed else round(1000 * path.quality.rtt_s),
        )

    async def _save(self) -> None:
        async with self._saving:
            avoided = tuple(
                PathResult(peer_id=key.node_id, transport=key.transport, state=state)
                for key, state in self.avoided.items()
            )
            try:
                await self._env.disk.replace(AVOIDED_FILE, encode(_SavedPaths(avoided=avoided)))
            except OSError as error:
                log.warning("paths=unsaved why=%r", str(error))


def _decode(data: bytes) -> dict[PathKey, PathState]:
    saved = decoder(_SavedPaths)(data).avoided
    return {PathKey(r.peer_id, r.transport): r.state for r in saved if r.state.is_impaired}
