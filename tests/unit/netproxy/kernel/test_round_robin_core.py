"""Tests for backend ranges in a shared map: a range is not modified while it may be in use."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from skep.netproxy.kernel.nft.core.round_robin import (
    BACKEND_LIMIT,
    BLOCK,
    IN_PLACE_FROM,
    Drawn,
    Rotations,
    Target,
    turn,
    with_gone,
)

A, B, C = "10.0.0.1", "10.0.0.2", "10.0.0.3"

targets = st.dictionaries(
    st.sampled_from("stuvwxyz"),
    st.builds(
        Target,
        st.lists(st.sampled_from((A, B, C)), min_size=1, max_size=3, unique=True).map(tuple),
        st.sampled_from((None, 80, 81)),
    ),
)


def test_first_range_starts_a_block_and_next_is_written_alongside_it() -> None:
    first = turn(Rotations(), {"web": Target((A, B), 80)})
    assert first.after.drawn == {"web": Drawn(0, 2, 80)}
    assert (first.added, first.put, first.taken) == (("web",), {0: A, 1: B}, ())

    second = turn(first.after, {"web": Target((C,), 80)})
    assert second.after.drawn == {"web": Drawn(BACKEND_LIMIT, 1, 80)}
    assert (second.changed, second.put, second.taken) == (("web",), {BACKEND_LIMIT: C}, ())

    # Only now can the first range no longer be in use.
    third = turn(second.after, {"web": Target((A,), 80)})
    assert third.after.drawn == {"web": Drawn(0, 1, 80)}
    assert (third.put, third.taken) == ({0: A}, (0, 1))


def test_unchanged_targets_produce_no_update() -> None:
    state = turn(Rotations(), {"web": Target((A,)), "db": Target((B,))}).after
    again = turn(state, {"db": Target((B,)), "web": Target((A,))})
    assert (again.added, again.changed, again.removed, again.put) == ((), (), (), {})
    assert again.after == state


def test_block_is_not_reused_until_it_is_empty() -> None:
    state = turn(Rotations(), {"web": Target((A,)), "db": Target((B,))}).after
    removal = turn(state, {"web": None})
    assert removal.removed == ("web",)
    addition = turn(removal.after, {"cache": Target((C,))})
    assert addition.after.drawn["cache"] == Drawn(2 * BLOCK, 1)
    assert addition.taken == (0,)
    last = turn(addition.after, {"web": Target((C,))})
    assert last.after.drawn["web"] == Drawn(0, 1)


def test_range_renders_as_numgen_rule() -> None:
    assert Drawn(8192, 3).rule() == "dnat to numgen inc mod 3 offset 8192 map @backends"
    assert Drawn(0, 1, 80).rule() == "dnat to numgen inc mod 1 offset 0 map @backends : 80"


@given(st.lists(targets, min_size=1, max_size=8))
def test_range_outlives_the_update_that_retires_it(steps: list[dict[str, Target]]) -> None:
    state: Rotations[str] = Rotations()
    kernel: dict[int, str] = {}
    for desired in steps:
        update = turn(state, with_gone(state, desired))
        old_slots = [
            number
            for drawn in state.drawn.values()
            for number in range(drawn.offset, drawn.offset + drawn.count)
        ]
        old_elements = {number: kernel[number] for number in old_slots}
        for number in update.taken:
            del kernel[number]
        assert not set(update.put) & set(kernel)
        kernel |= update.put
        # A packet that is still in an old chain sees the same backends as before.
        assert {number: kernel.get(number) for number in old_slots} == old_elements
        update.after.check_invariants()
        assert kernel == update.after.elements
        assert places(update.after) == {
            key: (target.port, frozenset(target.backends)) for key, target in desired.items()
        }
        state = update.after


MANY = [f"10.0.{n // 250}.{n % 250 + 1}" for n in range(IN_PLACE_FROM + 6)]


def places(runs: Rotations[str]) -> dict[str, tuple[int | None, frozenset[str]]]:
    """Return the target port and backends of each service."""
    result = {}
    for key in runs.drawn:
        target = runs.target(key)
        assert target is not None
        result[key] = (target.port, frozenset(target.backends))
        assert len(target.backends) == len(result[key][1])
    return result


def test_long_range_is_updated_in_place() -> None:
    backends = tuple(MANY)
    state = turn(Rotations(), {"web": Target(backends)}).after
    last = len(backends) - 1
    fewer = turn(state, {"web": Target(backends[:3] + backends[4:])})
    assert (fewer.put, fewer.taken) == ({3: backends[last]}, (3,))
    assert (fewer.changed, fewer.updated) == (("web",), ())
    # The last slot is no longer in the rule, but stays in the map for lookups in flight.
    assert fewer.after.elements[last] == backends[last]
    again = turn(fewer.after, {"web": Target(backends)})
    assert (again.put, again.taken) == ({last: backends[3]}, (last,))
    replaced = turn(again.after, {"web": Target((*backends[1:], "10.1.1.1"))})
    assert (replaced.put, replaced.taken) == ({0: "10.1.1.1"}, (0,))
    # The count is unchanged, so the rule and its round-robin position are preserved.
    assert (replaced.changed, replaced.updated) == ((), ("web",))


def test_last_backend_of_long_range_is_removed_and_added_back() -> None:
    """The stale slot already has the right value, but the next update still rewrites it."""
    backends = tuple(MANY)
    state = turn(Rotations(), {"web": Target(backends)}).after
    fewer = turn(state, {"web": Target(backends[:-1])})
    again = turn(fewer.after, {"web": Target(backends)})
    last = len(backends) - 1
    assert (again.put, again.taken) == ({last: backends[last]}, (last,))
    again.after.check_invariants()


long_targets = st.dictionaries(
    st.sampled_from("st"),
    st.builds(
        Target,
        # All but a few backends, which may leave too few for an in-place update.
        st.sets(st.sampled_from(MANY), max_size=8).map(
            lambda excluded: tuple(address for address in MANY if address not in excluded)
        ),
        st.sampled_from((None, 80)),
    ),
)


@given(st.lists(long_targets, min_size=1, max_size=6))
def test_slots_of_long_range_outlive_the_update_that_retires_them(
    steps: list[dict[str, Target]],
) -> None:
    state: Rotations[str] = Rotations()
    kernel: dict[int, str] = {}
    for desired in steps:
        update = turn(state, with_gone(state, desired))
        for number in update.taken:
            del kernel[number]
        assert not set(update.put) & set(kernel)
        kernel |= update.put
        for key, drawn in state.drawn.items():
            # A packet that is still in an old chain sees a current or previous backend of its
            # service.
            before, after = state.target(key), update.after.target(key)
            allowed = {*(before.backends if before else ()), *(after.backends if after else ())}
            assert {kernel.get(number) for number in drawn.numbers} <= allowed
        update.after.check_invariants()
        assert kernel == update.after.elements
        assert places(update.after) == {
            key: (target.port, frozenset(target.backends)) for key, target in desired.items()
        }
        state = update.after
