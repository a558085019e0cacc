"""The drill's application, which runs in its tasks.

`GET /` is the site. `POST /sqlite/N` and `POST /postgres/N` respond after they have committed the
number N, and `GET /sqlite` and `GET /postgres` list all numbers.
"""

from __future__ import annotations

import contextlib
import functools
import importlib
import json
import sqlite3
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

TABLE = "CREATE TABLE IF NOT EXISTS numbers (n int PRIMARY KEY)"
DSN = (
    "host=leader.pg user=postgres target_session_attrs=read-write "
    "connect_timeout=2 tcp_user_timeout=5000"
)
_LOCK = threading.Lock()
_IDLE: list[Any] = []


@functools.cache
def _open_sqlite() -> sqlite3.Connection:
    connection = sqlite3.connect("/data/db", isolation_level=None, check_same_thread=False)
    for statement in ("PRAGMA journal_mode=WAL", "PRAGMA synchronous=FULL", TABLE):
        connection.execute(statement)
    return connection


def _query_sqlite(statement: str) -> list[Any]:
    with _LOCK:
        connection = _open_sqlite()
        if statement.startswith("SELECT"):
            assert connection.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
        return connection.execute(statement).fetchall()


def _query_postgres(statement: str) -> list[Any]:
    try:
        connection = _IDLE.pop()
    except IndexError:
        connection = importlib.import_module("psycopg2").connect(DSN)
        connection.autocommit = True
        connection.cursor().execute(TABLE)
    cursor = connection.cursor()
    cursor.execute(statement)
    rows = cursor.fetchall() if cursor.description else []
    _IDLE.append(connection)
    return rows


class Handler(BaseHTTPRequestHandler):
    """Responds with a JSON list of numbers, or with status 500 and the error."""

    def do_GET(self) -> None:
        self._respond(self.path[1:], "SELECT n FROM numbers")

    def do_POST(self) -> None:
        database, number = self.path[1:].split("/")
        self._respond(database, f"INSERT INTO numbers VALUES ({int(number)})")

    def _respond(self, database: str, statement: str) -> None:
        queries = {"": lambda _: [], "sqlite": _query_sqlite, "postgres": _query_postgres}
        try:
            status, body = 200, json.dumps([n for (n,) in queries[database](statement)])
        except Exception as error:
            status, body = 500, repr(error)
        with contextlib.suppress(ConnectionError):
            self.send_response_only(status)
            self.send_header("Content-Length", str(len(body.encode())))
            self.end_headers()
            self.wfile.write(body.encode())


if __name__ == "__main__":
    ThreadingHTTPServer(("", 80), Handler).serve_forever()
