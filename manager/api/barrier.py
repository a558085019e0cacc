"""Keeps a manager from serving reads from a store that lags behind the leader."""

from __future__ import annotations

import asyncio
import math

from skep.api import codec
from skep.domain.identity import current_caller
from skep.domain.messages.control import GetClusterRequest, GetClusterResponse
from skep.errors import CallError, Code
from skep.manager.cluster.leader.client import LeaderClient, catch_up
from skep.manager.database.store.store import Store
from skep.runtime.env import Env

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
