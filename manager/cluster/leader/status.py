"""Status reports from each manager to the leader.

A report shows that the manager is alive and lists the endpoint version that each of its netproxies
has applied. Reports are sent whenever a netproxy makes progress, and at least once per second.
"""

from __future__ import annotations

import logging
from collections.abc import Hashable
from contextlib import suppress
from functools import partial

from skep.api import codec
from skep.domain.base import NodeId
from skep.domain.compatibility import FEATURE_LEVEL
from skep.domain.messages.managers import ManagerReport, ManagerReportResponse
from skep.domain.rows.stacks import Stack, StackRevision
from skep.errors import CallError, Retryable
from skep.manager.cluster.leader.client import LeaderClient
from skep.manager.database.reconciler.loop import key_queue
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.features import is_upgraded, mark_upgraded
from skep.manager.database.store.store import OutcomeUnknown, Store
from skep.manager.orchestration.endpoints.service import EndpointServer
from skep.manager.workloads.stacks.core.releases import conversion
from skep.runtime.actor import Actor
from skep.runtime.env import CallHandler, Env, Timer

log = logging.getLogger(__name__)

METHOD = "skep.v1.Managers/ReportStatus"
PERIOD_S = 1.0
CALL_DEADLINE_S = 1.0


class StatusReporter(Actor[Hashable]):
    """Actor that sends status reports to the leader, or receives them on the leader."""

    def __init__(
        self, env: Env, store: Store, leader: LeaderClient, endpoints: EndpointServer, me: NodeId
    ) -> None:
        super().__init__(env, key_queue("status"))
        self._store = store
        self._leader = leader
        self._endpoints = endpoints
        self._me = me
        self._feature_levels: dict[str, int] = {me: FEATURE_LEVEL}
        self._unconverted: list[Stack | StackRevision] | None = None
        self._timer: Timer | None = None

    def handlers(self) -> dict[str, CallHandler]:
        """Return the handler for other managers' reports."""
        return {METHOD: self._receive}

    async def started(self) -> None:
        """Start reporting once per second and whenever a netproxy makes progress."""
        self._endpoints.on_progress = lambda: self.mailbox.send("report")
        self._set_timer()

    async def stopped(self) -> None:
        """Stop reporting."""
        if self._timer is not None:
            self._timer.cancel()

    async def handle(self, message: Hashable) -> None:
        """Send one report."""
        leader, progress = self._leader, self._endpoints.progress()
        leader.lego_missing[self._me] = not leader.has_lego()
        if leader.is_leader:
            if leader.on_netproxies is not None:
                leader.on_netproxies(self._me, progress)
            if leader.dispatcher is not None:
                verdict = leader.dispatcher.netproxies_reported(self._me, progress)
                self._endpoints.handle_duplicates(verdict)
                self._endpoints.set_suspects(leader.dispatcher.paths.suspects)
                await self._raise_feature_level()
                await self._convert_next_row()
            return
        if leader.address is None:
            return
        report = ManagerReport(
            node_id=self._me,
            applied_version=self._store.version,
            netproxies=progress,
            feature_level=FEATURE_LEVEL,
            release=leader.releases.get(self._me, ""),
            is_lego_missing=leader.lego_missing[self._me],
        )
        try:
            response = await leader.call(
                leader.address, METHOD, codec.encode(report), deadline_s=CALL_DEADLINE_S
            )
        except CallError as error:
            log.debug("report to=%s failed why=%s", leader.address, error)
            return
        decided = codec.decode(ManagerReportResponse, response)
        self._endpoints.handle_duplicates(decided.copies)
        self._endpoints.set_suspects(decided.suspects)

    async def _raise_feature_level(self) -> None:
        """Raise the level once all managers support it. The next report retries a failure."""
        levels = (self._feature_levels.get(node_id, 0) for node_id in self._leader.manager_ids)
        if not is_upgraded(self._store.tables) and min(levels, default=0) >= FEATURE_LEVEL:
            with suppress(Retryable, OutcomeUnknown):
                await self._store.update(mark_upgraded, term=self._leader.term)

    async def _convert_next_row(self) -> None:
        """Finish a conversion that had to wait for the new level, or that a backup needs."""
        if self._unconverted is None and is_upgraded(self._store.tables):
            self._unconverted = conversion.list_unconverted(self._store.tables)
        if self._unconverted:
            write = partial(conversion.convert, listed=self._unconverted[0])
            with suppress(Retryable, OutcomeUnknown):
                await self._store.update(write, term=self._leader.term)
                del self._unconverted[0]
                self.mailbox.send("report")

    def _set_timer(self) -> None:
        self._timer = self.env.clock.call_at(self.env.now() + PERIOD_S, self._on_timer)

    def _on_timer(self) -> None:
        self._set_timer()
        self.mailbox.send("report")

    async def _receive(self, data: bytes) -> bytes:
        report = codec.decode(ManagerReport, data)
        if self._leader.dispatcher is None:
            raise failed_precondition("this manager is not the leader")
        self._feature_levels[report.node_id] = report.feature_level
        self._leader.releases[report.node_id] = report.release
        self._leader.lego_missing[report.node_id] = report.is_lego_missing
        if self._leader.on_netproxies is not None:
            self._leader.on_netproxies(report.node_id, report.netproxies)
        suspects = self._leader.dispatcher.paths.suspects
        verdict = await self._leader.dispatcher.manager_reported(report)
        response = ManagerReportResponse(term=self._leader.term, copies=verdict, suspects=suspects)
        return codec.encode(response)
