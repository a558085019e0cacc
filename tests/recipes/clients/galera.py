"""Writes to MariaDB Galera Cluster at the service's virtual IP."""

from __future__ import annotations

import contextlib
import importlib
from typing import Any

from tests.recipes.writer import PASSWORD

pymysql = importlib.import_module("pymysql")

MEMBERS = ("galera-1", "galera-2", "galera-3")


class Client:
    """A connection to the service, or to one member."""

    def __init__(self, host: str = "galera") -> None:
        self._connection = pymysql.connect(
            host=host,
            user="app",
            password=PASSWORD,
            database="app",
            autocommit=True,
            connect_timeout=2,
            read_timeout=5,
            ssl_disabled=True,
            init_command="SET wsrep_sync_wait = 1",
        )
        self._has_table = False

    def write(self, number: int) -> None:
        if not self._has_table and not self.query("SHOW TABLES"):
            self.query("CREATE TABLE IF NOT EXISTS numbers (n int PRIMARY KEY)")
        self._has_table = True
        self.query(f"INSERT INTO numbers VALUES ({number})")

    def read(self) -> list[int]:
        return [number for (number,) in self.query("SELECT n FROM numbers")]

    def close(self) -> None:
        self._connection.close()

    def query(self, statement: str) -> Any:
        with self._connection.cursor() as cursor:
            cursor.execute(statement)
            return cursor.fetchall()


def list_members() -> dict[str, list[str]]:
    """Return, for each synchronized member, the members that are in the same cluster."""
    clusters = {}
    for host in MEMBERS:
        with contextlib.closing(Client(host)) as client:
            status = dict(client.query("SHOW STATUS LIKE 'wsrep%'"))
        if (
            status["wsrep_local_state_comment"] == "Synced"
            and status["wsrep_cluster_weight"] == "3"
        ):
            clusters[host] = status["wsrep_cluster_state_uuid"]
    return {host: [h for h in clusters if clusters[h] == clusters[host]] for host in clusters}


def find_leader() -> str:
    return MEMBERS[0]
