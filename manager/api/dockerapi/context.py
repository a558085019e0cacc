"""State shared by all Docker API handlers, including manager reachability."""

from __future__ import annotations

import asyncio
import contextlib
import platform
from dataclasses import dataclass
from typing import TypeVar

from skep.domain.identity import current_caller
from skep.domain.messages.managers import ListManagersRequest, ListManagersResponse
from skep.domain.rows.objects import Config, Object, Secret, Service
from skep.errors import CallError, Rejected, Retryable
from skep.manager.api.barrier import ReadBarrier
from skep.manager.api.dockerapi.channel import LocalChannel
from skep.manager.api.dockerapi.core.facts import Facts
from skep.manager.api.dockerapi.core.filters import Filters, scan
from skep.manager.api.responses import cache_rows
from skep.manager.cluster.leader.bootstrap import ManagerConfig
from skep.manager.cluster.leader.client import LeaderClient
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
