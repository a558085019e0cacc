"""Serves `GetHistory`. A query is downsampled until it is within the limits, and only then read."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Iterable, Sequence

from skep.domain.base import SECOND_NS
from skep.domain.identity import current_caller
from skep.domain.messages.history import (
    LATENCY_BOUNDS_S,
    MEASURES,
    REQUEST_SUBJECTS,
    STEP_S,
    Annotation,
    GetHistoryRequest,
    GetHistoryResponse,
    HistoryScope,
    Series,
    Subject,
)
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Service
from skep.errors import invalid_field
from skep.manager.cluster.leader.client import LeaderClient
from skep.manager.cluster.timeseries.core.downsampling import too_large_error
from skep.manager.cluster.timeseries.core.minutes import MINUTE_S, MinuteBuffer
from skep.manager.cluster.timeseries.core.quantiles import quantile
from skep.manager.cluster.timeseries.core.retention import (
    ANNOTATIONS_LIMIT,
    HOUR_S,
    QUARTER_S,
    RETENTION_S,
    SUBJECTS,
    RangeQuery,
    Table,
    TimeSeriesStorage,
)
from skep.manager.database.rpc.pauses import with_pauses
from skep.manager.database.store.store import Store
from skep.manager.orchestration.dispatcher.core.nodes import node_name
from skep.manager.orchestration.identity.meter import UserMeter
from skep.manager.orchestration.services.revisions import stack_name
from skep.runtime.env import Env

# Samples from all nodes have arrived after this delay.
LAG_S = 12
# Routers report each sample at once, so it reaches the leader within this time.
REQUESTS_DELAY_S = 2
STEPS_LIMIT = 1500
NAMES_LIMIT = 1000


class Queries:
    """Runs range queries on the stored data, and on the `minutes` that are not written yet."""

    def __init__(
        self, env: Env, store: Store, leader: LeaderClient, minutes: MinuteBuffer, meter: UserMeter
    ) -> None:
        self._env = env
        self._store = store
        self._leader = leader
        self._minutes = minutes
        self._meter = meter
        self._reading = asyncio.Lock()

    async def run(
        self, disk: TimeSeriesStorage, request: GetHistoryRequest, unwritten: Sequence[Annotation]
    ) -> GetHistoryResponse:
        """Return the unredacted response. Raises Rejected if the query is invalid or too large."""
        step_s, count = _validate_query(request)
        is_prompt = self._leader.is_leader and SUBJECTS[request.scope] in REQUEST_SUBJECTS
        # The last sample of a step is taken `STEP_S` before the step ends.
        lag_s = REQUESTS_DELAY_S - STEP_S if is_prompt else LAG_S
        first_at_s = ((self._env.wall() // SECOND_NS - lag_s) // step_s - count) * step_s
        names = self._storage_names(request)
        scope = HistoryScope.SERVICES if request.scope is HistoryScope.STACKS else request.scope
        query, table = RangeQuery(scope, names, first_at_s, count, step_s), Table()
        # A task's annotations are those of its service.
        subjects = {*request.names, *names, *(name.rpartition(".")[0] for name in names)} - {""}
        marks = await disk.marks(first_at_s, sorted(subjects))
        marks += tuple(m for m in unwritten if not subjects or {m.service, m.node} & subjects)
        if names or not request.names:
            query, table = await self._read(disk, query)
        if request.scope is HistoryScope.STACKS:
            table = self._sum_by_stack(table)
        if request.scope is HistoryScope.NODES:
            table = {
                node_name(self._store.tables, name): columns for name, columns in table.items()
            }
        series = with_pauses(self._env, _build_series(SUBJECTS[scope], table, request.average))
        return GetHistoryResponse(
            first_at_s=query.first_at_s,
            step_s=query.step_s,
            series=tuple([item async for item in series]),
            annotations=marks[-ANNOTATIONS_LIMIT:],
        )

    async def _read(self, disk: TimeSeriesStorage, query: RangeQuery) -> tuple[RangeQuery, Table]:
        """Read a query in its turn, and charge the caller for the time of the database's thread."""
        caller = current_caller.get()

        async def read() -> tuple[RangeQuery | None, Table] | OSError:
            started_at, recent = self._env.now(), self._minutes.all()
            try:
                fitted = await disk.fit(query, recent)
                return fitted, Table() if fitted is None else await disk.read(fitted, recent)
            except OSError as error:
                return error
            finally:
                self._meter.charge_time(caller, self._env.now() - started_at)
                self._reading.release()

        await self._reading.acquire()
        # The thread cannot be interrupted, so a caller must not escape the charge by canceling.
        result = await asyncio.shield(self._env.spawn("history/query", read()))
        if isinstance(result, OSError):
            raise result
        fitted, table = result
        if fitted is None:
            raise too_large_error()
        return fitted, table

    def _storage_names(self, request: GetHistoryRequest) -> tuple[str, ...]:
        """Translate the requested names to the names used in the database."""
        view, names = self._store.tables, set(request.names)
        if request.scope is HistoryScope.NODES:
            return tuple(row.id for row in view.all(Node) if {row.id, row.name} & names)
        if request.scope is HistoryScope.STACKS and request.names:
            services = view.all(Service)
            return tuple(row.name for row in services if stack_name(view, row) in names)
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
    if count > STEPS_LIMIT:
        raise invalid_field(
            "step_s", f"the query has {count} steps, but at most {STEPS_LIMIT} are allowed"
        )
    if len(request.names) > NAMES_LIMIT:
        raise invalid_field("names", f"at most {NAMES_LIMIT} names are allowed")
    return step_s, count


def _average(points: Iterable[float]) -> list[float]:
    known = [point for point in points if not math.isnan(point)]
    return [sum(known) / len(known) if known else math.nan]


def _build_series(subject: Subject, table: Table, average: bool) -> Iterable[Series]:
    for name, stored in sorted(table.items()):
        columns = list(map(_average, stored)) if average else stored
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
