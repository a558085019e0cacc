"""Checks that a history of database operations is linearizable.

Clients record their operations with times and results. A history is linearizable if each operation
can be assigned a point in time between its call and its response such that all responses are
correct in that order (Herlihy and Wing). An operation without a response may have taken effect at
any time after its call, or never.

The search is Wing and Gong's algorithm, with Lowe's cache of visited states. Independent groups of
keys are checked separately, which is equivalent and much faster.
"""

from __future__ import annotations

import enum
import math
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass

Pairs = tuple[tuple[str, str | None], ...]
"""Key-value pairs. A value of None means that the key is absent."""

NEVER = math.inf
# Far more than any history needs when clients have few concurrent operations.
STEPS_LIMIT = 2_000_000


class Outcome(enum.Enum):
    """The result that a client received."""

    DONE = "done"
    REFUSED = "refused"
    UNKNOWN = "unknown"


@dataclass(frozen=True, slots=True)
class Operation:
    """A transaction that applies `writes` if all of `expects` holds, and is rejected otherwise.

    For a read, `expects` is the result. An unconditional write has no `expects`. All times are in
    seconds, from the same clock.
    """

    client: str
    called_at: float
    returned_at: float
    expects: Pairs = ()
    writes: Pairs = ()
    outcome: Outcome = Outcome.DONE

    def __str__(self) -> str:
        expects = " ".join(f"{key}={value}" for key, value in self.expects)
        writes = " ".join(f"{key}:={value}" for key, value in self.writes)
        what = " -> ".join(part for part in (expects, writes) if part)
        times = f"{self.called_at:.6f}-{self.returned_at:.6f}"
        return f"{times} {self.client} {what} {self.outcome.value}"


class Undecided(Exception):
    """The search was abandoned because too many operations were concurrent."""


def anomaly(history: Iterable[Operation], initial: Mapping[str, str | None] = {}) -> str | None:
    """Describe the part of a history that is not linearizable, or return None.

    Raises:
        Undecided: The search exceeded `STEPS_LIMIT`.
    """
    for part in _partition(list(history)):
        if (description := _Search(part, initial).run()) is not None:
            return description
    return None


def _partition(history: list[Operation]) -> Iterator[list[Operation]]:
    """Split the operations into groups that share no keys."""
    group_of: dict[str, str] = {}

    def group(key: str) -> str:
        while group_of.setdefault(key, key) != key:
            key = group_of[key]
        return key

    for operation in history:
        first, *rest = [key for key, _ in operation.expects + operation.writes]
        for other_key in rest:
            group_of[group(other_key)] = group(first)
    parts: dict[str, list[Operation]] = defaultdict(list)
    for operation in history:
        parts[group((operation.expects + operation.writes)[0][0])].append(operation)
    yield from parts.values()


State = tuple[str | None, ...]


@dataclass(frozen=True, slots=True)
class _SearchNode:
    """A partial linearization and the state that it produces.

    It contains all completed operations before index `first`, the later ones in the bit set `ahead`
    (relative to `first`), and the operations without a response in the bit set `guessed`.
    """

    first: int
    ahead: int
    guessed: int
    state: State


class _Search:
    """A search for a linearization of one group of operations."""

    def __init__(self, history: list[Operation], initial: Mapping[str, str | None]) -> None:
        history = sorted(history, key=lambda operation: operation.called_at)
        keys = sorted({key for op in history for key, _ in op.expects + op.writes})
        self._key_indexes = {key: index for index, key in enumerate(keys)}
        self._initial = tuple(initial.get(key) for key in keys)
        self._completed = [op for op in history if op.outcome is not Outcome.UNKNOWN]
        self._indeterminate = [op for op in history if op.outcome is Outcome.UNKNOWN and op.writes]

    def run(self) -> str | None:
        """Run the search and return the same result as `anomaly`."""
        start = _SearchNode(0, 0, 0, self._initial)
        seen, stack, furthest = {start}, [start], start
        while stack:
            node = stack.pop()
            if node.first == len(self._completed):
                return None
            if (node.first, node.ahead) > (furthest.first, furthest.ahead):
                furthest = node
            for successor in self._successors(node):
                if successor not in seen:
                    seen.add(successor)
                    stack.append(successor)
            if len(seen) > STEPS_LIMIT:
                raise Undecided(f"{len(self._completed)} operations, {STEPS_LIMIT} steps")
        return self._describe(furthest)

    def _successors(self, node: _SearchNode) -> list[_SearchNode]:
        """Return the nodes that can follow this one, with the most promising last."""
        due = self._due(node)
        possible = []
        for number in reversed(due):
            operation = self._completed[number]
            if self._holds(operation, node.state) is not (operation.outcome is Outcome.DONE):
                continue
            if operation.outcome is Outcome.REFUSED or not operation.writes:
                # The operation changes nothing, so it can go here without trying alternatives.
                return [self._with(node, number)]
            possible.append(self._with(node, number))
        return self._guesses(node, [self._completed[number] for number in due]) + possible

    def _due(self, node: _SearchNode) -> list[int]:
        """Return the remaining completed operations that were called before any of them
        returned.
        """
        numbers, first_return = [], NEVER
        for number in range(node.first, len(self._completed)):
            operation = self._completed[number]
            if operation.called_at > first_return:
                break
            if not node.ahead >> (number - node.first) & 1:
                numbers.append(number)
                first_return = min(first_return, operation.returned_at)
        return numbers

    def _with(self, node: _SearchNode, number: int) -> _SearchNode:
        operation = self._completed[number]
        state = node.state
        if operation.outcome is Outcome.DONE:
            state = self._apply(operation, state)
        first, ahead = node.first, node.ahead | 1 << (number - node.first)
        while ahead & 1:
            first, ahead = first + 1, ahead >> 1
        return _SearchNode(first, ahead, node.guessed, state)

    def _guesses(self, node: _SearchNode, due: Sequence[Operation]) -> list[_SearchNode]:
        """Return successors that apply an operation with no response, if that explains a result."""
        first_return = min(operation.returned_at for operation in due)
        pending = [
            (number, operation)
            for number, operation in enumerate(self._indeterminate)
            if operation.called_at <= first_return and not node.guessed >> number & 1
        ]
        needed_values = {pair for op in due if op.outcome is Outcome.DONE for pair in op.expects}
        needed_values |= {pair for _, operation in pending for pair in operation.expects}
        # If an operation was rejected although its condition holds, another one must have changed
        # the value.
        rejected_keys = {
            key for op in due if op.outcome is Outcome.REFUSED for key, _ in op.expects
        }
        return [
            _SearchNode(
                node.first,
                node.ahead,
                node.guessed | 1 << number,
                self._apply(operation, node.state),
            )
            for number, operation in pending
            if self._holds(operation, node.state)
            and (
                len({key for key, _ in operation.expects + operation.writes}) > 1
                # A write that no operation needs yet can just as well happen later, or never.
                or operation.writes[0] in needed_values
                or operation.writes[0][0] in rejected_keys
            )
        ]

    def _holds(self, operation: Operation, state: State) -> bool:
        return all(state[self._key_indexes[key]] == value for key, value in operation.expects)

    def _apply(self, operation: Operation, state: State) -> State:
        new = list(state)
        for key, value in operation.writes:
            new[self._key_indexes[key]] = value
        return tuple(new)

    def _describe(self, node: _SearchNode) -> str:
        state = " ".join(f"{key}={node.state[index]}" for key, index in self._key_indexes.items())
        due = "\n".join(f"  {self._completed[number]}" for number in self._due(node))
        return f"with {state}, nothing explains all of these:\n{due}"
