"""The time-series database, stored in SQLite.

Tables:
    series: One row per metrics source and node.
    recent_points: Raw samples of the last hour.
    recent_minutes: Per-minute averages, plus per-service totals.
    quarters: 15-minute averages of the last 14 days.
    marks: Annotations such as rollouts and crashes.

The recent tables are ordered by time. In the order of series, each minute would rewrite a page for
every series.
"""

from __future__ import annotations

import contextlib
import json
import logging
import operator
import sqlite3
from array import array
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

from skep.domain.base import decoder, encode
from skep.domain.messages.history import MEASURES, STEP_S, Annotation, HistoryScope, Subject
from skep.domain.samples import VALUE_BYTES
from skep.domain.tasktext import TaskText, Text
from skep.manager.cluster.timeseries.core import downsampling
from skep.manager.cluster.timeseries.core.minutes import (
    MINUTE_S,
    Block,
    SeriesKey,
    average_points,
    merge_points,
)
from skep.manager.cluster.timeseries.core.retention import (
    ANNOTATIONS_LIMIT,
    HOUR_S,
    QUARTER_S,
    RETENTION_S,
    SUBJECTS,
    RangeQuery,
    Table,
    series_name,
)
from skep.manager.cluster.timeseries.core.tables import TableBuilder

log = logging.getLogger(__name__)

# Enough for about 2,000 tasks for 14 days. Beyond that, the oldest data is dropped early.
SIZE_LIMIT_BYTES = 512 * 1024 * 1024
_CACHE_KIB = 1024
_WIDTH = max(map(len, MEASURES.values()))
_COLUMNS = range(_WIDTH)
_VALUES = ", ".join(f"v{number}" for number in _COLUMNS)
_SCHEMA = f"""
PRAGMA journal_mode = WAL;
PRAGMA synchronous = NORMAL;
PRAGMA cache_size = -{_CACHE_KIB};
CREATE TABLE IF NOT EXISTS series (
  id INTEGER PRIMARY KEY, subject TEXT, node TEXT, service TEXT, name TEXT,
  UNIQUE (subject, node, service, name));
CREATE TABLE IF NOT EXISTS recent_points (
  series INTEGER, at INTEGER, points BLOB, PRIMARY KEY (at, series)) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS recent_minutes (
  series INTEGER, at INTEGER, {_VALUES}, PRIMARY KEY (at, series)) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS quarters (
  series INTEGER, at INTEGER, {_VALUES}, PRIMARY KEY (series, at)) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS marks (
    at INTEGER, what TEXT, text TEXT, service TEXT, node TEXT, revision INTEGER
);
CREATE INDEX IF NOT EXISTS marks_at ON marks (at);
"""
_SERVICE_TOTAL = "service"
"""The subject of the precomputed totals of a service's tasks. Summing them per query takes 100 ms
or more.
"""
_NAMES = "(SELECT value FROM json_each(?))"
# The SQL expression for a series' name, by query scope.
_NAME_EXPRESSIONS = {
    HistoryScope.SERVICES: "service",
    HistoryScope.TASKS: "service || '.' || name",
    HistoryScope.NODES: "node",
    HistoryScope.PORTS: "service || ':' || name",
    HistoryScope.HOSTS: "name",
    HistoryScope.PROTOCOLS: "name",
    HistoryScope.FAILURES: "name",
    HistoryScope.REVISIONS: "service || ' revision ' || name",
}


_Totals = dict[tuple[int, str], list[float]]
"""The amounts to add to the totals of services, by time and service name."""


