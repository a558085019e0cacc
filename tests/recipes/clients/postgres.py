"""Writes to PostgreSQL with libpq, at the leader's name."""

from __future__ import annotations

import importlib
import json
import urllib.request
from typing import Any

from tests.recipes.writer import PASSWORD

psycopg = importlib.import_module("psycopg")

MEMBERS = ("pg-1", "pg-2", "pg-3")
DSN = "host=leader.pg user=postgres target_session_attrs=read-write connect_timeout=2"


class Client:
    """A connection to the primary."""

    def __init__(self) -> None:
        self._connection = psycopg.connect(
            f"{DSN} tcp_user_timeout=5000", password=PASSWORD, autocommit=True
        )
        self._has_table = False

    def write(self, number: int) -> None:
        if not self._has_table:
            self._connection.execute("CREATE TABLE IF NOT EXISTS numbers (n int PRIMARY KEY)")
            self._has_table = True
        self._connection.execute("INSERT INTO numbers VALUES (%s)", (number,))

    def read(self) -> list[int]:
        return [number for (number,) in self._connection.execute("SELECT n FROM numbers")]

    def close(self) -> None:
        self._connection.close()


def list_members() -> dict[str, list[str]]:
    """Return the primary and its synchronous standbys, for each member that has their data."""
    primary = find_leader()
    identity = "SELECT system_identifier FROM pg_control_system()"
    standbys = "SELECT application_name FROM pg_stat_replication WHERE sync_state = 'quorum'"
    members = [primary, *_query(primary, standbys)]
    system = _query(primary, identity)
    return {host: members for host in MEMBERS if _query(host, identity) == system}


def find_leader() -> str:
    return str(_get_status("leader.pg", "primary")["patroni"]["name"])


def get_timeline() -> int:
    """Return the primary's timeline, which increases with each promotion."""
    return int(_get_status("leader.pg", "primary")["timeline"])


def reload() -> None:
    """Call an administrative endpoint of Patroni."""
    urllib.request.urlopen("http://leader.pg:8008/reload", b"", timeout=2).close()


def _get_status(host: str, path: str) -> Any:
    with urllib.request.urlopen(f"http://{host}:8008/{path}", timeout=2) as response:
        return json.load(response)


def _query(host: str, query: str) -> list[Any]:
    with psycopg.connect(DSN, host=host, target_session_attrs="any", password=PASSWORD) as session:
        return [value for (value,) in session.execute(query)]
