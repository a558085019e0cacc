"""What all parts of the gateway share: how current this manager's copy of the database is, and
which managers don't answer."""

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
from skep.domain.rows.objects import Config, Object, Secret
from skep.errors import CallError, Code, Rejected, Retryable
from skep.manager.authorization.core.audit import Note, discard, note_denials
from skep.manager.authorization.core.permissions import check_rows, limited_user
from skep.manager.authorization.core.redaction import RedactedView, Redactor
from skep.manager.control.pauses import with_pauses
from skep.manager.dockerapi.channel import OwnChannel
from skep.manager.dockerapi.core.facts import Facts
from skep.manager.dockerapi.core.filters import Filters, sift
from skep.manager.leader.bootstrap import ManagerConfig
from skep.manager.leader.client import LeaderClient, catch_up
from skep.manager.store.core.tables import Tables, View
from skep.manager.store.store import Store
from skep.runtime.env import Env, Service

CONTROL = "skep.v1.Control/"

R = TypeVar("R", bound=Object)


@dataclass(frozen=True)
class Context:
    """One manager, as the gateway sees it."""

    env: Env
    store: Store
    leader: LeaderClient
    config: ManagerConfig
    channel: OwnChannel
    freshness: Freshness
    reachability: Reachability
    note: Note = discard

    @property
    def tables(self) -> Tables:
        """The rows as they are now."""
        return self.store.tables

    @property
    def facts(self) -> Facts:
        """Values for answers that aren't in the rows."""
        return Facts(
            node_id=self.config.node_id,
            leader_id=self.leader.node_id,
            cluster_id=self.config.cluster_id,
            release=self.config.release,
            kernel=platform.release(),
            problem=self.freshness.problem,
            unreachable=self.reachability.unreachable,
        )

    @property
    def redactor(self) -> Redactor:
        """Hides from the caller what it may not know about other stacks."""
        return Redactor(self.tables, current_caller.get())

    @property
    def visible(self) -> View:
        """The rows as the caller may see them."""
        redactor = self.redactor
        return self.tables if redactor.scope is None else RedactedView(self.tables, redactor)

    async def select(self, kind: type[R], filters: Filters) -> list[R]:
        """Like `skep.manager.dockerapi.core.filters.select`, with pauses for other work."""
        rows = sift(self.tables, kind, filters, self.facts)
        return [row async for row in with_pauses(self.env, rows) if row is not None]

    async def allow(self, method: str) -> None:
        """Check that the caller may make this call of Skep's API, and wait until the store is
        current. Raises CallError."""
        self.channel.allow(f"{CONTROL}{method}")
        await self.freshness.wait()
        await self.channel.meter.wait()

    def check_owner(self, method: str, target: Config | Secret) -> None:
        """Authorize a request that the gateway handles without calling `method` of Skep's API.
        Raises CallError, and logs the denial, if the target is not of the caller's stacks."""
        with note_denials(self.note, f"{CONTROL}{method}", target.name):
            if (user := limited_user(self.tables, current_caller.get())) is not None:
                check_rows(self.tables, user, (target,))


def context_of(
    env: Env, store: Store, leader: LeaderClient, config: ManagerConfig, service: Service
) -> Context:
    """The context of a manager that serves `service`."""
    channel, freshness = OwnChannel(env, service), Freshness(env, store, leader)
    reachability = Reachability(env, channel)
    return Context(env, store, leader, config, channel, freshness, reachability)


FRESHNESS_METHOD = "skep.v1.Control/GetCluster"
# What others have changed through another manager is seen after this time at most. Traefik makes
# hundreds of requests in a row: one question to the leader is enough for all of them.
FRESHNESS_AGE_S = 0.1
# Without a majority, the next attempt is made after this time. Callers don't wait for it.
PAUSE_S = 1.0
DEADLINE_S = 2.0


