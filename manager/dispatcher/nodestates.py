"""Writes whether nodes are up, and which tasks of lost ones have ended by now."""

from __future__ import annotations

import itertools
import logging
from collections.abc import Awaitable, Callable
from typing import TypeVar

from skep.domain.base import NodeId
from skep.domain.rows.nodes import Node, NodeState
from skep.errors import CallError, Code, Retryable
from skep.manager.dispatcher.core.liveness import Liveness, first_end_s, mark_ended
from skep.manager.dispatcher.core.nodes import set_state
from skep.manager.dispatcher.reports import REPORTS_AT_ONCE
from skep.manager.dispatcher.session import Session
from skep.manager.store.store import OutcomeUnknown, Store
from skep.runtime.actor import all_done
from skep.runtime.env import Env

log = logging.getLogger(__name__)

# Nodes whose states are written at the same time.
NODES_AT_ONCE = 100
# The tasks of a lost node are looked at when one is due to have ended, and otherwise after so long:
# thousands of nodes may be lost, and for days.
LOOK_AGAIN_S = 30.0

T = TypeVar("T")


class NodeStates:
    """The nodes' states in the database, beside their liveness. `session_of` returns a node's
    session, if it has one."""

    def __init__(
        self, env: Env, store: Store, term: int, session_of: Callable[[NodeId], Session | None]
    ) -> None:
        self._env = env
        self._store = store
        self._term = term
        self._session_of = session_of
        self.liveness = Liveness()
        # The nodes that the database has in another state than READY, in the order of their change.
        self._not_ready: dict[NodeId, None] = {}
        # Until when nothing is to be written for a lost node, unless it returns.
        self._quiet_until: dict[NodeId, float] = {}

    def follow(self, node: Node) -> None:
        """Wait for a node in the database to register."""
        self.liveness.expect(self._env.now(), node.id)
        self.changed(node)

    def changed(self, node: Node) -> None:
        """A node was written."""
        self._not_ready.pop(node.id, None)
        self._quiet_until.pop(node.id, None)
        if node.state is not NodeState.READY:
            self._not_ready[node.id] = None

    def forget(self, node_id: NodeId) -> None:
        """A node was removed."""
        self._not_ready.pop(node_id, None)
        self._quiet_until.pop(node_id, None)
        self.liveness.forget(node_id)

    def manager_active(self, node_id: NodeId) -> None:
        """A manager is alive. If its node runs tasks, only the worker's heartbeats count."""
        node = self._store.tables.get(Node, node_id)
        if node is None or not node.runs_tasks:
            self.liveness.active(self._env.now(), node_id)

    async def record_all(self) -> None:
        """Write what has changed merely because time has passed."""
        # Nearly all nodes are up, and recorded as such.
        now = self._env.now()
        silent = dict.fromkeys(self.liveness.down(now))
        rest = (id_ for id_ in {**self._not_ready, **silent} if not self._is_quiet(now, id_))
        while some := tuple(itertools.islice(rest, NODES_AT_ONCE)):
            await all_done(self._env, "node", map(self._record, some))

    def _is_quiet(self, now: float, node_id: NodeId) -> bool:
        found = self.liveness.state_of(now, node_id)
        has_returned = found is not None and found.state is NodeState.READY
        return not has_returned and now < self._quiet_until.get(node_id, now)

    async def _record(self, node_id: NodeId) -> None:
        await self.record(node_id)
        await self._record_ended(node_id)

    async def record(self, node_id: NodeId) -> None:
        """Write a node's state if the database has another one.

        Writes are committed in the order of the calls, and nothing is awaited between determining
        the state and the call. If a node becomes active meanwhile, its later write therefore wins.
        """
        node = self._store.tables.get(Node, node_id)
        found = self.liveness.state_of(self._env.now(), node_id)
        if node is None or found is None or found.state is node.state:
            return
        session = self._session_of(node_id)
        write = self._store.update(
            lambda tx: set_state(tx, node_id, found.state, found.why), term=self._term
        )
        if not await written(f"node={node_id} to={found.state.value}", write):
            return
        log.info("node=%s to=%s why=%s", node_id, found.state.value, found.why)
        if found.state is NodeState.DOWN and session is not None:
            # The state of the node's tasks is unknown now; in a new session the worker reports them
            # all.
            session.end(CallError(Code.UNAVAILABLE, f"this node was {found.why}; register again"))

    async def _record_ended(self, node_id: NodeId) -> None:
        """Record tasks of a lost node that its worker must have stopped by now."""
        view, node = self._store.tables, self._store.tables.get(Node, node_id)
        silent_s = self.liveness.silent_s(self._env.now(), node_id)
        if node is None or node.state is not NodeState.DOWN:
            return
        if (left_s := first_end_s(view, node_id) - silent_s) > 0.0:
            self._quiet_until[node_id] = self._env.now() + min(left_s, LOOK_AGAIN_S)
            return
        write = self._store.update(
            lambda tx: mark_ended(tx, node_id, silent_s, REPORTS_AT_ONCE), term=self._term
        )
        for task in await written(f"node={node_id} ended tasks", write) or ():
            log.info("task=%s slot=%s to=orphaned why=%.1f s silent", task.id, task.name, silent_s)


async def written(what: str, write: Awaitable[T]) -> T | None:
    """The result of a write; None if it failed, in which case the next tick repeats it."""
    try:
        return await write
    except (Retryable, OutcomeUnknown) as error:
        log.warning("%s not written why=%s", what, error)
        return None
