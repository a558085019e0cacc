"""Status reports from each manager to the leader.

A report shows that the manager is alive, and says which of its netproxies have not applied their
endpoints. Reports are sent whenever a netproxy makes progress, and at least once per second.
"""

from __future__ import annotations

import logging
from collections.abc import Hashable
from contextlib import suppress
from functools import partial

from skep.api import codec
from skep.domain.base import NodeId, replace
from skep.domain.compatibility import FEATURE_LEVEL
from skep.domain.messages.managers import ManagerReport, ManagerReportResponse
from skep.domain.rows.stacks import Stack, StackRevision
from skep.errors import CallError, Retryable
from skep.manager.cluster.leader.client import LeaderClient
from skep.manager.database.reconciler.loop import key_queue
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.features import is_upgraded, mark_upgraded
from skep.manager.database.store.store import OutcomeUnknown, Store
from skep.manager.orchestration.dispatcher.actor import Dispatcher
from skep.manager.orchestration.endpoints.service import EndpointServer
from skep.manager.workloads.stacks.core.releases import conversion
from skep.runtime.actor import Actor
from skep.runtime.env import CallHandler, Env, Timer

log = logging.getLogger(__name__)

METHOD = "skep.v1.Managers/ReportStatus"
PERIOD_S = 1.0
CALL_DEADLINE_S = 1.0
# The pause after a report, for each netproxy in it. This limits large reports to a few percent of
# a core, and does not delay the reports of small clusters.
PAUSE_PER_NETPROXY_S = 0.0001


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
        self._confirmed_list = 0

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
        leader = self._leader
        leader.lego_missing[self._me] = not leader.has_lego()
        report = self._build_report()
        if (response := await self._deliver(report)) is None:
            return
        self._endpoints.handle_duplicates(response.copies)
        self._endpoints.set_suspects(response.suspects)
        if self._confirmed_list and not response.list_version:
            self.mailbox.send("report")
        self._confirmed_list = response.list_version
        if leader.is_leader:
            await self._raise_feature_level()
            await self._convert_next_row()
        assert report.endpoints is not None
        if size := len(report.netproxies) + len(report.endpoints.behind):
            await self.env.clock.sleep(min(size * PAUSE_PER_NETPROXY_S, PERIOD_S))

    def _build_report(self) -> ManagerReport:
        progress = self._endpoints.progress()
        is_list_omitted = progress.list_version == self._confirmed_list
        return ManagerReport(
            node_id=self._me,
            applied_version=self._store.version,
            netproxies=() if is_list_omitted else self._endpoints.list_netproxies(),
            feature_level=FEATURE_LEVEL,
            release=self._leader.releases.get(self._me, ""),
            is_lego_missing=self._leader.lego_missing[self._me],
            endpoints=replace(progress, is_list_omitted=is_list_omitted),
        )

    async def _deliver(self, report: ManagerReport) -> ManagerReportResponse | None:
        """Return the leader's response to a report, or None if there is none."""
        leader = self._leader
        if leader.is_leader:
            return None if leader.dispatcher is None else self._process(leader.dispatcher, report)
        if leader.address is None:
            return None
        try:
            response = await leader.call(
                leader.address, METHOD, codec.encode(report), deadline_s=CALL_DEADLINE_S
            )
        except CallError as error:
            log.debug("report to=%s failed why=%s", leader.address, error)
            return None
        return codec.decode(ManagerReportResponse, response)

    def _process(self, dispatcher: Dispatcher, report: ManagerReport) -> ManagerReportResponse:
        has_list = report.endpoints is None or not report.endpoints.is_list_omitted
        if has_list and self._leader.on_netproxies is not None:
            self._leader.on_netproxies(report.node_id, report.netproxies)
        return dispatcher.netproxies_reported(report)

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
        if (dispatcher := self._leader.dispatcher) is None:
            raise failed_precondition("this manager is not the leader")
        self._feature_levels[report.node_id] = report.feature_level
        self._leader.lego_missing[report.node_id] = report.is_lego_missing
        response = self._process(dispatcher, report)
        # An upgrade completes when the release is recorded, and deploys must work from then on.
        await self._raise_feature_level()
        self._leader.releases[report.node_id] = report.release
        await dispatcher.manager_reported(report.node_id)
        return codec.encode(response)
