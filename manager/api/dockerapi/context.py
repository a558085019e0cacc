"""State shared by all Docker API handlers, including store freshness and manager reachability."""

from __future__ import annotations

import asyncio
import contextlib
import math
import platform
from dataclasses import dataclass
from typing import TypeVar

from skep.api import codec
from skep.domain.identity import current_caller
from skep.domain.messages.control import GetClusterRequest, GetClusterResponse
from skep.domain.messages.managers import ListManagersRequest, ListManagersResponse
from skep.domain.rows.objects import Config, Object, Secret, Service
from skep.errors import CallError, Code, Rejected, Retryable
from skep.manager.api.dockerapi.channel import LocalChannel
from skep.manager.api.dockerapi.core.facts import Facts
from skep.manager.api.dockerapi.core.filters import Filters, scan
from skep.manager.api.responses import cache_rows
from skep.manager.cluster.leader.bootstrap import ManagerConfig
from skep.manager.cluster.leader.client import LeaderClient, catch_up
from skep.manager.database.rpc.pauses import with_pauses
from skep.manager.database.store.core.tables import Tables, View
from skep.manager.database.store.store import Store
from skep.manager.workloads.authorization.core.audit import RecordCall, discard, record_denials
from skep.manager.workloads.authorization.core.permissions import check_rows, limited_user
from skep.manager.workloads.authorization.core.redaction import RedactedView, Redactor, RowCache
from skep.runtime.env import Env
from skep.runtime.env import Service as Served

CONTROL = "skep.v1.Control/"

R = TypeVar("R", bound=Object)


@dataclass(frozen=True)
class Context:
    """The manager's components, as used by the Docker API handlers."""

    env: Env
    store: Store
    leader: LeaderClient
    config: ManagerConfig
    channel: LocalChannel
    barrier: ReadBarrier
    reachability: Reachability
    row_cache: RowCache
    note: RecordCall = discard

    @property
    def tables(self) -> Tables:
        """The current contents of the store."""
        return self.store.tables

    @property
    def facts(self) -> Facts:
        """Response values that are not stored in the database."""
        return Facts(
            node_id=self.config.node_id,
            leader_id=self.leader.node_id,
            cluster_id=self.config.cluster_id,
            release=self.config.release,
            kernel=platform.release(),
            problem=self.barrier.problem,
            unreachable=self.reachability.unreachable,
        )

    @property
    def redactor(self) -> Redactor:
        """A redactor that hides what the current caller may not read."""
        return Redactor(self.tables, current_caller.get(), self.row_cache)

    @property
    def visible(self) -> View:
        """A view of the store, redacted for the current caller."""
        redactor = self.redactor
        return self.tables if redactor.scope is None else RedactedView(self.tables, redactor.apply)

    async def select(self, kind: type[R], filters: Filters) -> list[R]:
        """Like `skep.manager.api.dockerapi.core.filters.select`, but yield to the event loop.

        The rows are not redacted. Filters must not match confidential values.
        """
        rows = scan(self.tables, kind, filters, self.facts)
        return [row async for row in with_pauses(self.env, rows) if row is not None]

    async def authorize(self, method: str) -> None:
        """Authorize a Skep API method for the caller, then wait until the store is current.

        Raises:
            CallError: The caller is not authorized, or the cluster state is not known yet.
        """
        self.channel.authorize(f"{CONTROL}{method}")
        await self.barrier.wait()
        await self.channel.meter.wait()

    def check_owner(self, method: str, target: Config | Secret | Service) -> None:
        """Authorize a locally served request as if it were the Skep API call `method`.

        Raises:
            CallError: The target is not in one of the caller's stacks. The denial is logged.
        """
        with record_denials(self.note, f"{CONTROL}{method}", target.name):
            if (user := limited_user(self.tables, current_caller.get())) is not None:
                check_rows(self.tables, user, (target,))


def create_context(
    env: Env, store: Store, leader: LeaderClient, config: ManagerConfig, service: Served
) -> Context:
    """Create the context for a manager that serves `service`."""
    channel, barrier = LocalChannel(env, service), ReadBarrier(env, store, leader)
    reachability = Reachability(env, channel)
    return Context(env, store, leader, config, channel, barrier, reachability, cache_rows(store))


BARRIER_METHOD = "skep.v1.Control/GetCluster"
# Maximum time before a write made through another manager becomes visible. Traefik sends hundreds
# of requests in a row, and one call to the leader covers all of them.
MAX_STALENESS_S = 0.1
# Time between attempts while there is no quorum. Callers are not blocked in between.
RETRY_INTERVAL_S = 1.0
DEADLINE_S = 2.0


