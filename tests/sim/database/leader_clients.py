"""Clients that run on the managers and write while their manager is the leader.

Like the leader's components, they write several objects in one transaction, and rely on state
cached for the term.
"""

from __future__ import annotations

from random import Random

from skep.domain.base import replace
from skep.domain.rows.nodes import Node
from skep.errors import Retryable
from skep.manager.database.raft.node import RaftNode
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.database.store.store import OutcomeUnknown, Store
from skep.runtime.env import Env
from tests.support.linearizable import Pairs
from tests.support.registers import History

LABEL = "is"
# Two nodes that are written together, and one that only `_count` writes.
PAIR = ("k3", "k4")
COUNTER = "count"
PAIRS_S = 0.4
COUNT_S = 0.6


class ManagerWriter:
    """The clients of one incarnation of a manager.

    Clearing `is_busy` stops them. `is_waiting` is whether they have a request in flight.
    """

    def __init__(self, env: Env, store: Store, raft: RaftNode, history: History) -> None:
        self.is_busy = True
        self._env = env
        self._store = store
        self._raft = raft
        self._history = history
        self._waiting = 0
        self._serial = 0
        env.spawn("pairs", self._use_pairs(env.fork_rng("pairs")))
        env.spawn("count", self._count(env.fork_rng("count")))

    @property
    def is_waiting(self) -> bool:
        return self._waiting > 0

    def _has(self, *names: str) -> bool:
        """Return whether these nodes exist. Nothing is written until they do."""
        return all(self._store.tables.get(Node, name) is not None for name in names)

    # ----------------------------------------------------------------------------------- pairs

    async def _use_pairs(self, rng: Random) -> None:
        while True:
            await self._env.clock.sleep(rng.expovariate(1.0 / PAIRS_S))
            if not self.is_busy or not self._raft.is_leader or not self._has(*PAIR):
                continue
            self._waiting += 1
            if rng.random() < 0.5:
                await self._write_pair(rng.choice((PAIR, PAIR, PAIR[:1], PAIR[1:])))
            else:
                await self._read_pair()
            self._waiting -= 1

    async def _write_pair(self, names: tuple[str, ...]) -> None:
        """Read both nodes and write the named nodes, in one transaction."""
        self._serial += 1
        value = f"{self._env.node}.{self._env.ids.new_id()}.{self._serial}"

        def write(tx: Transaction) -> Pairs:
            rows = [row for name in PAIR if (row := tx.get(Node, name)) is not None]
            for row in rows:
                if row.name in names:
                    tx.update(replace(row, labels=((LABEL, value),)))
            self._history.record_read(number, _registers(rows))
            return _registers(rows)

        writes = tuple((f"{name}/{LABEL}", value) for name in names)
        number = self._history.record_call(self._env.node, writes)
        try:
            self._history.record_response(
                number, await self._store.update(write, term=self._raft.term)
            )
        except OutcomeUnknown:
            pass
        except Retryable:
            self._history.discard(number)

    async def _read_pair(self) -> None:
        number = self._history.record_call(self._env.node)
        try:
            await self._store.read_barrier(2.0)
        except Retryable:
            self._history.discard(number)
        else:
            rows = [self._store.tables.get(Node, name) for name in PAIR]
            self._history.record_response(
                number, _registers([row for row in rows if row is not None])
            )

    # ----------------------------------------------------------------------------------- count

    async def _count(self, rng: Random) -> None:
        """Increment a counter from a value that is read once per term.

        There is no other writer during the term, and the store rejects this writer afterward.
        """
        while True:
            await self._env.clock.sleep(rng.expovariate(1.0 / COUNT_S))
            if not self.is_busy or not self._raft.is_leader or not self._has(COUNTER):
                continue
            term = self._raft.term
            count = await self._count_to(None, term)
            while count is not None and self.is_busy:
                await self._env.clock.sleep(rng.expovariate(1.0 / COUNT_S))
                count = await self._count_to(count + 1, term)

    async def _count_to(self, count: int | None, term: int) -> int | None:
        """Write the count, or read it if `count` is None. Return the count, or None on failure."""

        def write(tx: Transaction) -> int:
            row = tx.get(Node, COUNTER)
            assert row is not None
            if count is None:
                return int(dict(row.labels)[LABEL])
            tx.update(replace(row, labels=((LABEL, str(count)),)))
            return count

        key = f"{COUNTER}/{LABEL}"
        writes, expects = (
            ((), ()) if count is None else (((key, str(count)),), ((key, str(count - 1)),))
        )
        number = self._history.record_call(self._env.node, writes, expects)
        self._waiting += 1
        try:
            result = await self._store.update(write, term=term)
        except OutcomeUnknown:
            return None
        except Retryable:
            self._history.discard(number)
            return None
        finally:
            self._waiting -= 1
        self._history.record_response(number, expects or ((key, str(result)),))
        return result


def _registers(rows: list[Node]) -> Pairs:
    return tuple((f"{row.name}/{LABEL}", dict(row.labels).get(LABEL)) for row in rows)