class Freshness:
    """Waits until the store is current. While no manager leads, the last known state counts as
    current: services run on, and an empty list would remove every route of a proxy. A manager that
    hasn't been current since its start has nothing to show."""

    def __init__(self, env: Env, store: Store, leader: LeaderClient) -> None:
        self._env = env
        self._store = store
        self._leader = leader
        self._has_been = False
        self._current_at: float | None = None
        self._failed_at: float | None = None
        self._asked_at = -math.inf
        self._why = ""
        self._turn = asyncio.Lock()

    @property
    def problem(self) -> str:
        """Why the store may not be current; "" if the last attempt has succeeded."""
        return self._why

    async def wait(self, *, has_written: bool = False) -> None:
        """Return when reads may be answered. With `has_written`, they include all that was
        acknowledged before. Raises CallError."""
        if not has_written and self._is_fresh():
            return
        called_at = self._env.now()
        async with self._turn:
            # One question is enough for all that have come before it.
            is_asked = self._has_been and self._asked_at > called_at
            if not (is_asked if has_written else self._is_fresh()):
                await self._ask()

    def _is_fresh(self) -> bool:
        now = self._env.now()
        if self._current_at is not None and now < self._current_at + FRESHNESS_AGE_S:
            return True
        is_paused = self._failed_at is not None and now < self._failed_at + PAUSE_S
        return is_paused and self._has_been

    async def _ask(self) -> None:
        self._asked_at = began = self._env.now()
        # All callers wait for this call, so the leader must not make it wait for one user's turn.
        caller = current_caller.set(None)
        try:
            if self._leader.is_here:
                await catch_up(self._store)
            else:
                request = codec.encode(GetClusterRequest())
                data = await self._leader.forward(FRESHNESS_METHOD, request, deadline_s=DEADLINE_S)
                await self._reach(codec.decode(GetClusterResponse, data).version)
        except (CallError, TimeoutError) as error:
            self._why = str(error) or "the leader is far ahead"
            self._current_at, self._failed_at = None, self._env.now()
            if not self._has_been:
                why = f"this manager doesn't know the cluster's state yet: {self._why}"
                raise CallError(Code.UNAVAILABLE, why) from None
            return
        finally:
            current_caller.reset(caller)
        self._current_at, self._failed_at = began, None
        self._has_been, self._why = True, ""

    async def _reach(self, version: int) -> None:
        reached = asyncio.Event()

        def look(_: object = None) -> None:
            if self._store.version >= version:
                reached.set()

        unsubscribe = self._store.subscribe(look)
        try:
            look()
            await self._env.clock.within(DEADLINE_S, reached.wait())
        finally:
            unsubscribe()


REACHABILITY_METHOD = "skep.v1.Control/ListManagers"
# A client that waits for a service lists the nodes five times a second.
REACHABILITY_AGE_S = 2.0
# One that doesn't answer delays only the first list.
FIRST_DEADLINE_S = 1.0


class Reachability:
    """Keeps `unreachable` current while clients list nodes."""

    def __init__(self, env: Env, channel: OwnChannel) -> None:
        self._env = env
        self._channel = channel
        self._looked_at: float | None = None
        self.unreachable: frozenset[str] = frozenset()
        """The nodes of managers that didn't answer the last time."""

    async def refresh(self) -> None:
        """Ask all managers, unless that was done just now. Waits only the first time."""
        is_first, now = self._looked_at is None, self._env.now()
        if self._looked_at is not None and now < self._looked_at + REACHABILITY_AGE_S:
            return
        self._looked_at = now
        asking = self._env.spawn("gateway/managers", self._ask())
        if is_first:
            with contextlib.suppress(TimeoutError):
                await self._env.clock.within(FIRST_DEADLINE_S, asyncio.shield(asking))

    async def _ask(self) -> None:
        with contextlib.suppress(CallError, Rejected, Retryable):
            found = await self._channel.call(
                REACHABILITY_METHOD, ListManagersRequest(), ListManagersResponse
            )
            away = (view.node_id for view in found.managers if not view.is_reachable)
            self.unreachable = frozenset(away)
