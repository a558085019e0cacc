"""A fake Raft for the store, with outcomes that the test controls."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any, cast

from skep.manager.database.raft.core.model import NotLeader
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.database.store.store import Store
from skep.runtime.env import Env
from tests.support.simulated import in_simulation


class FakeRaft:
    """A Raft that commits each proposal after `delay_s`.

    Before committing, it pops and calls the next of `commit_hooks`, which can raise to fail the
    proposal.
    """

    def __init__(self, store: Store) -> None:
        self.is_leader = True
        self.term = 1
        self.commands: list[bytes] = []
        self.delay_s = 0.001
        self.proposed = 0
        self.commit_hooks: list[Callable[[bytes], None]] = []
        self._index = 0
        self._store = store
        store.attach(cast(Any, self))

    async def propose(
        self, command: bytes, *, term: int, deadline_s: float, is_shared: bool = False
    ) -> object:
        self.proposed += 1
        await asyncio.sleep(self.delay_s)
        if not self.is_leader or term != self.term:
            raise NotLeader(None)
        if self.commit_hooks:
            self.commit_hooks.pop(0)(command)
        return self.commit(command)

    def commit(self, command: bytes) -> int:
        self.commands.append(command)
        self._index += 1
        self._store.apply(self._index, command)
        return self._index

    async def read_index(self, *, deadline_s: float) -> int:
        return self._index


def with_store(body: Callable[[Env, Store, FakeRaft], Any]) -> None:
    async def run(env: Env) -> None:
        store = Store(env)
        await body(env, store, FakeRaft(store))
        store.tables.check_invariants()

    in_simulation(run)


def add(row: Any) -> Callable[[Transaction], str]:
    def fn(tx: Transaction) -> str:
        tx.create(row)
        return str(row.id)

    return fn
