"""The time-series database, stored in SQLite.

Tables:
    series: One row per metrics source and node.
    points: Raw samples of the last hour.
    minutes: Per-minute averages, plus per-service totals.
    quarters: 15-minute averages of the last 14 days.
    marks: Annotations such as rollouts and crashes.
"""

from __future__ import annotations

import contextlib
import json
import logging
import sqlite3
from array import array
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from skep.domain.base import decoder, encode
from skep.domain.messages.history import MEASURES, STEP_S, Annotation, HistoryScope, Subject
from skep.domain.tasktext import TaskText, Text
from skep.manager.cluster.timeseries.core import downsampling
from skep.manager.cluster.timeseries.core.minutes import (
    MINUTE_S,
    Minute,
    SeriesKey,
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
_ZEROS = [0.0] * _WIDTH
_VALUES = ", ".join(f"v{number}" for number in _COLUMNS)
_SCHEMA = f"""
PRAGMA journal_mode = WAL;
PRAGMA synchronous = NORMAL;
PRAGMA cache_size = -{_CACHE_KIB};
CREATE TABLE IF NOT EXISTS series (
  id INTEGER PRIMARY KEY, subject TEXT, node TEXT, service TEXT, name TEXT,
  UNIQUE (subject, node, service, name));
CREATE TABLE IF NOT EXISTS points (
  series INTEGER, at INTEGER, points BLOB, PRIMARY KEY (series, at)) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS minutes (
  series INTEGER, at INTEGER, {_VALUES}, PRIMARY KEY (series, at)) WITHOUT ROWID;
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


class _Row(NamedTuple):
    """One minute of samples, ready to be written and keyed by series ID and time.

    If part of the minute was already written, `previous_averages` holds the averages stored then.
    """

    key: tuple[int, int]
    minute: Minute
    points: array[float]
    averages: list[float]
    previous_averages: list[float]


class Database:
    """The SQLite time-series database.

    All methods block and must be called from one thread at a time. A corrupt file is renamed and
    replaced with an empty database.
    """

    def __init__(self, path: Path) -> None:
        try:
            self._open(path)
        except sqlite3.DatabaseError as error:
            log.warning("file=%s quarantined why=%s", path, error)
            for suffix in ("-wal", "-shm"):
                Path(f"{path}{suffix}").unlink(missing_ok=True)
            path.replace(f"{path}.damaged")
            self._open(path)
        self._ids: dict[SeriesKey, int] = {}
        self._written_until = 0

    def _open(self, path: Path) -> None:
        self._db = sqlite3.connect(path, isolation_level=None, check_same_thread=False)
        try:
            self._db.executescript(_SCHEMA)
            self._db.execute("SELECT count(*) FROM series").fetchone()
        except sqlite3.DatabaseError:
            self._db.close()
            raise

    def close(self) -> None:
        """Close the database."""
        self._db.close()

    # --------------------------------------------------------------------------------- writing

    def write(self, minutes: Iterable[Minute], marks: Iterable[Annotation] = ()) -> None:
        """Write per-minute samples and annotations."""
        with self._transaction():
            rows = [self._row(minute) for minute in minutes]
            self._db.executemany(
                "INSERT OR REPLACE INTO points VALUES (?, ?, ?)",
                [(*row.key, row.points.tobytes()) for row in rows],
            )
            placeholders = ", ".join("?" * (_WIDTH + 2))
            self._db.executemany(
                f"INSERT OR REPLACE INTO minutes VALUES ({placeholders})",
                [(*row.key, *_padded(row.averages)) for row in rows],
            )
            sums = ", ".join(f"v{number} = v{number} + excluded.v{number}" for number in _COLUMNS)
            self._db.executemany(
                f"INSERT INTO minutes VALUES ({placeholders}) "
                f"ON CONFLICT (series, at) DO UPDATE SET {sums}",
                [(*key, *_padded(added)) for key, added in self._service_deltas(rows).items()],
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
        self._written_until = max((self._written_until, *(row.key[1] for row in rows)))

    def _row(self, minute: Minute) -> _Row:
        id_ = self._series_id(minute.series)
        previous_averages: list[float] = []
        if minute.at_s <= self._written_until or not self._written_until:
            old = self._db.execute(
                "SELECT points FROM points WHERE series = ? AND at = ?", (id_, minute.at_s)
            ).fetchone()
            if old is not None:
                previous_averages = minute._replace(points=_decode_points(old[0])).averages()
                minute = minute._replace(points=merge_points(_decode_points(old[0]), minute.points))
        return _Row((id_, minute.at_s), minute, minute.points, minute.averages(), previous_averages)

    def _service_deltas(self, rows: Iterable[_Row]) -> dict[tuple[int, int], list[float]]:
        """Return the amounts that these rows add to their services' totals."""
        deltas: dict[tuple[int, int], list[float]] = {}
        for row in rows:
            series, at_s, _ = row.minute
            if series.subject is not Subject.TASK:
                continue
            key = self._series_id(SeriesKey(_SERVICE_TOTAL, "", series.service)), at_s
            new = [
                now - was
                for now, was in zip(row.averages, row.previous_averages or _ZEROS, strict=False)
            ]
            old = deltas.get(key)
            deltas[key] = new if old is None else [a + b for a, b in zip(old, new, strict=True)]
        return deltas

    def _series_id(self, series: SeriesKey) -> int:
        if series not in self._ids:
            subject, *rest = series
            key = (subject if isinstance(subject, str) else subject.value, *rest)
            self._db.execute(
                "INSERT OR IGNORE INTO series (subject, node, service, name) VALUES (?, ?, ?, ?)",
                key,
            )
            cursor = self._db.execute(
                "SELECT id FROM series WHERE subject = ? AND node = ? AND service = ? AND name = ?",
                key,
            )
            self._ids[series] = cursor.fetchone()[0]
        return self._ids[series]

    def downsample(self, now_s: int) -> None:
        """Write the last hour's 15-minute averages and delete expired data."""
        end = now_s // QUARTER_S * QUARTER_S
        averages = ", ".join(f"sum(v{number}) * {MINUTE_S} / {QUARTER_S}.0" for number in _COLUMNS)
        with self._transaction():
            self._db.execute(
                f"INSERT OR REPLACE INTO quarters SELECT series, at / {QUARTER_S} * {QUARTER_S}, "
                f"{averages} FROM minutes WHERE at >= ? AND at < ? GROUP BY 1, 2",
                (end - HOUR_S, end),
            )
            for table in ("points", "minutes"):
                cutoff_s = now_s - HOUR_S - QUARTER_S
                self._db.execute(f"DELETE FROM {table} WHERE at < ?", (cutoff_s,))
            self._db.execute("DELETE FROM quarters WHERE at < ?", (now_s - RETENTION_S,))
            self._db.execute("DELETE FROM marks WHERE at < ?", (now_s - RETENTION_S,))
            if self._size() > SIZE_LIMIT_BYTES:
                oldest = self._db.execute("SELECT min(at) FROM quarters").fetchone()[0] or now_s
                size_cutoff_s = oldest + (now_s - oldest) // 10
                self._db.execute("DELETE FROM quarters WHERE at < ?", (size_cutoff_s,))
            self._db.execute(
                "DELETE FROM series WHERE NOT EXISTS (SELECT 1 FROM quarters WHERE series = id) "
                "AND NOT EXISTS (SELECT 1 FROM minutes WHERE series = id)"
            )
        self._ids.clear()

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
            self._db.execute("ROLLBACK")
            raise
        self._db.execute("COMMIT")

    # --------------------------------------------------------------------------------- reading

    def fit(self, query: RangeQuery, recent: Iterable[Minute] = ()) -> RangeQuery | None:
        """Return the query with the shortest step that is within the limits, if there is one."""
        recent_names = {name for name, _ in _select_minutes(query, recent)}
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
            f"WHERE series = id AND at >= ? AND at < ?) FROM series WHERE {where}",
            (*_get_span(query), *values),
        )
        with contextlib.closing(rows):
            for name, count in rows:
                if count:
                    names.add(name)
                    remaining -= count
                    if remaining < 0:
                        return None
        return len(names)

    def read(self, query: RangeQuery, recent: Iterable[Minute] = ()) -> Table:
        """Run a range query, including the `recent` minutes that are not on disk yet."""
        scope, _, first_at_s, count, step_s = query
        table = TableBuilder(len(MEASURES[SUBJECTS[scope]]), first_at_s, count, step_s)
        (where, values), span, tier = _select_series(query), _get_span(query), _get_tier(query)
        if step_s < MINUTE_S:
            rows = self._db.execute(
                f"SELECT {_NAME_EXPRESSIONS[scope]}, at, points FROM series JOIN points ON series "
                f"= id WHERE {where} AND at >= ? AND at < ?",
                (*values, *span),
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
                f"FROM series JOIN {tier} ON series = id "
                f"WHERE {where} AND at >= ? AND at < ? {grouping}",
                (*values, *span),
            )
            for row in rows:
                table.add(row[0], row[1], row[2:])
        for name, minute in _select_minutes(query, recent):
            if step_s < MINUTE_S:
                table.add_points(name, minute.at_s, minute.points)
            else:
                index = (minute.at_s - first_at_s) // step_s
                table.add(name, index, [value * MINUTE_S / step_s for value in minute.averages()])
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
        return "points"
    return "minutes" if query.step_s < QUARTER_S else "quarters"


def _get_span(query: RangeQuery) -> tuple[int, int]:
    """Return the range of times of the rows that a query reads. A raw row covers a minute."""
    lead_s = MINUTE_S - STEP_S if query.step_s < MINUTE_S else 0
    return query.first_at_s - lead_s, query.first_at_s + query.steps * query.step_s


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


def _select_minutes(query: RangeQuery, minutes: Iterable[Minute]) -> Iterator[tuple[str, Minute]]:
    """Yield the unwritten minutes that a query covers, with the names of their objects."""
    names, subject = set(query.names), SUBJECTS[query.scope]
    end_s = query.first_at_s + query.steps * query.step_s
    for minute in minutes:
        if minute.series.subject is subject and query.first_at_s - MINUTE_S < minute.at_s < end_s:
            name = series_name(query.scope, minute.series)
            if not names or name in names or minute.series.service in names:
                yield name, minute


def _padded(values: Sequence[float]) -> list[float | None]:
    return [*values, *(None,) * (_WIDTH - len(values))]


def _decode_points(data: bytes) -> array[float]:
    points = array("f")
    points.frombytes(data)
    return points
