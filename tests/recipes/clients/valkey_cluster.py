"""Writes to all shards of Valkey Cluster in turn, and confirms each write with WAITAOF."""

from __future__ import annotations

import importlib

from tests.recipes.clients.valkey_sentinel import (
    MEMBERS,
    OPTIONS,
    connect,
    list_replicated,
    write_durably,
)

valkey = importlib.import_module("valkey")

PORTS = (7001, 7002, 7003)
# One key in each shard.
KEYS = ("b", "c", "a")


class Client:
    """Connections to all primaries, which it discovers through the virtual IP."""

    def __init__(self) -> None:
        self._cluster = valkey.ValkeyCluster("valkey", 7001, **OPTIONS)

    def write(self, number: int) -> None:
        key = KEYS[number % len(KEYS)]
        # WAITAOF applies to the earlier writes of its own connection.
        primary = self._cluster.get_valkey_connection(self._cluster.get_node_from_key(key))
        write_durably(primary, key, number)

    def read(self) -> list[int]:
        return [int(number) for key in KEYS for number in self._cluster.smembers(key)]

    def close(self) -> None:
        self._cluster.close()


def list_members() -> dict[str, list[str]]:
    """Return the members that each member knows as primaries, if every shard has two replicas."""
    views = {}
    for host, port in zip(MEMBERS, PORTS, strict=True):
        with connect(host, port) as connection:
            lines = connection.execute_command("CLUSTER", "NODES").splitlines()
        nodes = [line.split() for line in lines]
        if len(nodes) == len(MEMBERS) * len(PORTS) and len(list_replicated(host, port)) == 2:
            # Slot ranges follow the first eight fields. The second field is ADDRESS,HOSTNAME.
            views[host] = [node[1].split(",")[1] for node in nodes if node[8:]]
    return views


def find_leader() -> str:
    return MEMBERS[0]
