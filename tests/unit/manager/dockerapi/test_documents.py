"""Encoded objects are kept exactly as long as they are right."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

import msgspec

from skep.domain.base import replace
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Object, Service
from skep.manager.dockerapi.core.facts import Facts
from skep.manager.dockerapi.core.objects import Converter, converters
from skep.manager.dockerapi.documents import BATCH_SIZE, ObjectCache
from skep.manager.store.core.transaction import Transaction
from skep.manager.store.store import Store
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


def test_an_object_is_encoded_again_when_something_has_changed_that_it_depends_on() -> None:
    async def body(env: Env, store: Store) -> None:
        encoded = []

        def object_of(view: Any, row: Any) -> dict[str, Any]:
            encoded.append(row.id)
            nodes = [each.name for each in view.all(Node)]
            return {"ID": row.id, "Spec": msgspec.Raw(b"{}"), "Nodes": nodes}

        kind = Converter(object_of, lambda view, row: (row.version, len(list(view.all(Node)))))
        documents = ObjectCache(env, store, Service, kind)
        await write(store, service("s1", "a"), service("s2", "b"))
        rows = list(store.tables.all(Service))
        first = {"ID": "s1", "Nodes": [], "Spec": {}}
        for _ in range(2):
            assert msgspec.json.decode(await documents.encode_list(rows))[0] == first
        assert encoded == ["s1", "s2"]
        await write(store, replace(rows[1], revision=2))
        await documents.encode_list(store.tables.all(Service))
        assert encoded == ["s1", "s2", "s2"]
        await write(store, node("n1"))
        found = msgspec.json.decode(await documents.encode_list(store.tables.all(Service)))
        assert [each["Nodes"] for each in found] == [["n1"], ["n1"]]

    with_store(body)


def test_a_node_that_leads_from_now_on_is_shown_as_the_leader() -> None:
    async def body(env: Env, store: Store) -> None:
        leader = "n1"
        of = converters(lambda: Facts(node_id="n1", leader_id=leader))[Node]
        documents = ObjectCache(env, store, Node, of)
        await write(store, node("n1", control_address="10.0.0.1:1"))
        [row] = store.tables.all(Node)
        assert b'"Leader":true' in documents.encode(row)
        leader = "n2"
        assert b'"Leader":true' not in documents.encode(row)

    with_store(body)


def test_long_lists_leave_the_manager_time_for_its_own_work() -> None:
    async def body(env: Env, store: Store) -> None:
        documents = ObjectCache(
            env, store, Service, converters(lambda: Facts(node_id="n1"))[Service]
        )
        await write(
            store, *(service(f"s{number}", f"w{number}") for number in range(3 * BATCH_SIZE))
        )
        turns = 0

        async def own_work() -> None:
            nonlocal turns
            while True:
                turns += 1
                await env.clock.sleep(0)

        working = env.spawn("own", own_work())
        assert (
            len(msgspec.json.decode(await documents.encode_list(store.tables.all(Service))))
            == 3 * BATCH_SIZE
        )
        working.cancel()
        assert turns >= 2

    with_store(body)
