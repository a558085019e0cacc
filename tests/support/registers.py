"""Clients that use a cluster's store as a set of registers and record their operations.

A register is a node label, `node/label`. Clients put, delete, compare-and-swap and read registers
through the control API. Like any client, they reuse one request ID for all attempts.
`tests.support.linearizable` checks the recorded history.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from random import Random

from skep.client.calls import Caller
from skep.client.errors import Conflict, NotFound, OutcomeUnknown, Unavailable
from skep.domain.base import Pairs
from skep.domain.messages.control import GetRequest, UpdateNodeRequest
from skep.domain.rows.nodes import Node
from tests.support import linearizable
from tests.support.linearizable import NEVER, Operation, Outcome


class History:
    """The recorded operations, including those that never received a response."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._completed: list[Operation] = []
        self._open: dict[int, Operation] = {}
        self._serial = 0

    def __len__(self) -> int:
        return len(self._completed)

    def record_call(
        self, client: str, writes: linearizable.Pairs = (), expects: linearizable.Pairs = ()
    ) -> int:
        """Record the start of an operation and return its number.

        Until a response is recorded, its outcome is unknown.
        """
        self._serial += 1
        self._open[self._serial] = Operation(
            client, self._now(), NEVER, expects, writes, Outcome.UNKNOWN
        )
        return self._serial

    def record_response(
        self,
        number: int,
        expects: linearizable.Pairs = (),
        outcome: Outcome = Outcome.DONE,
    ) -> None:
        """Record that an operation succeeded or was rejected, and what it read or required."""
        started = self._open.pop(number)
        self._completed.append(
            Operation(
                started.client, started.called_at, self._now(), expects, started.writes, outcome
            )
        )

    def record_read(self, number: int, expects: linearizable.Pairs) -> None:
        """Record a read's result, which holds whether or not the client received a response."""
        self._open[number] = replace(self._open[number], expects=expects)

    def discard(self, number: int) -> None:
        """Drop an operation that had no effect or that provides no information."""
        del self._open[number]

    def operations(self) -> list[Operation]:
        """Return all operations, except reads that have no response or no result."""
        completed = [op for op in self._completed if op.expects or op.writes]
        return [*completed, *(op for op in self._open.values() if op.writes)]


class RegisterClient:
    """A client that picks one of its `callers` at random for each call.

    `registers` are (node, label) pairs. A swap is rejected if the node has changed. When other
    clients write to the same nodes, a rejection implies nothing about the register, so it is only
    recorded if `is_alone` is set.
    """

    def __init__(
        self,
        name: str,
        callers: Sequence[Caller],
        history: History,
        rng: Random,
        registers: Sequence[tuple[str, str]],
        *,
        is_alone: bool = False,
    ) -> None:
        self.name = name
        self._callers = tuple(callers)
        self._history = history
        self._rng = rng
        self._registers = tuple(registers)
        self._is_alone = is_alone
        self._written = 0
        self._seen: dict[tuple[str, str], Node] = {}

    async def act(self) -> None:
        """Perform one random operation."""
        register = self._rng.choice(self._registers)
        draw = self._rng.random()
        if draw < 0.45:
            await self.read(register)
        elif draw < 0.7:
            await self._write(register, self._new_value())
        elif draw < 0.8:
            await self._write(register, None)
        else:
            await self._swap(register)

    async def read(self, register: tuple[str, str]) -> None:
        """Read the current value of a register."""
        node, label = register
        number = self._history.record_call(self.name)
        try:
            row = await self._caller().call("GetNode", GetRequest(ref=node), Node)
        except (Unavailable, OutcomeUnknown):
            self._history.discard(number)
            return
        self._seen[register] = row
        self._history.record_response(number, ((_key(register), _value(row, label)),))

    async def read_all(self) -> None:
        """Read every register."""
        for register in self._registers:
            await self.read(register)

    async def read_stale(self) -> Node | None:
        """Return a manager's possibly stale view of a node, or None if it has none."""
        node, _ = self._rng.choice(self._registers)
        try:
            return await self._caller().call(
                "GetNode", GetRequest(ref=node, allow_stale=True), Node
            )
        except (NotFound, Unavailable, OutcomeUnknown):
            return None

    async def _write(self, register: tuple[str, str], value: str | None) -> None:
        number = self._history.record_call(self.name, ((_key(register), value),))
        await self._update(number, self._request(register, value), ())

    async def _swap(self, register: tuple[str, str]) -> None:
        """Write only if the node has not changed since this client read it."""
        seen = self._seen.get(register)
        if seen is None:
            await self.read(register)
            return
        expects = ((_key(register), _value(seen, register[1])),)
        value = self._new_value()
        number = self._history.record_call(self.name, ((_key(register), value),), expects)
        await self._update(number, self._request(register, value, seen.version), expects)

    async def _update(
        self, number: int, request: UpdateNodeRequest, expects: linearizable.Pairs
    ) -> None:
        try:
            await self._caller().call("UpdateNode", request, Node)
        except Unavailable:
            self._history.discard(number)  # The request had no effect.
        except OutcomeUnknown:
            pass
        except Conflict:
            # An empty register may have changed and become empty again.
            if self._is_alone and expects[0][1] is not None:
                self._history.record_response(number, expects, Outcome.REFUSED)
            else:
                self._history.discard(number)
        else:
            self._history.record_response(number, expects)

    def _request(
        self, register: tuple[str, str], value: str | None, version: int | None = None
    ) -> UpdateNodeRequest:
        node, label = register
        labels: Pairs = () if value is None else ((label, value),)
        return UpdateNodeRequest(
            request_id=self._callers[0].ids.new_id(),
            ref=node,
            version=version,
            labels_set=labels,
            labels_removed=(label,) if value is None else (),
        )

    def _caller(self) -> Caller:
        return self._rng.choice(self._callers)

    def _new_value(self) -> str:
        """Return a value that has never been written."""
        self._written += 1
        return f"{self.name}-{self._written}"


def _key(register: tuple[str, str]) -> str:
    return "/".join(register)


def _value(row: Node, label: str) -> str | None:
    return dict(row.labels).get(label)
