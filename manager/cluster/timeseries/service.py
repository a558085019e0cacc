"""Stores and serves the metrics of tasks, nodes and ports.

Nodes report to the leader, and every manager keeps a copy by polling the others for the reports it
is missing. The data therefore survives the replacement of managers and the loss of nodes.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from functools import partial

from skep.api import codec
from skep.domain.base import SECOND_NS, replace
from skep.domain.identity import current_caller
from skep.domain.ingress import is_router
from skep.domain.messages.history import (
    REPORT_SAMPLES_LIMIT,
    STEP_S,
    Annotation,
    FollowHistoryRequest,
    FollowHistoryResponse,
    GetHistoryRequest,
    HistoryReport,
    HistoryReportResponse,
    PackedBatch,
    Subject,
)
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Service, Task
from skep.domain.samples import count_samples, list_services, pack_batch
from skep.errors import CallError, Code
from skep.manager.cluster.leader.client import LeaderClient
from skep.manager.cluster.timeseries.core.annotations import CRASH, annotation_for
from skep.manager.cluster.timeseries.core.backlog import Backlog
from skep.manager.cluster.timeseries.core.minutes import MINUTE_S, MinuteBuffer
from skep.manager.cluster.timeseries.core.retention import (
    HOUR_S,
    QUARTER_S,
    RangeQuery,
    Table,
    TimeSeriesStorage,
)
from skep.manager.cluster.timeseries.queries import Queries
from skep.manager.database.store.core.command import Change
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.store import Store
from skep.manager.orchestration.dispatcher.core.nodes import node_name
from skep.manager.orchestration.identity.meter import UserMeter
from skep.manager.orchestration.services.metric_accounts import find_account
from skep.manager.workloads.authorization.core.redaction import Redactor
from skep.runtime.env import CallHandler, Env

log = logging.getLogger(__name__)

REPORT = "skep.v1.History/ReportHistory"
FOLLOW = "skep.v1.Managers/FollowHistory"
GET = "skep.v1.Control/GetHistory"
PERIOD_S = 10.0
FIRST_PERIOD_S = 0.5
CALL_DEADLINE_S = 5.0
# A node's clock can be off by any amount. Smaller differences are attributed to network latency.
SKEW_S = 2
# Fits a report with the maximum number of samples of the largest kind, with long names.
REPORT_LIMIT_BYTES = 3 * 1024**2
# Annotations of each kind that an account can add in an hour. They share the file with the samples.
ACCOUNT_ANNOTATIONS_LIMIT = 500
# Nodes may report the series of a service that no longer exists, whoever owned it.
_REMOVED_ACCOUNT = "(removed services)"


class TimeSeriesService:
    """Ingests, replicates and queries time series on one manager.

    `address` is this manager's control API address. If `disk` is None, reports are discarded and
    queries fail.
    """

    def __init__(  # noqa: PLR0913
        self,
        env: Env,
        store: Store,
        leader: LeaderClient,
        address: str,
        disk: TimeSeriesStorage | None,
        meter: UserMeter | None = None,
    ) -> None:
        self._env = env
        self._store = store
        self._leader = leader
        self._address = address
        self._disk = disk
        self._minutes = MinuteBuffer(self._find_account)
        self._queries = Queries(env, store, leader, self._minutes, meter or UserMeter(env))
        self._mark_counts: Counter[tuple[str, str]] = Counter()
        self._mark_hour = 0
        self._marks: list[Annotation] = []
        self._backlog = Backlog(env.ids.new_id())
        self._failing: set[str] = set()
        self.is_open = asyncio.Event()

    def handlers(self) -> dict[str, CallHandler]:
        """Return the handlers, keyed by method name."""
        get = self._leader.call_handlers(GET, self._get)

        async def route_get(data: bytes) -> bytes:
            is_stale = codec.decode(GetHistoryRequest, data).allow_stale
            return await (self._get if is_stale else get[GET])(data)

        report = self._leader.call_handlers(REPORT, self._report)
        return {**report, FOLLOW: self._serve_backlog, **get, GET: route_get}

    async def run(self) -> None:
        """Replicate reports from the other managers and write completed minutes to disk."""
        if self._disk is None:
            return
        try:
            await self._disk.open()
        except OSError as error:
            log.warning("history kept=no why=%s", error)
            self._disk = None
            return
        self._store.subscribe(self._on_commit, (Service, Task, Node))
        self.is_open.set()
        downsampled_quarter, has_replicated = 0, False
        while True:
            # After a restart, quickly fetch the reports that had not been written to disk.
            await self._env.clock.sleep(PERIOD_S if has_replicated else FIRST_PERIOD_S)
            has_replicated = has_replicated or self._leader.address is not None
            await self._replicate()
            if self._disk is None:
                return
            now_s = self._now_s()
            minutes, marks = self._minutes.pop_complete(now_s), self._marks
            self._marks = []
            try:
                if minutes or marks:
                    await self._disk.write(minutes, marks)
                if now_s // QUARTER_S != downsampled_quarter:
                    downsampled_quarter = now_s // QUARTER_S
                    await self._disk.downsample(now_s)
            except OSError as error:
                # A full disk must not crash the manager.
                log.warning("history written=no why=%s", error)

    async def close(self) -> None:
        """Flush buffered data and close the database."""
        if self._disk is not None:
            disk, self._disk = self._disk, None
            try:
                await disk.write(self._minutes.all(), self._marks)
            except OSError as error:
                log.warning("history written=no why=%s", error)
            await disk.close()

    async def read(self, query: RangeQuery) -> Table:
        """Run a query for one of the leader's actors.

        Raises:
            OSError: There is no history, or the query is too large.
        """
        disk = self._disk
        if disk is None or not self.is_open.is_set():
            raise OSError("metrics history is not available")
        recent = self._minutes.all()
        if await disk.fit(query, recent) != query:
            raise OSError("the query has too many series")
        return await disk.read(query, recent)

    def pop_failing_services(self) -> list[str]:
        """Return the services for which routers have reported failures since the previous call."""
        names, self._failing = sorted(self._failing), set()
        return names

    def _now_s(self) -> int:
        return self._env.wall() // SECOND_NS

    # --------------------------------------------------------------------------------- reports

    async def _report(self, data: bytes) -> bytes:
        if len(data) > REPORT_LIMIT_BYTES:
            # Decoding would take too long, and the agent would resend the report after an error.
            log.warning("history report=dropped bytes=%d", len(data))
            return codec.encode(HistoryReportResponse(accepts_packed=True))
        report, caller = codec.decode(HistoryReport, data), current_caller.get()
        if caller is None:
            raise CallError(Code.PERMISSION_DENIED, "a cluster certificate is required")
        if self._disk is not None:
            node, now_s = caller.identity.name, self._now_s()
            batches = self._minutes.ingest(node, _normalize_batches(report, now_s))
            self._backlog.add(node, batches, self._env.now())
            self._record_failures(node, batches)
        return codec.encode(HistoryReportResponse(accepts_packed=True))

    def _record_failures(self, node_id: str, batches: tuple[PackedBatch, ...]) -> None:
        view = self._store.tables
        names = {name for batch in batches for name in list_services(batch, Subject.FAILURE)}
        if names and _runs_router(view, node_id):
            self._failing |= {name for name in names if view.named(Service, name) is not None}

    async def _serve_backlog(self, data: bytes) -> bytes:
        """Return the reports that another manager is missing."""
        return codec.encode(self._backlog.respond(codec.decode(FollowHistoryRequest, data)))

    async def _replicate(self) -> None:
        """Fetch new reports from the other managers, starting with the leader.

        The others may have reports from a previous leader.
        """
        for address in self._leader.list_managers():
            if address == self._address:
                continue
            try:
                while await self._fetch_reports(address):
                    pass
            except CallError as error:
                log.debug("history of=%s fetch failed why=%s", address, error)

    async def _fetch_reports(self, address: str) -> bool:
        """Fetch the next reports from a manager, and return whether it has more.

        Raises:
            CallError: The call failed.
        """
        request = codec.encode(self._backlog.request())
        data = await self._leader.call(address, FOLLOW, request, deadline_s=CALL_DEADLINE_S)
        response = codec.decode(FollowHistoryResponse, data)
        for report in self._backlog.merge(response, self._env.now()):
            self._minutes.ingest(report.node, report.batches)
        return response.has_more

    def _on_commit(self, changes: list[Change]) -> None:
        name_node = partial(node_name, self._store.tables)
        for change in changes:
            mark = annotation_for(change.old, change.row, self._now_s(), name_node)
            if mark is None:
                continue
            # A crash-looping service gets only one annotation per `PERIOD_S`.
            if mark.kind != CRASH or not any(
                (recent.kind, recent.service, recent.node) == (CRASH, mark.service, mark.node)
                for recent in self._marks[-20:]
            ):
                self._add_mark(mark)

    def _add_mark(self, mark: Annotation) -> None:
        if self._mark_hour != mark.at_s // HOUR_S:
            self._mark_hour = mark.at_s // HOUR_S
            self._mark_counts.clear()
        if account := mark.service and self._find_account(mark.service):
            self._mark_counts[account, mark.kind] += 1
        if self._mark_counts[account, mark.kind] <= ACCOUNT_ANNOTATIONS_LIMIT:
            self._marks.append(mark)

    def _find_account(self, service_name: str) -> str:
        view = self._store.tables
        service = view.named(Service, service_name)
        return _REMOVED_ACCOUNT if service is None else find_account(view, service)

    async def _get(self, data: bytes) -> bytes:
        request = codec.decode(GetHistoryRequest, data)
        if self._disk is None:
            raise CallError(Code.UNAVAILABLE, "metrics history is not available on this manager")
        response = await self._queries.run(self._disk, request, self._marks)
        return codec.encode(Redactor(self._store.tables, current_caller.get()).apply(response))


def _runs_router(view: View, node_id: str) -> bool:
    tasks = (task for task in view.tasks_of_node(node_id) if not task.is_terminal)
    services = (view.get(Service, task.service_id) for task in tasks)
    return any(service is not None and is_router(service.spec) for service in services)


def _normalize_batches(report: HistoryReport, now_s: int) -> tuple[PackedBatch, ...]:
    """Shift a node's sample batches to this manager's clock, dropping out-of-range data."""
    skew_s = report.now_s - now_s
    shift = round(skew_s / STEP_S) * STEP_S if abs(skew_s) > SKEW_S else 0
    batches, remaining = [], REPORT_SAMPLES_LIMIT
    for batch in report.packed_batches or map(pack_batch, report.batches):
        remaining -= count_samples(batch)
        if remaining < 0:
            break
        at_s = batch.at_s - shift
        if now_s - HOUR_S < at_s <= now_s + MINUTE_S:
            batches.append(replace(batch, at_s=at_s // STEP_S * STEP_S))
    return tuple(batches)
