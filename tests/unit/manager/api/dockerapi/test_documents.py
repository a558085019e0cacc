"""Tests that encoded objects stay cached exactly as long as they are valid."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

import msgspec

from skep.domain.base import replace
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Object, Service
from skep.manager.api.dockerapi.core.facts import Facts
from skep.manager.api.dockerapi.core.objects import Converter, converters
from skep.manager.api.dockerapi.documents import BATCH_SIZE, ObjectCache
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.database.store.store import Store
from skep.manager.workloads.authorization.core.redaction import RowCache
from skep.runtime.env import Env
from tests.support.simulated import in_simulation
from tests.unit.manager.build import node, service
from tests.unit.manager.fake_raft import FakeRaft


def with_store(body: Callable[[Env, Store], Awaitable[None]]) -> None:
    async def run(env: Env) -> None:
        store = Store(env)
        FakeRaft(store)
        await body(env, store)

    in_simulation(run, range(1))


async def write(store: Store, *rows: Object) -> None:
    def run(tx: Transaction) -> None:
        for row in rows:
            (tx.create if tx.get(type(row), row.id) is None else tx.update)(row)

    await store.update(run)


async def decode_list(cache: ObjectCache, rows: Any) -> list[Any]:
    return [msgspec.json.decode(data) async for data in cache.encode_list(rows)]


def test_object_is_reencoded_when_a_dependency_changes() -> None:
    async def body(env: Env, store: Store) -> None:
        encoded = []

        def object_of(view: Any, row: Any) -> dict[str, Any]:
            encoded.append(row.id)
            nodes = [each.name for each in view.all(Node)]
            return {"ID": row.id, "Spec": msgspec.Raw(b"{}"), "Nodes": nodes}

        converter = Converter(object_of, lambda view, row: (row.version, len(list(view.all(Node)))))
        cache = ObjectCache(env, store, Service, converter, RowCache())
        await write(store, service("s1", "a"), service("s2", "b"))
        rows = list(store.tables.all(Service))
        first = {"ID": "s1", "Nodes": [], "Spec": {}}
        for _ in range(2):
            assert (await decode_list(cache, rows))[0] == first
        assert encoded == ["s1", "s2"]
        await write(store, replace(rows[1], revision=2))
        await decode_list(cache, store.tables.all(Service))
        assert encoded == ["s1", "s2", "s2"]
        await write(store, node("n1"))
        objects = await decode_list(cache, store.tables.all(Service))
        assert [obj["Nodes"] for obj in objects] == [["n1"], ["n1"]]

    with_store(body)


def test_cached_node_reflects_leader_change() -> None:
    async def body(env: Env, store: Store) -> None:
        leader = "n1"
        converter = converters(lambda: Facts(node_id="n1", leader_id=leader))[Node]
        cache = ObjectCache(env, store, Node, converter, RowCache())
        await write(store, node("n1", control_address="10.0.0.1:1"))
        [row] = store.tables.all(Node)
        assert b'"Leader":true' in cache.encode(row)
        leader = "n2"
        assert b'"Leader":true' not in cache.encode(row)

    with_store(body)


def test_encoding_long_list_yields_to_event_loop() -> None:
    async def body(env: Env, store: Store) -> None:
        cache = ObjectCache(
            env, store, Service, converters(lambda: Facts(node_id="n1"))[Service], RowCache()
        )
        await write(
            store, *(service(f"s{number}", f"w{number}") for number in range(3 * BATCH_SIZE))
        )
        turns = 0

        async def count_turns() -> None:
            nonlocal turns
            while True:
                turns += 1
                await env.clock.sleep(0)

        background = env.spawn("own", count_turns())
        assert len(await decode_list(cache, store.tables.all(Service))) == 3 * BATCH_SIZE
        background.cancel()
        assert turns >= 2

    with_store(body)
