"""Clients that use a cluster's database as registers, and record their operations.

A register is a label of a node: `node/label`. Clients put, delete, swap and read them through the
control API, with one request id for all attempts, as every client does.
`tests.support.linearizable` checks the records.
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
    """The operations, including those that never received an answer."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._answered: list[Operation] = []
        self._open: dict[int, Operation] = {}
        self._serial = 0

    def __len__(self) -> int:
        return len(self._answered)

    def called(
        self, client: str, writes: linearizable.Pairs = (), expects: linearizable.Pairs = ()
    ) -> int:
        """Record the start of an operation and return its number. Without an answer it may have
        happened."""
        self._serial += 1
        self._open[self._serial] = Operation(
            client, self._now(), NEVER, expects, writes, Outcome.UNKNOWN
        )
        return self._serial

    def answered(
        self,
        number: int,
        expects: linearizable.Pairs = (),
        outcome: Outcome = Outcome.DONE,
    ) -> None:
        """Record that it happened, or was refused; `expects` is what it found or required."""
        begun = self._open.pop(number)
        self._answered.append(
            Operation(begun.client, begun.called_at, self._now(), expects, begun.writes, outcome)
        )

    def decided(self, number: int, expects: linearizable.Pairs) -> None:
        """Record a read's result, which is valid whether or not the client received an answer."""
        self._open[number] = replace(self._open[number], expects=expects)

    def forget(self, number: int) -> None:
        """Record that nothing happened, or that nothing is known."""
        del self._open[number]

    def operations(self) -> list[Operation]:
        """All operations that carry information: not reads without an answer or without a
        result."""
        answered = [one for one in self._answered if one.expects or one.writes]
        return [*answered, *(begun for begun in self._open.values() if begun.writes)]


class Clerk:
    """One client, which alternates between its `callers`. `registers` are pairs of a node and a
    label.

    A swap is refused when the node has changed. If other clients change the same nodes, this says
    nothing about the register: such refusals are recorded only if `is_alone`.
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
        """Do one random operation."""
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
        """Read a register as it is now."""
        node, label = register
        number = self._history.called(self.name)
        try:
            row = await self._caller().call("GetNode", GetRequest(ref=node), Node)
        except (Unavailable, OutcomeUnknown):
            self._history.forget(number)
            return
        self._seen[register] = row
        self._history.answered(number, ((_key(register), _value(row, label)),))

    async def read_all(self) -> None:
        """Read every register."""
        for register in self._registers:
            await self.read(register)

    async def read_stale(self) -> Node | None:
        """A manager's possibly stale view of a node; None if it has none."""
        node, _ = self._rng.choice(self._registers)
        try:
            return await self._caller().call(
                "GetNode", GetRequest(ref=node, allow_stale=True), Node
            )
        except (NotFound, Unavailable, OutcomeUnknown):
            return None

    async def _write(self, register: tuple[str, str], value: str | None) -> None:
        number = self._history.called(self.name, ((_key(register), value),))
        await self._update(number, self._request(register, value), ())

    async def _swap(self, register: tuple[str, str]) -> None:
        """Write only if the node hasn't changed since this client read it."""
        seen = self._seen.get(register)
        if seen is None:
            await self.read(register)
            return
        expects = ((_key(register), _value(seen, register[1])),)
        value = self._new_value()
        number = self._history.called(self.name, ((_key(register), value),), expects)
        await self._update(number, self._request(register, value, seen.version), expects)

    async def _update(
        self, number: int, request: UpdateNodeRequest, expects: linearizable.Pairs
    ) -> None:
        try:
            await self._caller().call("UpdateNode", request, Node)
        except Unavailable:
            self._history.forget(number)  # "Nothing was done."
        except OutcomeUnknown:
            pass
        except Conflict:
            # A register that was empty may be empty again, and yet have changed.
            if self._is_alone and expects[0][1] is not None:
                self._history.answered(number, expects, Outcome.REFUSED)
            else:
                self._history.forget(number)
        else:
            self._history.answered(number, expects)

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
        """A value that was never written before."""
        self._written += 1
        return f"{self.name}-{self._written}"


def _key(register: tuple[str, str]) -> str:
    return "/".join(register)


def _value(row: Node, label: str) -> str | None:
    return dict(row.labels).get(label)
