"""Runs the probe rounds of a node, and publishes the paths that have failed."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import logging
from collections.abc import Callable, Collection, Mapping, Set

from skep.domain.base import NodeId, Struct, decoder, encode
from skep.domain.rows.datapaths import (
    CHECKED_PATHS_LIMIT,
    REPORTED_FAILURES_LIMIT,
    PathCheck,
    PathReport,
    PathResult,
    PathState,
    PathSuspect,
    PathSuspects,
    PathTransport,
)
from skep.explain.datapaths import describe_results
from skep.netproxy.core.probes import PathKey, Prober
from skep.netproxy.core.snapshot import ClusterSnapshot
from skep.netproxy.paths.core.targets import list_targets
from skep.netproxy.paths.core.tracker import Path, PathTracker
from skep.runtime import quarantine
from skep.runtime.env import Env

log = logging.getLogger(__name__)

# The time between rounds, normally and while a decision is pending.
PERIOD_S, URGENT_PERIOD_S = 1.0, 0.5
# Long enough for a decision, and short enough for the managers' diagnosis timeout.
CHECK_TIMEOUT_S = 2.7
AVOIDED_FILE = "failed-paths"


class _SavedPaths(Struct, frozen=True, kw_only=True):
    avoided: tuple[PathResult, ...] = ()


class PathMonitor:
    """Probes this node's paths. Until `open` is called, as in the relay data plane, it has none.

    Attributes:
        avoided: The failed paths. They are saved, so that a restart sends no traffic into them.
        report: The failures to report to the managers.
        pinned: Peers to probe in every round.
        on_change: Called when `avoided` or `report` has changed.
        on_round: Called after each round with the seconds for which each probed WireGuard peer has
            been silent. Peers that respond are omitted.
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
        self._snapshot, self._has_new_snapshot = snapshot, True

    def set_lost_nodes(self, node_ids: Collection[NodeId] | None) -> None:
        """Set the lost nodes. Without a manager (None), all nodes are probed."""
        self._tracker.set_lost(self._env.now(), frozenset(node_ids or ()))

    def set_suspects(self, suspects: PathSuspects) -> None:
        """Probe the nodes that have become suspect. Only this node's own probes affect routing."""
        self._refresh_targets()
        previous, self._suspects = self._suspects, frozenset(suspects.nodes)
        self._tracker.check({suspect.node_id for suspect in self._suspects - previous})
        if self._tracker.has_undecided:
            self._wake.set()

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
        names = {node_id: node.name for node_id, node in self._snapshot.nodes.items()}
        own_name = names.get(self._own_id, self._own_id)
        return PathCheck(results=results, problems=describe_results(own_name, results, names))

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
        tracker.judge(now, prober.collect())
        self._judged.set()
        self._refresh_targets()
        self._publish()
        tracker.pinned = self.pinned
        # A peer is reported only after its probe has failed. Resetting it because of an earlier
        # silence would discard a new session, along with the response to the next probe.
        silent_s = {
            path.target.key.node_id: now - path.silent_since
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
            self._tracker.check(added & {suspect.node_id for suspect in self._suspects})
            self._prober.retain(self._tracker.transports)

    def _publish(self) -> None:
        failed, avoided = self._tracker.list_failed(), self._tracker.avoided
        if not (failed or avoided or self.avoided or self.report.failures):
            return
        report = PathReport(
            failures=tuple(map(self._describe, failed[:REPORTED_FAILURES_LIMIT])),
            unlisted=sum(
                path.target.key.transport is not PathTransport.WIREGUARD
                for path in failed[REPORTED_FAILURES_LIMIT:]
            ),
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

    def _describe(self, path: Path) -> PathResult:
        assert self._prober is not None
        node_id, transport = path.target.key
        return PathResult(
            peer_id=node_id,
            transport=transport,
            state=path.state,
            port=self._prober.get_port(transport),
            is_received=path.state is PathState.DEAD and path.is_received(self._env.now()),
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
    return {PathKey(r.peer_id, r.transport): r.state for r in saved if r.state.is_failed}
