"""Writes to MongoDB with pymongo, which finds the primary by itself."""

from __future__ import annotations

import importlib
from typing import Any

from tests.recipes.writer import PASSWORD

pymongo: Any = importlib.import_module("pymongo")

MEMBERS = ("mongo-1", "mongo-2", "mongo-3")
_OPTIONS = "connectTimeoutMS=2000&socketTimeoutMS=5000&serverSelectionTimeoutMS=5000"


class Client:
    """A connection to the replica set."""

    def __init__(self) -> None:
        self.client = _connect(",".join(MEMBERS), "replicaSet=rs0&w=majority")

    def write(self, number: int) -> None:
        self.client.test.numbers.insert_one({"_id": number})

    def read(self) -> list[int]:
        return [document["_id"] for document in self.client.test.numbers.find()]

    def close(self) -> None:
        self.client.close()


def list_members() -> dict[str, list[str]]:
    """Return the primary and the secondaries, as each member sees them."""
    return {host: _list_hosts(host, "PRIMARY", "SECONDARY") for host in MEMBERS}


def find_leader() -> str:
    [primary] = _list_hosts(MEMBERS[0], "PRIMARY")
    return primary


def set_frozen(host: str, is_frozen: bool) -> bool:
    """Make a member stop or resume applying writes."""
    with _connect(host, "directConnection=true") as client:
        command = {"fsync": 1, "lock": True} if is_frozen else {"fsyncUnlock": 1}
        return bool(client.admin.command(command)["ok"])


def measure_lag_s() -> float:
    """Return how far the slowest member is behind."""
    with _connect(find_leader(), "directConnection=true") as client:
        times = [row["optimeDate"] for row in client.admin.command("replSetGetStatus")["members"]]
    return float((max(times) - min(times)).total_seconds())


def _list_hosts(host: str, *states: str) -> list[str]:
    with _connect(host, "directConnection=true") as client:
        members = client.admin.command("replSetGetStatus")["members"]
    return [row["name"].partition(":")[0] for row in members if row["stateStr"] in states]


def _connect(hosts: str, options: str) -> Any:
    return pymongo.MongoClient(f"mongodb://root:{PASSWORD}@{hosts}/?{options}&{_OPTIONS}")
