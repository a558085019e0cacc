"""Stores node liveness states, and marks the tasks on lost nodes once they are fenced."""

from __future__ import annotations

import itertools
import logging
from collections.abc import Awaitable, Callable
from typing import TypeVar

from skep.domain.base import NodeId
from skep.domain.mass_loss import is_mass_loss
from skep.domain.rows.nodes import Node, NodeState
from skep.errors import CallError, Code, Retryable
from skep.manager.database.store.store import OutcomeUnknown, Store
from skep.manager.orchestration.dispatcher.core.liveness import (
    Liveness,
    mark_fenced_tasks,
    min_fencing_delay_s,
    node_timeout_s,
)
from skep.manager.orchestration.dispatcher.core.nodes import set_state
from skep.manager.orchestration.dispatcher.reports import REPORTS_PER_COMMAND
from skep.manager.orchestration.dispatcher.session import Session
from skep.runtime.actor import run_concurrently
from skep.runtime.env import Env

log = logging.getLogger(__name__)

# Maximum number of node states written concurrently.
MAX_CONCURRENT_WRITES = 100
# A lost node's tasks are checked at this interval, or when one of them is due to be
# fenced. Thousands of nodes may be down for days.
RECHECK_INTERVAL_S = 30.0
# Detecting a mass loss takes a scan of all nodes, which the nodes that time out together share.
ASSESSMENT_AGE_S = 0.25

T = TypeVar("T")


class NodeStates:
    """Writer that keeps the stored node states in sync with liveness.

    `session_of` returns a node's session, if it has one.
    """

    def __init__(
        self, env: Env, store: Store, term: int, session_of: Callable[[NodeId], Session | None]
    ) -> None:
        self._env = env
        self._store = store
        self._term = term
        self._session_of = session_of
        self.liveness = Liveness(lambda node_id: node_timeout_s(store.tables, node_id))
        # Nodes that are not stored as responsive, ordered by when they changed.
        self._not_ready: dict[NodeId, None] = {}
        # Time until which a lost node needs no write, unless it recovers.
        self._quiet_until: dict[NodeId, float] = {}
        self._assessment = float("-inf"), False

    def track(self, node: Node) -> None:
        """Start waiting for a stored node to register."""
        self.liveness.expect(self._env.now(), node.id)
        self.changed(node)

    def changed(self, node: Node) -> None:
        """Handle an update to a node's row."""
        self._not_ready.pop(node.id, None)
        self._quiet_until.pop(node.id, None)
        if not node.is_responsive:
            self._not_ready[node.id] = None

    def forget(self, node_id: NodeId) -> None:
        """Stop tracking a removed node."""
        self._not_ready.pop(node_id, None)
        self._quiet_until.pop(node_id, None)
        self.liveness.forget(node_id)

    def manager_active(self, node_id: NodeId) -> None:
        """Record that a manager is alive.

        If the node also runs tasks, only worker heartbeats count toward its liveness.
        """
        node = self._store.tables.get(Node, node_id)
        if node is None or not node.runs_tasks:
            self.liveness.active(self._env.now(), node_id)

    async def record_all(self) -> None:
        """Apply time-based node state transitions."""
        # Skip the nodes that are up and recorded as up, which is nearly all of them.
        now = self._env.now()
        silent = dict.fromkeys(self.liveness.down(now))
        pending = (id_ for id_ in {**self._not_ready, **silent} if not self._is_quiet(now, id_))
        while batch := tuple(itertools.islice(pending, MAX_CONCURRENT_WRITES)):
            await run_concurrently(self._env, "node", map(self._record, batch))

    def _is_quiet(self, now: float, node_id: NodeId) -> bool:
        observed = self.liveness.state_of(now, node_id)
        has_returned = observed is not None and observed.state is NodeState.READY
        return not has_returned and now < self._quiet_until.get(node_id, now)

    async def _record(self, node_id: NodeId) -> None:
        await self.record(node_id)
        await self._record_fenced_tasks(node_id)

    async def record(self, node_id: NodeId) -> None:
        """Write a node's observed state if it differs from the stored state.

        Writes are committed in call order, and nothing is awaited between observing the state and
        starting the write. If the node becomes active concurrently, the later write therefore wins.
        """
        node = self._store.tables.get(Node, node_id)
        observed = self.liveness.state_of(self._env.now(), node_id)
        if node is None or observed is None:
            return
        if (observed.state, observed.is_unresponsive) == (node.state, node.is_unresponsive):
            return
        session = self._session_of(node_id)
        is_mass = observed.state is NodeState.DOWN and self._is_mass_loss()
        write = self._store.update(
            lambda tx: set_state(
                tx,
                node_id,
                observed.state,
                observed.reason,
                is_unresponsive=observed.is_unresponsive,
                is_mass_loss=is_mass,
            ),
            term=self._term,
        )
        if not await try_write(f"node={node_id} to={observed.state.value}", write):
            return
        log.info("node=%s to=%s why=%s", node_id, observed.state.value, observed.reason)
        if observed.state is NodeState.DOWN and session is not None:
            # The state of the node's tasks is now unknown. A new session makes the worker report
            # them all.
            session.end(
                CallError(Code.UNAVAILABLE, f"this node was {observed.reason}; register again")
            )

    def _is_mass_loss(self) -> bool:
        now = self._env.now()
        if now - self._assessment[0] >= ASSESSMENT_AGE_S:
            nodes, silent = self._store.tables.all(Node), self.liveness.overdue(now)
            self._assessment = now, is_mass_loss(nodes, self._store.wall_ns, silent)
        return self._assessment[1]

    async def _record_fenced_tasks(self, node_id: NodeId) -> None:
        """Mark the tasks on a lost node that are guaranteed to have stopped by now."""
        view, node = self._store.tables, self._store.tables.get(Node, node_id)
        silent_s = self.liveness.silent_s(self._env.now(), node_id)
        if node is None or node.state is not NodeState.DOWN:
            return
        if (remaining_s := min_fencing_delay_s(view, node_id) - silent_s) > 0.0:
            self._quiet_until[node_id] = self._env.now() + min(remaining_s, RECHECK_INTERVAL_S)
            return
        write = self._store.update(
            lambda tx: mark_fenced_tasks(tx, node_id, silent_s, REPORTS_PER_COMMAND),
            term=self._term,
        )
        for task in await try_write(f"node={node_id} fenced tasks", write) or ():
            log.info("task=%s slot=%s to=orphaned why=%.1f s silent", task.id, task.name, silent_s)


async def try_write(description: str, write: Awaitable[T]) -> T | None:
    """Await a write and return its result, or None if it failed. The next tick retries it."""
    try:
        return await write
    except (Retryable, OutcomeUnknown) as error:
        log.warning("failed to write %s why=%s", description, error)
        return None
