"""Writes to the primary that Sentinel names, and confirms each write with WAITAOF."""

from __future__ import annotations

import importlib
from typing import Any

from tests.recipes.writer import PASSWORD

valkey = importlib.import_module("valkey")

MEMBERS = ("valkey-1", "valkey-2", "valkey-3")
SENTINELS = [(f"sentinel-{slot}", 26379) for slot in (1, 2, 3)]
OPTIONS = {"password": PASSWORD, "socket_timeout": 2, "decode_responses": True}


class Client:
    """A connection to the primary."""

    def __init__(self) -> None:
        self._connection = connect(find_leader())

    def write(self, number: int) -> None:
        write_durably(self._connection, "numbers", number)

    def read(self) -> list[int]:
        return [int(number) for number in self._connection.smembers("numbers")]

    def close(self) -> None:
        self._connection.close()


def connect(host: str, port: int = 6379) -> Any:
    return valkey.Valkey(host, port, **OPTIONS)


def write_durably(connection: Any, key: str, number: int) -> None:
    """Add a number to a set, and wait until the primary and one replica have it on disk."""
    pipeline = connection.pipeline(transaction=False)
    _, copies = pipeline.sadd(key, number).execute_command("WAITAOF", 1, 1, 1000).execute()
    if min(copies) < 1:
        raise TimeoutError(f"WAITAOF returned {copies}")


def list_replicated(host: str, port: int = 6379) -> list[str]:
    """Return the addresses that a server's primary reports for its online replicas."""
    with connect(host, port) as connection:
        info = connection.info("replication")
    if info["role"] != "master":
        with connect(info["master_host"], port) as connection:
            info = connection.info("replication")
    replicas = [info[f"slave{index}"] for index in range(info["connected_slaves"])]
    return [replica["ip"] for replica in replicas if replica["state"] == "online"]


def list_members() -> dict[str, list[str]]:
    return {host: [find_leader(), *list_replicated(host)] for host in MEMBERS}


def find_leader() -> str:
    sentinel = valkey.Sentinel(SENTINELS, sentinel_kwargs=OPTIONS)
    return str(sentinel.discover_master("main")[0])
