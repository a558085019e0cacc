"""Stores and serves the metrics of tasks, nodes and ports.

Nodes report to the leader, and every manager keeps a copy by polling the others for the reports it
is missing. The data therefore survives the replacement of managers and the loss of nodes.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Iterable, Sequence

from skep.api import codec
from skep.domain.base import SECOND_NS
from skep.domain.identity import current_caller
from skep.domain.messages.history import (
    LATENCY_BOUNDS_S,
    MEASURES,
    REQUEST_SUBJECTS,
    STEP_S,
    Annotation,
    FollowHistoryRequest,
    FollowHistoryResponse,
    GetHistoryRequest,
    GetHistoryResponse,
    HistoryReport,
    HistoryReportResponse,
    HistoryScope,
    SampleBatch,
    Series,
    Subject,
)
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Service, Task
from skep.errors import CallError, Code, invalid_field
from skep.manager.cluster.leader.client import LeaderClient
from skep.manager.cluster.timeseries.core.annotations import CRASH, annotation_for
from skep.manager.cluster.timeseries.core.backlog import Backlog
from skep.manager.cluster.timeseries.core.minutes import MINUTE_S, MinuteBuffer
from skep.manager.cluster.timeseries.core.quantiles import quantile
from skep.manager.cluster.timeseries.core.retention import (
    HOUR_S,
    QUARTER_S,
    RETENTION_S,
    SUBJECTS,
    RangeQuery,
    Table,
    TimeSeriesStorage,
)
from skep.manager.database.store.core.command import Change
from skep.manager.database.store.store import Store
from skep.manager.orchestration.services.revisions import stack_name
from skep.manager.workloads.authorization.core.redaction import Redactor
from skep.runtime.env import CallHandler, Env

log = logging.getLogger(__name__)

REPORT = "skep.v1.History/ReportHistory"
FOLLOW = "skep.v1.Managers/FollowHistory"
GET = "skep.v1.Control/GetHistory"
PERIOD_S = 10.0
FIRST_PERIOD_S = 0.5
# Samples from all nodes have arrived after this delay.
LAG_S = 12
# Routers report each sample at once, so it reaches the leader within this time.
REQUESTS_DELAY_S = 2
CALL_DEADLINE_S = 5.0
# A node's clock can be off by any amount. Smaller differences are attributed to network latency.
SKEW_S = 2
# Fits a report with the maximum number of samples of the largest kind, with long names.
REPORT_LIMIT_BYTES = 3 * 1024**2
NAME_LIMIT = 300
POINTS_LIMIT = 1500
NAMES_LIMIT = 1000


class TimeSeriesService:
    """Ingests, replicates and queries time series on one manager.

    `address` is this manager's control API address. If `disk` is None, reports are discarded and
    queries fail.
    """

    def __init__(
        self,
        env: Env,
        store: Store,
        leader: LeaderClient,
        address: str,
        disk: TimeSeriesStorage | None,
    ) -> None:
        self._env = env
        self._store = store
        self._leader = leader
        self._address = address
        self._disk = disk
        self._minutes = MinuteBuffer()
        self._marks: list[Annotation] = []
        self._backlog = Backlog(env.ids.new_id())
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
                await disk.write(tuple(self._minutes.all()), self._marks)
            except OSError as error:
                log.warning("history written=no why=%s", error)
            await disk.close()

    def _now_s(self) -> int:
        return self._env.wall() // SECOND_NS

    # --------------------------------------------------------------------------------- reports

    async def _report(self, data: bytes) -> bytes:
        if len(data) > REPORT_LIMIT_BYTES:
            # Decoding would take too long, and the agent would resend the report after an error.
            log.warning("history report=dropped bytes=%d", len(data))
            return codec.encode(HistoryReportResponse())
        report, caller = codec.decode(HistoryReport, data), current_caller.get()
        if caller is None:
            raise CallError(Code.PERMISSION_DENIED, "a cluster certificate is required")
        if self._disk is not None:
            node, now_s = caller.identity.name, self._now_s()
            batches = self._minutes.ingest(node, _normalize_batches(report, now_s))
            self._backlog.add(node, HistoryReport(now_s=now_s, batches=batches), self._env.now())
        return codec.encode(HistoryReportResponse())

    async def _serve_backlog(self, data: bytes) -> bytes:
        """Return the reports that another manager is missing."""
        return codec.encode(self._backlog.respond(codec.decode(FollowHistoryRequest, data)))

    async def _replicate(self) -> None:
        """Fetch new reports from the other managers, starting with the leader.

        The others may have reports from a previous leader.
        """
        for address in dict.fromkeys((self._leader.address, *self._leader.managers)):
            if address is None or address == self._address:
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
        for node, report in self._backlog.merge(response, self._env.now()):
            self._minutes.ingest(node, report.batches)
        return response.has_more

    def _on_commit(self, changes: list[Change]) -> None:
        for change in changes:
            mark = annotation_for(change.old, change.row, self._now_s(), self._node_name)
            if mark is None:
                continue
            # A crash-looping service gets only one annotation per `PERIOD_S`.
            if mark.kind != CRASH or not any(
                (recent.kind, recent.service, recent.node) == (CRASH, mark.service, mark.node)
                for recent in self._marks[-20:]
            ):
                self._marks.append(mark)

    def _node_name(self, node_id: str) -> str:
        node = self._store.tables.get(Node, node_id)
        return node_id if node is None else node.name

    # ----------------------------------------------------------------------------------- queries

    async def _get(self, data: bytes) -> bytes:
        request = codec.decode(GetHistoryRequest, data)
        if self._disk is None:
            raise CallError(Code.UNAVAILABLE, "metrics history is not available on this manager")
        step_s, count = _validate_query(request)
        is_prompt = self._leader.is_leader and SUBJECTS[request.scope] in REQUEST_SUBJECTS
        # The last sample of a step is taken `STEP_S` before the step ends.
        lag_s = REQUESTS_DELAY_S - STEP_S if is_prompt else LAG_S
        first_at_s = ((self._now_s() - lag_s) // step_s - count) * step_s
        names = self._storage_names(request)
        scope = HistoryScope.SERVICES if request.scope is HistoryScope.STACKS else request.scope
        query, table = RangeQuery(scope, names, first_at_s, count, step_s), Table()
        if names or not request.names:
            table = await self._disk.read(query, tuple(self._minutes.all()))
        if request.scope is HistoryScope.STACKS:
            table = self._sum_by_stack(table)
        if request.scope is HistoryScope.NODES:
            table = {self._node_name(name): columns for name, columns in table.items()}
        marks = await self._disk.marks(first_at_s)
        requested = set(request.names) | set(names)
        marks = tuple(
            mark
            for mark in (*marks, *self._marks)
            if not requested
            or mark.service in requested
            or mark.node in requested
            or any(name.startswith(f"{mark.service}.") for name in requested if mark.service)
        )
        curves = tuple(_build_series(SUBJECTS[scope], table))
        response = GetHistoryResponse(
            first_at_s=first_at_s, step_s=step_s, series=curves, annotations=marks
        )
        return codec.encode(Redactor(self._store.tables, current_caller.get()).apply(response))

    def _storage_names(self, request: GetHistoryRequest) -> tuple[str, ...]:
        """Translate the requested names to the names used in the database."""
        view = self._store.tables
        if request.scope is HistoryScope.NODES:
            return tuple(row.id for row in view.all(Node) if {row.id, row.name} & {*request.names})
        if request.scope is HistoryScope.STACKS and request.names:
            services = view.all(Service)
            return tuple(row.name for row in services if stack_name(view, row) in request.names)
        return request.names

    def _sum_by_stack(self, table: Table) -> Table:
        view, totals = self._store.tables, Table()
        for name, columns in table.items():
            stack = stack_name(view, view.named(Service, name))
            if not stack:
                continue
            old = totals.get(stack)
            totals[stack] = columns if old is None else _add_columns(old, columns)
        return totals


def _add_columns(left: Sequence[list[float]], right: Sequence[list[float]]) -> list[list[float]]:
    return [
        [b if a != a else a if b != b else a + b for a, b in zip(old, new, strict=True)]
        for old, new in zip(left, right, strict=True)
    ]


def _normalize_batches(report: HistoryReport, now_s: int) -> tuple[SampleBatch, ...]:
    """Shift a node's sample batches to this manager's clock, dropping out-of-range data."""
    skew_s = report.now_s - now_s
    shift = round(skew_s / STEP_S) * STEP_S if abs(skew_s) > SKEW_S else 0
    batches = []
    for batch in report.batches[-HOUR_S // STEP_S :]:
        samples = tuple(
            sample
            for sample in batch.samples
            if len(sample.service) + len(sample.name) <= NAME_LIMIT
        )
        at_s = batch.at_s - shift
        if now_s - HOUR_S < at_s <= now_s + MINUTE_S:
            batches.append(SampleBatch(at_s=at_s // STEP_S * STEP_S, samples=samples))
    return tuple(batches)


def _validate_query(request: GetHistoryRequest) -> tuple[int, int]:
    """Return the step size and the number of steps, or raise Rejected if they are invalid."""
    step_s, since_s = request.step_s, request.since_s
    if not 0 < since_s <= RETENTION_S:
        raise invalid_field(
            "since_s", f"must be between 1 and {RETENTION_S}; metrics are retained for 14 days"
        )
    resolution_s = STEP_S if step_s < MINUTE_S else MINUTE_S if step_s < QUARTER_S else QUARTER_S
    if step_s <= 0 or step_s % resolution_s:
        raise invalid_field(
            "step_s",
            "must be a multiple of 5; from 60 up, a multiple of 60; from 900 up, a multiple of 900",
        )
    if step_s < QUARTER_S and since_s > HOUR_S:
        raise invalid_field("step_s", "must be a multiple of 900 for ranges longer than one hour")
    count = math.ceil(since_s / step_s)
    if count > POINTS_LIMIT:
        raise invalid_field(
            "step_s", f"the query has {count} steps, but at most {POINTS_LIMIT} are allowed"
        )
    if len(request.names) > NAMES_LIMIT:
        raise invalid_field("names", f"at most {NAMES_LIMIT} names are allowed")
    return step_s, count


def _build_series(subject: Subject, table: Table) -> Iterable[Series]:
    for name, columns in sorted(table.items()):
        measures = list(zip(MEASURES[subject], columns, strict=True))
        if subject in REQUEST_SUBJECTS:
            counts = [column for _, column in measures[2:]]
            histograms = list(zip(*counts, strict=True))
            measures = measures[:2]
            for fraction in (0.5, 0.99):
                points = [
                    quantile(histogram, LATENCY_BOUNDS_S, fraction) for histogram in histograms
                ]
                measures.append((f"p{fraction * 100:g}", points))
        for measure, points in measures:
            yield Series(name=name, measure=measure, points=tuple(points))
