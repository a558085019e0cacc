"""Tests that the linearizability checker accepts valid histories and finds known violations."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain, combinations, permutations
from random import Random

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from tests.support.linearizable import NEVER, Operation, Outcome, Pairs, anomaly

DONE, REFUSED, UNKNOWN = Outcome.DONE, Outcome.REFUSED, Outcome.UNKNOWN


def put(called: float, returned: float, value: str | None, key: str = "k") -> Operation:
    return Operation("a", called, returned, writes=((key, value),))


def lost_put(called: float, value: str | None, key: str = "k") -> Operation:
    return Operation("a", called, NEVER, writes=((key, value),), outcome=UNKNOWN)


def get(called: float, returned: float, value: str | None, key: str = "k") -> Operation:
    return Operation("b", called, returned, expects=((key, value),))


def swap(called: float, returned: float, old: str | None, new: str, outcome: Outcome) -> Operation:
    return Operation("c", called, returned, (("k", old),), (("k", new),), outcome)


LINEARIZABLE = {
    "nothing": [],
    "sequential operations": [put(0, 1, "x"), get(2, 3, "x"), put(4, 5, None), get(6, 7, None)],
    "a read concurrent with a write sees either value": [
        put(0, 9, "x"),
        get(1, 2, None),
        get(3, 4, "x"),
    ],
    "concurrent writes apply in any order": [put(0, 3, "x"), put(0, 3, "y"), get(4, 5, "x")],
    "a write without a response applies late": [
        lost_put(0, "x"),
        get(1, 2, None),
        get(3, 4, "x"),
    ],
    "a write without a response never applies": [lost_put(0, "x"), get(1, 2, None)],
    "the second of two swaps is rejected": [
        swap(0, 3, None, "x", DONE),
        swap(1, 2, None, "y", REFUSED),
        get(4, 5, "x"),
    ],
    "a write without a response makes a swap fail": [
        lost_put(0, "x"),
        swap(1, 2, None, "y", REFUSED),
    ],
    "a read observes a swap without a response": [
        put(0, 1, "x"),
        swap(2, NEVER, "x", "y", UNKNOWN),
        get(3, 4, "y"),
    ],
}

NOT_LINEARIZABLE = {
    "stale read": [put(0, 1, "x"), put(2, 3, "y"), get(4, 5, "x")],
    "non-monotonic read": [put(0, 9, "x"), get(1, 2, "x"), get(3, 4, None)],
    "lost update: both swaps succeed": [
        put(0, 1, "x"),
        swap(2, 5, "x", "y", DONE),
        swap(3, 6, "x", "z", DONE),
    ],
    "lost write": [put(0, 1, "x"), get(2, 3, None)],
    "dirty read: a value appears and disappears": [
        lost_put(0, "x"),
        get(1, 2, "x"),
        get(3, 4, None),
    ],
    "a write without a response applies twice": [
        lost_put(0, "x"),
        get(1, 2, "x"),
        put(3, 4, "y"),
        get(5, 6, "x"),
    ],
    "read from the future": [get(0, 1, "x"), put(2, 3, "x")],
    "out of thin air": [put(0, 1, "x"), get(2, 3, "z")],
    "swap rejected based on stale state": [
        put(0, 1, "x"),
        put(2, 3, "y"),
        swap(4, 5, "y", "z", REFUSED),
    ],
}


@pytest.mark.parametrize("history", LINEARIZABLE.values(), ids=LINEARIZABLE)
def test_linearizable_history_is_accepted(history: list[Operation]) -> None:
    assert anomaly(history) is None


@pytest.mark.parametrize("history", NOT_LINEARIZABLE.values(), ids=NOT_LINEARIZABLE)
def test_violation_is_detected(history: list[Operation]) -> None:
    assert anomaly(history) is not None


def put_both(called: float, returned: float, a: str, b: str) -> Operation:
    return Operation("t", called, returned, writes=(("a", a), ("b", b)))


def test_multi_key_write_must_be_atomic() -> None:
    torn = [
        put_both(0, 1, "1", "1"),
        put_both(2, 9, "2", "2"),
        get(3, 4, "2", key="a"),
        get(5, 6, "1", key="b"),
    ]
    assert anomaly(torn) is not None
    # Each key on its own would be valid.
    split = [
        Operation(operation.client, operation.called_at, operation.returned_at, writes=(pair,))
        for operation in torn
        for pair in operation.writes
    ]
    assert anomaly([*split, *torn[2:]]) is None


def test_multi_key_read_must_be_atomic() -> None:
    def snapshot(a: str, b: str) -> Operation:
        return Operation("s", 3, 4, expects=(("a", a), ("b", b)))

    writes = [put_both(0, 1, "1", "1"), put_both(2, 9, "2", "2")]
    assert anomaly([*writes, snapshot("1", "1")]) is None
    assert anomaly([*writes, snapshot("2", "2")]) is None
    assert anomaly([*writes, snapshot("2", "1")]) is not None


def test_initial_state_is_respected() -> None:
    assert anomaly([get(0, 1, "x")], initial={"k": "x"}) is None
    assert anomaly([get(0, 1, None)], initial={"k": "x"}) is not None


# ------------------------------------------------------------------------------- brute force


def holds(state: dict[str, str | None], expects: Pairs) -> bool:
    return all(state.get(key) == value for key, value in expects)


def is_valid_order(order: tuple[Operation, ...]) -> bool:
    """Return whether this order respects real time and produces every observed response."""
    state: dict[str, str | None] = {}
    latest_call = 0.0
    for operation in order:
        if operation.returned_at < latest_call:
            return False
        latest_call = max(latest_call, operation.called_at)
        is_done = holds(state, operation.expects)
        if operation.outcome is not UNKNOWN and is_done is not (operation.outcome is DONE):
            return False
        if is_done:
            state.update(operation.writes)
    return True


def orders(history: list[Operation]) -> Iterator[tuple[Operation, ...]]:
    """Yield every permutation of the completed operations plus any subset of the rest."""
    completed = [operation for operation in history if operation.outcome is not UNKNOWN]
    indeterminate = [operation for operation in history if operation.outcome is UNKNOWN]
    subsets = (combinations(indeterminate, count) for count in range(len(indeterminate) + 1))
    for subset in chain.from_iterable(subsets):
        yield from permutations([*completed, *subset])


@st.composite
def operations(draw: st.DrawFn) -> Operation:
    keys = draw(st.sampled_from([("a",), ("a",), ("b",), ("a", "b")]))
    values = st.sampled_from([None, "1", "2"])
    expects: Pairs = tuple((key, draw(values)) for key in keys if draw(st.booleans()))
    writes: Pairs = tuple((key, draw(values)) for key in keys if draw(st.booleans()))
    called = draw(st.integers(0, 8))
    outcome = draw(st.sampled_from([DONE, DONE, DONE, REFUSED, UNKNOWN]))
    if not expects and not writes:
        expects = ((keys[0], draw(values)),)
    returned = NEVER if outcome is UNKNOWN else called + draw(st.integers(0, 5))
    return Operation("x", called, returned, expects, writes, outcome)


@pytest.mark.slow
@given(st.lists(operations(), max_size=5))
@example([lost_put(0, "1"), lost_put(0, "2"), get(1, 2, "2"), get(3, 4, "1")])
def test_checker_agrees_with_brute_force(history: list[Operation]) -> None:
    assert (anomaly(history) is None) is any(is_valid_order(order) for order in orders(history))


# ------------------------------------------------------------------------------------- speed


def generate_history(seed: int, count: int, clients: int) -> list[Operation]:
    """Generate a linearizable history.

    Each operation takes effect at one instant between its call and its response. About one
    operation in twenty is a write that loses its response.
    """
    rng = Random(seed)
    idle_at = [0.0] * clients
    drawn = []
    for _ in range(count):
        client = min(range(clients), key=idle_at.__getitem__)
        called = idle_at[client] + rng.random()
        applied_at = called + rng.random()
        idle_at[client] = applied_at + rng.random()
        drawn.append((applied_at, called, idle_at[client], client))
    history, value = [], None
    for number, (_, called, returned, client) in enumerate(sorted(drawn)):
        if rng.random() < 0.5:
            history.append(Operation(str(client), called, returned, expects=(("k", value),)))
            continue
        written = (("k", str(number)),)
        if rng.random() < 0.1:
            history.append(Operation(str(client), called, NEVER, (), written, UNKNOWN))
            if rng.random() < 0.5:
                continue
        else:
            history.append(Operation(str(client), called, returned, writes=written))
        value = str(number)
    return history


@pytest.mark.slow
def test_single_wrong_response_is_found_in_long_history() -> None:
    history = generate_history(1, 2000, 8)
    assert anomaly(history) is None
    reads = [index for index, operation in enumerate(history) if operation.expects]
    first, last = history[reads[0]], history[reads[-1]]
    assert first.expects != last.expects
    history[reads[-1]] = Operation("x", last.called_at, last.returned_at, first.expects)
    assert anomaly(history) is not None
