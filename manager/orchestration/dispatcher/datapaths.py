"""Collects the netproxies' path reports on the leader, and stores the resulting faults."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from functools import partial

from skep.domain.base import NodeId
from skep.domain.messages.managers import NetproxyProgress
from skep.domain.rows.datapaths import PathReport, PathSuspects
from skep.domain.rows.nodes import Node
from skep.manager.database.store.store import Store
from skep.manager.orchestration.dispatcher.core.datapaths import (
    FaultDebouncer,
    Faults,
    PathSetup,
    find_faults,
    list_suspects,
    record_faults,
)
from skep.manager.orchestration.dispatcher.core.netproxies import NetproxyTracker
from skep.manager.orchestration.dispatcher.nodestates import try_write
from skep.manager.orchestration.endpoints.core.feed import EndpointFeed
from skep.runtime.env import Env

log = logging.getLogger(__name__)


class PathHealth:
    """The leader's view of the data paths during one term. It writes nothing in steady state.

    Attributes:
        suspects: The nodes that all netproxies should probe.
    """

    def __init__(
        self, env: Env, store: Store, term: int, feed: EndpointFeed, netproxies: NetproxyTracker
    ) -> None:
        self._env = env
        self._store = store
        self._term = term
        self._feed = feed
        self._netproxies = netproxies
        # The faults of responsive nodes. Those of a lost node are reevaluated when it returns.
        self._stored: dict[NodeId, Faults] = {}
        self._debouncer = FaultDebouncer()
        self._setup = PathSetup()
        self.suspects = PathSuspects()

    def node_changed(self, node: Node, *, is_removed: bool = False) -> None:
        """Track the stored faults of a node."""
        if node.current_path_faults and not is_removed:
            self._stored[node.id] = node.path_faults
        else:
            self._stored.pop(node.id, None)

    async def update(self, list_silent: Callable[[], frozenset[NodeId]]) -> None:
        """Update the suspects and the stored faults. Silent nodes keep their faults."""
        now = self._env.now()
        reporters = [netproxy for netproxy in self._list_netproxies() if netproxy.paths.failures]
        self.suspects = list_suspects(reporters)
        observed: dict[NodeId, Faults] = {}
        if reporters or self._stored:
            silent = list_silent()
            netproxies = {netproxy.node_id: netproxy for netproxy in self._list_netproxies()}
            unsettled = self._setup.find_unsettled(now, netproxies, self._has_applied)
            observed = {i: faults for i, faults in self._stored.items() if i in silent}
            observed |= find_faults(self._store.tables, netproxies, silent, unsettled)
        else:
            self._setup.forget_absences()
        if due := self._debouncer.select_due(now, observed, self._stored):
            for node_id, faults in due.items():
                log.warning("node=%s failed_paths=%d", node_id, sum(f.peer_count for f in faults))
            write = self._store.update(partial(record_faults, faults=due), term=self._term)
            await try_write("path faults", write)

    def list_reports(self) -> dict[NodeId, PathReport]:
        """Return the reports that are not empty."""
        reports = ((netproxy.node_id, netproxy.paths) for netproxy in self._list_netproxies())
        return {node_id: report for node_id, report in reports if report.failures or report.relays}

    def list_connected(self) -> Iterator[NodeId]:
        """Yield the nodes whose netproxy is connected to a manager."""
        return (netproxy.node_id for netproxy in self._list_netproxies())

    def _list_netproxies(self) -> Iterator[NetproxyProgress]:
        return self._netproxies.iter_connected(self._env.now())

    def _has_applied(self, node_id: NodeId, peer_id: NodeId) -> bool:
        version = self._netproxies.version_of(self._env.now(), node_id)
        return version >= self._feed.node_changed_at(peer_id)
