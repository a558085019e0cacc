"""Checks that a history of database operations is linearizable.

Clients record their operations, with times and results. A history is linearizable if each operation
can be given one moment between its call and its answer so that all answers are correct in that
order (Herlihy and Wing). An operation without an answer may have happened at any time after its
call, or never.

The search is that of Wing and Gong, with Lowe's cache of visited states. Independent groups of keys
are checked separately, which is equivalent and much faster.
"""

from __future__ import annotations

import enum
import math
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass

Pairs = tuple[tuple[str, str | None], ...]
"""Keys and their values; None is a missing key."""

NEVER = math.inf
# Far more than any history needs if clients have few concurrent operations.
STEPS_LIMIT = 2_000_000


class Outcome(enum.Enum):
    """The result that a client received."""

    DONE = "done"
    REFUSED = "refused"
    UNKNOWN = "unknown"


@dataclass(frozen=True, slots=True)
class Operation:
    """One transaction: if all of `expects` holds, `writes` are written; otherwise it is refused.

    A read has its result as `expects`, and an unconditional write has none. All times are from one
    clock, in seconds.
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
    """The search was given up because too many operations were concurrent."""


def anomaly(history: Iterable[Operation], initial: Mapping[str, str | None] = {}) -> str | None:
    """The part of the history that no order explains, or None. Raises Undecided."""
    for part in _apart(list(history)):
        if (found := _Search(part, initial).run()) is not None:
            return found
    return None


def _apart(history: list[Operation]) -> Iterator[list[Operation]]:
    """The operations in groups without common keys."""
    group_of: dict[str, str] = {}

    def group(key: str) -> str:
        while group_of.setdefault(key, key) != key:
            key = group_of[key]
        return key

    for operation in history:
        first, *others = [key for key, _ in operation.expects + operation.writes]
        for other in others:
            group_of[group(other)] = group(first)
    parts: dict[str, list[Operation]] = defaultdict(list)
    for operation in history:
        parts[group((operation.expects + operation.writes)[0][0])].append(operation)
    yield from parts.values()


State = tuple[str | None, ...]


@dataclass(frozen=True, slots=True)
class _Place:
    """The state of a partial order: it contains all answered operations before `first`, those of
    the bits `ahead` behind it, and those of the bits `guessed` of the unanswered ones."""

    first: int
    ahead: int
    guessed: int
    state: State


class _Search:
    """The orders of one group of operations."""

    def __init__(self, history: list[Operation], initial: Mapping[str, str | None]) -> None:
        history = sorted(history, key=lambda operation: operation.called_at)
        keys = sorted({key for one in history for key, _ in one.expects + one.writes})
        self._places = {key: place for place, key in enumerate(keys)}
        self._initial = tuple(initial.get(key) for key in keys)
        self._answered = [one for one in history if one.outcome is not Outcome.UNKNOWN]
        self._unanswered = [one for one in history if one.outcome is Outcome.UNKNOWN and one.writes]

    def run(self) -> str | None:
        """See `anomaly`."""
        start = _Place(0, 0, 0, self._initial)
        seen, waiting, furthest = {start}, [start], start
        while waiting:
            place = waiting.pop()
            if place.first == len(self._answered):
                return None
            if (place.first, place.ahead) > (furthest.first, furthest.ahead):
                furthest = place
            for following in self._following(place):
                if following not in seen:
                    seen.add(following)
                    waiting.append(following)
            if len(seen) > STEPS_LIMIT:
                raise Undecided(f"{len(self._answered)} operations, {STEPS_LIMIT} steps")
        return self._describe(furthest)

    def _following(self, place: _Place) -> list[_Place]:
        """The operations that may come next; the most promising one is last."""
        due = self._due(place)
        possible = []
        for number in reversed(due):
            operation = self._answered[number]
            if self._holds(operation, place.state) is not (operation.outcome is Outcome.DONE):
                continue
            if operation.outcome is Outcome.REFUSED or not operation.writes:
                # It changes nothing, so it can be placed here without trying alternatives.
                return [self._with(place, number)]
            possible.append(self._with(place, number))
        return self._guesses(place, [self._answered[number] for number in due]) + possible

    def _due(self, place: _Place) -> list[int]:
        """The answered operations that were called before any remaining one was answered."""
        found, ends = [], NEVER
        for number in range(place.first, len(self._answered)):
            operation = self._answered[number]
            if operation.called_at > ends:
                break
            if not place.ahead >> (number - place.first) & 1:
                found.append(number)
                ends = min(ends, operation.returned_at)
        return found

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
        """Unanswered operations that may have happened now, if that explains an answer."""
        ends = min(operation.returned_at for operation in due)
        open_ = [
            (number, operation)
            for number, operation in enumerate(self._unanswered)
            if operation.called_at <= ends and not place.guessed >> number & 1
        ]
        wanted = {pair for one in due if one.outcome is Outcome.DONE for pair in one.expects}
        wanted |= {pair for _, operation in open_ for pair in operation.expects}
        # It was refused although its condition holds, so another operation must have changed the
        # value.
        unwanted = {key for one in due if one.outcome is Outcome.REFUSED for key, _ in one.expects}
        return [
            _Place(
                place.first,
                place.ahead,
                place.guessed | 1 << number,
                self._written(operation, place.state),
            )
            for number, operation in open_
            if self._holds(operation, place.state)
            and (
                len({key for key, _ in operation.expects + operation.writes}) > 1
                # A write that no operation needs now can as well happen later, or never.
                or operation.writes[0] in wanted
                or operation.writes[0][0] in unwanted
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
        state = " ".join(f"{key}={place.state[at]}" for key, at in self._places.items())
        due = "\n".join(f"  {self._answered[number]}" for number in self._due(place))
        return f"with {state}, nothing explains all of these:\n{due}"
