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
    for part in _apart(list(history)):
        if (description := _Search(part, initial).run()) is not None:
            return description
    return None


def _apart(history: list[Operation]) -> Iterator[list[Operation]]:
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
class _Place:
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
        self._places = {key: index for index, key in enumerate(keys)}
        self._initial = tuple(initial.get(key) for key in keys)
        self._answered = [op for op in history if op.outcome is not Outcome.UNKNOWN]
        self._unanswered = [op for op in history if op.outcome is Outcome.UNKNOWN and op.writes]

    def run(self) -> str | None:
        """Run the search and return the same result as `anomaly`."""
        start = _Place(0, 0, 0, self._initial)
        seen, stack, furthest = {start}, [start], start
        while stack:
            node = stack.pop()
            if node.first == len(self._answered):
                return None
            if (node.first, node.ahead) > (furthest.first, furthest.ahead):
                furthest = node
            for successor in self._following(node):
                if successor not in seen:
                    seen.add(successor)
                    stack.append(successor)
            if len(seen) > STEPS_LIMIT:
                raise Undecided(f"{len(self._answered)} operations, {STEPS_LIMIT} steps")
        return self._describe(furthest)

    def _following(self, place: _Place) -> list[_Place]:
        """Return the nodes that can follow this one, with the most promising last."""
        due = self._due(place)
        possible = []
        for number in reversed(due):
            operation = self._answered[number]
            if self._holds(operation, place.state) is not (operation.outcome is Outcome.DONE):
                continue
            if operation.outcome is Outcome.REFUSED or not operation.writes:
                # The operation changes nothing, so it can go here without trying alternatives.
                return [self._with(place, number)]
            possible.append(self._with(place, number))
        return self._guesses(place, [self._answered[number] for number in due]) + possible

    def _due(self, place: _Place) -> list[int]:
        """Return the remaining completed operations that were called before any of them
        returned.
        """
        numbers, first_return = [], NEVER
        for number in range(place.first, len(self._answered)):
            operation = self._answered[number]
            if operation.called_at > first_return:
                break
            if not place.ahead >> (number - place.first) & 1:
                numbers.append(number)
                first_return = min(first_return, operation.returned_at)
        return numbers

    def _with(self, place: _Place, number: int) -> _Place:
        operation = self._answered[number]
        state = place.state
        if operation.outcome is Outcome.DONE:
            state = self._written(operation, state)
        first, ahead = place.first, place.ahead | 1 << (number - place.first)
        while ahead & 1:
            first, ahead = first + 1, ahead >> 1
        return _Place(first, ahead, place.guessed, state)

    def _guesses(self, place: _Place, due: Sequence[Operation]) -> list[_Place]:
        """Return successors that apply an operation with no response, if that explains a result."""
        first_return = min(operation.returned_at for operation in due)
        pending = [
            (number, operation)
            for number, operation in enumerate(self._unanswered)
            if operation.called_at <= first_return and not place.guessed >> number & 1
        ]
        needed_values = {pair for op in due if op.outcome is Outcome.DONE for pair in op.expects}
        needed_values |= {pair for _, operation in pending for pair in operation.expects}
        # If an operation was rejected although its condition holds, another one must have changed
        # the value.
        rejected_keys = {
            key for op in due if op.outcome is Outcome.REFUSED for key, _ in op.expects
        }
        return [
            _Place(
                place.first,
                place.ahead,
                place.guessed | 1 << number,
                self._written(operation, place.state),
            )
            for number, operation in pending
            if self._holds(operation, place.state)
            and (
                len({key for key, _ in operation.expects + operation.writes}) > 1
                # A write that no operation needs yet can just as well happen later, or never.
                or operation.writes[0] in needed_values
                or operation.writes[0][0] in rejected_keys
            )
        ]

    def _holds(self, operation: Operation, state: State) -> bool:
        return all(state[self._places[key]] == value for key, value in operation.expects)

    def _written(self, operation: Operation, state: State) -> State:
        new = list(state)
        for key, value in operation.writes:
            new[self._places[key]] = value
        return tuple(new)

    def _describe(self, place: _Place) -> str:
        state = " ".join(f"{key}={place.state[index]}" for key, index in self._places.items())
        due = "\n".join(f"  {self._answered[number]}" for number in self._due(place))
        return f"with {state}, nothing explains all of these:\n{due}"