class ReadBarrier:
    """Blocks reads until the local store has caught up with the leader.

    While there is no leader, the last known state is served: services keep running, and an empty
    list would make a proxy drop all its routes. A manager that has never caught up since it started
    serves nothing.
    """

    def __init__(self, env: Env, store: Store, leader: LeaderClient) -> None:
        self._env = env
        self._store = store
        self._leader = leader
        self._has_synced = False
        self._synced_at: float | None = None
        self._failed_at: float | None = None
        self._sync_started_at = -math.inf
        self._problem = ""
        self._lock = asyncio.Lock()

    @property
    def problem(self) -> str:
        """The reason the store may be stale, or "" if the last sync succeeded."""
        return self._problem

    async def wait(self, *, after_write: bool = False) -> None:
        """Wait until reads can be served.

        Args:
            after_write: Guarantee that reads include every write acknowledged before this call.

        Raises:
            CallError: The store has never caught up, and the leader cannot be reached.
        """
        if not after_write and self._is_fresh():
            return
        called_at = self._env.now()
        async with self._lock:
            # One sync covers every caller that arrived before it started.
            is_covered = self._has_synced and self._sync_started_at > called_at
            if not (is_covered if after_write else self._is_fresh()):
                await self._sync()

    def _is_fresh(self) -> bool:
        now = self._env.now()
        if self._synced_at is not None and now < self._synced_at + MAX_STALENESS_S:
            return True
        is_paused = self._failed_at is not None and now < self._failed_at + RETRY_INTERVAL_S
        return is_paused and self._has_synced

    async def _sync(self) -> None:
        self._sync_started_at = started_at = self._env.now()
        # All callers wait for this call, so it must not be throttled under one user's quota.
        caller = current_caller.set(None)
        try:
            if self._leader.is_leader:
                await catch_up(self._store)
            else:
                request = codec.encode(GetClusterRequest())
                data = await self._leader.forward(BARRIER_METHOD, request, deadline_s=DEADLINE_S)
                await self._wait_for_version(codec.decode(GetClusterResponse, data).version)
        except (CallError, TimeoutError) as error:
            self._problem = str(error) or "timed out catching up with the leader"
            self._synced_at, self._failed_at = None, self._env.now()
            if not self._has_synced:
                message = f"this manager has not synced the cluster state yet: {self._problem}"
                raise CallError(Code.UNAVAILABLE, message) from None
            return
        finally:
            current_caller.reset(caller)
        self._synced_at, self._failed_at = started_at, None
        self._has_synced, self._problem = True, ""

    async def _wait_for_version(self, version: int) -> None:
        reached = asyncio.Event()

        def check_version(_: object = None) -> None:
            if self._store.version >= version:
                reached.set()

        unsubscribe = self._store.subscribe(check_version)
        try:
            check_version()
            await self._env.clock.within(DEADLINE_S, reached.wait())
        finally:
            unsubscribe()


REACHABILITY_METHOD = "skep.v1.Control/ListManagers"
# A client waiting for a service lists the nodes five times per second.
REACHABILITY_AGE_S = 2.0
# An unresponsive manager delays only the first list request.
FIRST_DEADLINE_S = 1.0


class Reachability:
    """Tracks unreachable managers. The result is refreshed when clients list nodes."""

    def __init__(self, env: Env, channel: LocalChannel) -> None:
        self._env = env
        self._channel = channel
        self._refreshed_at: float | None = None
        self.unreachable: frozenset[str] = frozenset()
        """Node IDs of the managers that did not respond to the last probe."""

    async def refresh(self) -> None:
        """Probe all managers unless the last result is recent. Only the first call blocks."""
        is_first, now = self._refreshed_at is None, self._env.now()
        if self._refreshed_at is not None and now < self._refreshed_at + REACHABILITY_AGE_S:
            return
        self._refreshed_at = now
        probe = self._env.spawn("gateway/managers", self._probe())
        if is_first:
            with contextlib.suppress(TimeoutError):
                await self._env.clock.within(FIRST_DEADLINE_S, asyncio.shield(probe))

    async def _probe(self) -> None:
        with contextlib.suppress(CallError, Rejected, Retryable):
            response = await self._channel.call(
                REACHABILITY_METHOD, ListManagersRequest(), ListManagersResponse
            )
            unreachable = (view.node_id for view in response.managers if not view.is_reachable)
            self.unreachable = frozenset(unreachable)