class Database:
    """The SQLite time-series database.

    All methods block and must be called from one thread at a time. A corrupt file is renamed and
    replaced with an empty database.
    """

    def __init__(self, path: Path) -> None:
        self._ids: dict[SeriesKey, int] = {}
        # The 15-minute averages before this time are up to date.
        self._downsampled_until = 0
        try:
            self._open(path)
        except sqlite3.DatabaseError as error:
            log.warning("file=%s quarantined why=%s", path, error)
            for suffix in ("-wal", "-shm"):
                Path(f"{path}{suffix}").unlink(missing_ok=True)
            path.replace(f"{path}.damaged")
            self._open(path)

    def _open(self, path: Path) -> None:
        self._db = sqlite3.connect(path, isolation_level=None, check_same_thread=False)
        try:
            self._db.executescript(_SCHEMA)
            self._db.execute("SELECT count(*) FROM series").fetchone()
            self._move_old_tables()
            latest = self._db.execute("SELECT max(at) FROM recent_points").fetchone()[0]
            self._written_until: int = latest or 0
        except sqlite3.DatabaseError:
            self._db.close()
            raise

    def _move_old_tables(self) -> None:
        """Move the last hour out of the tables of 0.4.0, which are ordered by series."""
        query = "SELECT name FROM sqlite_master WHERE name IN ('points', 'minutes')"
        try:
            for (table,) in self._db.execute(query).fetchall():
                with self._transaction():
                    self._db.execute(f"INSERT OR REPLACE INTO recent_{table} SELECT * FROM {table}")
                    self._db.execute(f"DROP TABLE {table}")
        except sqlite3.OperationalError as error:
            # A full disk is no reason to quarantine the file.
            log.warning("history written=no why=%s", error)

    def close(self) -> None:
        """Close the database."""
        self._db.close()

    # --------------------------------------------------------------------------------- writing

    def write(self, minutes: Iterable[Block], marks: Iterable[Annotation] = ()) -> None:
        """Write per-minute samples and annotations."""
        # New series get their IDs in this order, so most rows are appended to their table.
        blocks, totals = sorted(minutes, key=lambda block: (block.at_s, block.node)), _Totals()
        with self._transaction():
            for block in blocks:
                self._write_block(block, totals)
            width = len(MEASURES[Subject.TASK])
            sums = ", ".join(f"v{index} = v{index} + excluded.v{index}" for index in range(width))
            self._db.executemany(
                f"INSERT {_into_minutes(width)} ON CONFLICT (at, series) DO UPDATE SET {sums}",
                [
                    (self._series_id(SeriesKey(_SERVICE_TOTAL, "", service)), at_s, *added)
                    for (at_s, service), added in totals.items()
                ],
            )
            self._db.executemany(
                "INSERT INTO marks VALUES (?, ?, ?, ?, ?, ?)",
                [
                    (
                        mark.at_s,
                        mark.kind,
                        _pack(mark.text),
                        mark.service,
                        mark.node,
                        mark.revision,
                    )
                    for mark in marks
                ],
            )
        if blocks:
            self._written_until = max(self._written_until, blocks[-1].at_s)
            self._downsampled_until = min(self._downsampled_until, blocks[0].at_s)

    def _write_block(self, block: Block, totals: _Totals) -> None:
        at_s, all_averages, task = block.at_s, block.list_averages(), Subject.TASK
        may_exist = at_s <= self._written_until
        raw_rows, rows_by_width = [], defaultdict[int, list[tuple[float, ...]]](list)
        spans = block.layout.spans.items()
        for (series, span), points in zip(spans, block.list_points(), strict=True):
            id_ = self._ids.get(series) or self._series_id(series)
            added = averages = all_averages[span.start // VALUE_BYTES : span.stop // VALUE_BYTES]
            if may_exist and (old := self._read_points(id_, at_s)):
                merged = merge_points(old, _decode_points(points))
                points, averages = merged.tobytes(), average_points(merged)
                added = list(map(operator.sub, averages, average_points(old)))
            # sqlite3 looks for an adapter for each `bytes` parameter, but not for a `bytearray`.
            raw_rows.append((id_, at_s, bytearray(points)))
            rows_by_width[len(averages)].append((id_, at_s, *averages))
            if series.subject is task:
                total = totals.get(key := (at_s, series.service))
                totals[key] = added if total is None else list(map(operator.add, total, added))
        self._db.executemany("INSERT OR REPLACE INTO recent_points VALUES (?, ?, ?)", raw_rows)
        for width, rows in rows_by_width.items():
            self._db.executemany(f"INSERT OR REPLACE {_into_minutes(width)}", rows)

    def _read_points(self, id_: int, at_s: int) -> array[float] | None:
        query = "SELECT points FROM recent_points WHERE at = ? AND series = ?"
        row = self._db.execute(query, (at_s, id_)).fetchone()
        return None if row is None else _decode_points(row[0])

    def _series_id(self, series: SeriesKey) -> int:
        if series not in self._ids:
            subject, *rest = series
            key = (subject if isinstance(subject, str) else subject.value, *rest)
            row = self._db.execute(
                "SELECT id FROM series WHERE subject = ? AND node = ? AND service = ? AND name = ?",
                key,
            ).fetchone()
            insert = "INSERT INTO series (subject, node, service, name) VALUES (?, ?, ?, ?)"
            self._ids[series] = row[0] if row else self._db.execute(insert, key).lastrowid or 0
        return self._ids[series]

    def downsample(self, now_s: int) -> None:
        """Write the last hour's 15-minute averages and delete expired data."""
        end = now_s // QUARTER_S * QUARTER_S
        start = max(end - HOUR_S, self._downsampled_until // QUARTER_S * QUARTER_S)
        averages = ", ".join(f"sum(v{number}) * {MINUTE_S} / {QUARTER_S}.0" for number in _COLUMNS)
        with self._transaction():
            self._db.execute(
                f"INSERT OR REPLACE INTO quarters SELECT series, at / {QUARTER_S} * {QUARTER_S}, "
                f"{averages} FROM recent_minutes WHERE at >= ? AND at < ? GROUP BY 1, 2",
                (start, end),
            )
            for table in ("recent_points", "recent_minutes"):
                cutoff_s = now_s - HOUR_S - QUARTER_S
                self._db.execute(f"DELETE FROM {table} WHERE at < ?", (cutoff_s,))
            self._db.execute("DELETE FROM quarters WHERE at < ?", (now_s - RETENTION_S,))
            self._db.execute("DELETE FROM marks WHERE at < ?", (now_s - RETENTION_S,))
            if self._size() > SIZE_LIMIT_BYTES:
                oldest = self._db.execute("SELECT min(at) FROM quarters").fetchone()[0] or now_s
                size_cutoff_s = oldest + (now_s - oldest) // 10
                self._db.execute("DELETE FROM quarters WHERE at < ?", (size_cutoff_s,))
            times = _join(self._list_minutes())
            self._db.execute(
                "DELETE FROM series WHERE NOT EXISTS (SELECT 1 FROM quarters WHERE series = id) "
                f"AND NOT EXISTS (SELECT 1 FROM recent_minutes WHERE at IN ({times}) "
                "AND series = id)"
            )
        self._downsampled_until = end
        self._ids.clear()

    def _list_minutes(self) -> Iterator[int]:
        """Yield the times that have per-minute averages, without reading all rows."""
        at_s, query = -1, "SELECT min(at) FROM recent_minutes WHERE at > ?"
        while (at_s := self._db.execute(query, (at_s,)).fetchone()[0]) is not None:
            yield at_s

    def _size(self) -> int:
        """Return the number of bytes in use."""
        pages, free, size = (
            int(self._db.execute(f"PRAGMA {name}").fetchone()[0])
            for name in ("page_count", "freelist_count", "page_size")
        )
        return (pages - free) * size

    @contextlib.contextmanager
    def _transaction(self) -> Iterator[None]:
        self._db.execute("BEGIN")
        try:
            yield
        except BaseException:
            self._db.rollback()
            self._ids.clear()
            raise
        self._db.execute("COMMIT")

    # --------------------------------------------------------------------------------- reading

    def fit(self, query: RangeQuery, recent: Iterable[Block] = ()) -> RangeQuery | None:
        """Return the query with the shortest step that is within the limits, if there is one."""
        recent_names = {name for name, _, _ in _select_minutes(query, recent)}
        names_by_tier: dict[str, int | None] = {}
        for candidate in downsampling.list_candidates(query):
            tier = _get_tier(candidate)
            if tier not in names_by_tier:
                names_by_tier[tier] = self._count_names(candidate, recent_names)
            count = names_by_tier[tier]
            if count is not None and count <= downsampling.get_names_limit(candidate):
                return candidate
        return None

    def _count_names(self, query: RangeQuery, recent_names: set[str]) -> int | None:
        """Count the objects in a query's result. Return None if it would read too many rows."""
        where, values = _select_series(query)
        names, remaining = set(recent_names), downsampling.get_rows_limit(query)
        rows = self._db.execute(
            f"SELECT {_NAME_EXPRESSIONS[query.scope]}, (SELECT count(*) FROM {_get_tier(query)} "
            f"WHERE series = id AND {_select_times(query)}) FROM series WHERE {where}",
            values,
        )
        with contextlib.closing(rows):
            for name, count in rows:
                if count:
                    names.add(name)
                    remaining -= count
                    if remaining < 0:
                        return None
        return len(names)

    def read(self, query: RangeQuery, recent: Iterable[Block] = ()) -> Table:
        """Run a range query, including the `recent` minutes that are not on disk yet."""
        scope, _, first_at_s, count, step_s = query
        table = TableBuilder(len(MEASURES[SUBJECTS[scope]]), first_at_s, count, step_s)
        (where, values), times, tier = _select_series(query), _select_times(query), _get_tier(query)
        if step_s < MINUTE_S:
            rows = self._db.execute(
                f"SELECT {_NAME_EXPRESSIONS[scope]}, at, points FROM series CROSS JOIN {tier} "
                f"ON series = id WHERE {where} AND {times}",
                values,
            )
            for name, at_s, points in rows:
                table.add_points(name, at_s, _decode_points(points))
        else:
            tier_step_s = MINUTE_S if step_s < QUARTER_S else QUARTER_S
            # Grouping dominates the query time, and is unnecessary when the step equals the tier's
            # resolution.
            value, grouping = f"sum(v{{}}) * {tier_step_s} / {step_s}.0", "GROUP BY 1, 2"
            if step_s == tier_step_s:
                value, grouping = "v{}", ""
            sums = ", ".join(map(value.format, range(table.width)))
            rows = self._db.execute(
                f"SELECT {_NAME_EXPRESSIONS[scope]}, (at - {first_at_s}) / {step_s}, {sums} "
                f"FROM series CROSS JOIN {tier} ON series = id "
                f"WHERE {where} AND {times} {grouping}",
                values,
            )
            for row in rows:
                table.add(row[0], row[1], row[2:])
        for name, block, series in _select_minutes(query, recent):
            if step_s < MINUTE_S:
                table.add_points(name, block.at_s, block.get_points(series))
            else:
                index = (block.at_s - first_at_s) // step_s
                averages = average_points(block.get_points(series))
                table.add(name, index, [value * MINUTE_S / step_s for value in averages])
        return table.columns()

    def marks(self, since_s: int, names: Sequence[str] = ()) -> tuple[Annotation, ...]:
        """Return the latest annotations of these services and nodes, or of all, oldest first."""
        is_named = f"service IN {_NAMES} OR node IN {_NAMES}"
        rows = self._db.execute(
            "SELECT at, what, text, service, node, revision FROM marks WHERE at >= ? "
            f"AND (? OR {is_named}) ORDER BY at DESC, rowid DESC LIMIT {ANNOTATIONS_LIMIT}",
            (since_s, not names, *[json.dumps(names)] * 2),
        ).fetchall()
        return tuple(
            Annotation(
                at_s=at,
                kind=what,
                text=_unpack(text),
                service=service,
                node=node,
                revision=revision,
            )
            for at, what, text, service, node, revision in reversed(rows)
        )


def _pack(text: Text) -> str | bytes:
    """Return the value of the `text` column, which is a blob if it contains task text."""
    return text if isinstance(text, str) else encode(text)


def _unpack(value: str | bytes) -> Text:
    return value if isinstance(value, str) else decoder(TaskText)(value)


def _get_tier(query: RangeQuery) -> str:
    """Return the table that has the resolution that a query needs."""
    if query.step_s < MINUTE_S:
        return "recent_points"
    return "recent_minutes" if query.step_s < QUARTER_S else "quarters"


def _select_times(query: RangeQuery) -> str:
    """Return the SQL condition for the times of the rows that a query reads."""
    # A raw row covers a minute.
    start_s = query.first_at_s - (MINUTE_S - STEP_S if query.step_s < MINUTE_S else 0)
    end_s = query.first_at_s + query.steps * query.step_s
    if query.step_s >= QUARTER_S:
        return f"at >= {start_s} AND at < {end_s}"
    # With a range, SQLite would scan the rows of all series.
    return f"at IN ({_join(range(start_s + -start_s % MINUTE_S, end_s, MINUTE_S))})"


def _join(numbers: Iterable[int]) -> str:
    return ", ".join(map(str, numbers))


def _select_series(query: RangeQuery) -> tuple[str, list[str]]:
    """Return the SQL condition for the series of a query, and its parameters."""
    subject = SUBJECTS[query.scope]
    has_totals = query.scope is HistoryScope.SERVICES and query.step_s >= MINUTE_S
    where = f"subject = '{_SERVICE_TOTAL if has_totals else subject.value}'"
    if not query.names:
        return where, []
    columns = [_NAME_EXPRESSIONS[query.scope]]
    if subject not in (Subject.TASK, Subject.NODE):
        columns.append("service")
    is_named = " OR ".join(f"{column} IN {_NAMES}" for column in columns)
    return f"{where} AND ({is_named})", [json.dumps(query.names)] * len(columns)


def _select_minutes(
    query: RangeQuery, blocks: Iterable[Block]
) -> Iterator[tuple[str, Block, SeriesKey]]:
    """Yield the unwritten series that a query covers, with their objects' names and blocks."""
    names, subject = set(query.names), SUBJECTS[query.scope]
    end_s = query.first_at_s + query.steps * query.step_s
    for block in blocks:
        if query.first_at_s - MINUTE_S < block.at_s < end_s:
            for series in block.layout.spans:
                if series.subject is subject:
                    name = series_name(query.scope, series)
                    if not names or name in names or series.service in names:
                        yield name, block, series


def _into_minutes(width: int) -> str:
    """Return the part of an INSERT statement for a row with `width` averages."""
    columns = ", ".join([f"v{number}" for number in range(width)])
    return f"INTO recent_minutes (series, at, {columns}) VALUES (?, ?{', ?' * width})"


def _decode_points(data: bytes) -> array[float]:
    points = array("f")
    points.frombytes(data)
    return points
