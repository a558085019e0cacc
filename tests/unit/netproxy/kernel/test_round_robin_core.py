"""Tests for backend ranges in a shared map: a range is not modified while it may be in use."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from skep.netproxy.kernel.nft.core.round_robin import (
    BACKEND_LIMIT,
    BLOCK,
    IN_PLACE_THRESHOLD,
    NumgenRange,
    RoundRobinState,
    Target,
    plan_update,
    with_removals,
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
    first = plan_update(RoundRobinState(), {"web": Target((A, B), 80)})
    assert first.after.ranges == {"web": NumgenRange(0, 2, 80)}
    assert (first.added, first.elements_to_add, first.elements_to_delete) == (
        ("web",),
        {0: A, 1: B},
        (),
    )

    second = plan_update(first.after, {"web": Target((C,), 80)})
    assert second.after.ranges == {"web": NumgenRange(BACKEND_LIMIT, 1, 80)}
    assert (second.changed, second.elements_to_add, second.elements_to_delete) == (
        ("web",),
        {BACKEND_LIMIT: C},
        (),
    )

    # Only now can the first range no longer be in use.
    third = plan_update(second.after, {"web": Target((A,), 80)})
    assert third.after.ranges == {"web": NumgenRange(0, 1, 80)}
    assert (third.elements_to_add, third.elements_to_delete) == ({0: A}, (0, 1))


def test_unchanged_targets_produce_no_update() -> None:
    state = plan_update(RoundRobinState(), {"web": Target((A,)), "db": Target((B,))}).after
    again = plan_update(state, {"db": Target((B,)), "web": Target((A,))})
    assert (again.added, again.changed, again.removed, again.elements_to_add) == ((), (), (), {})
    assert again.after == state


def test_block_is_not_reused_until_it_is_empty() -> None:
    state = plan_update(RoundRobinState(), {"web": Target((A,)), "db": Target((B,))}).after
    removal = plan_update(state, {"web": None})
    assert removal.removed == ("web",)
    addition = plan_update(removal.after, {"cache": Target((C,))})
    assert addition.after.ranges["cache"] == NumgenRange(2 * BLOCK, 1)
    assert addition.elements_to_delete == (0,)
    last = plan_update(addition.after, {"web": Target((C,))})
    assert last.after.ranges["web"] == NumgenRange(0, 1)


def test_range_renders_as_numgen_rule() -> None:
    assert NumgenRange(8192, 3).rule() == "dnat to numgen inc mod 3 offset 8192 map @backends"
    assert NumgenRange(0, 1, 80).rule() == "dnat to numgen inc mod 1 offset 0 map @backends : 80"


@pytest.mark.slow
@given(st.lists(targets, min_size=1, max_size=8))
def test_range_outlives_the_update_that_retires_it(steps: list[dict[str, Target]]) -> None:
    state: RoundRobinState[str] = RoundRobinState()
    kernel: dict[int, str] = {}
    for desired in steps:
        update = plan_update(state, with_removals(state, desired))
        old_slots = [
            number
            for drawn in state.ranges.values()
            for number in range(drawn.offset, drawn.offset + drawn.count)
        ]
        old_elements = {number: kernel[number] for number in old_slots}
        for number in update.elements_to_delete:
            del kernel[number]
        assert not set(update.elements_to_add) & set(kernel)
        kernel |= update.elements_to_add
        # A packet that is still in an old chain sees the same backends as before.
        assert {number: kernel.get(number) for number in old_slots} == old_elements
        update.after.check_invariants()
        assert kernel == update.after.elements
        assert destinations(update.after) == {
            key: (target.port, frozenset(target.backends)) for key, target in desired.items()
        }
        state = update.after


MANY = [f"10.0.{n // 250}.{n % 250 + 1}" for n in range(IN_PLACE_THRESHOLD + 6)]


def destinations(state: RoundRobinState[str]) -> dict[str, tuple[int | None, frozenset[str]]]:
    """Return the target port and backends of each service."""
    result = {}
    for key in state.ranges:
        target = state.target(key)
        assert target is not None
        result[key] = (target.port, frozenset(target.backends))
        assert len(target.backends) == len(result[key][1])
    return result


def test_long_range_is_updated_in_place() -> None:
    backends = tuple(MANY)
    state = plan_update(RoundRobinState(), {"web": Target(backends)}).after
    last = len(backends) - 1
    fewer = plan_update(state, {"web": Target(backends[:3] + backends[4:])})
    assert (fewer.elements_to_add, fewer.elements_to_delete) == ({3: backends[last]}, (3,))
    assert (fewer.changed, fewer.updated) == (("web",), ())
    # The last slot is no longer in the rule, but stays in the map for lookups in flight.
    assert fewer.after.elements[last] == backends[last]
    again = plan_update(fewer.after, {"web": Target(backends)})
    assert (again.elements_to_add, again.elements_to_delete) == ({last: backends[3]}, (last,))
    replaced = plan_update(again.after, {"web": Target((*backends[1:], "10.1.1.1"))})
    assert (replaced.elements_to_add, replaced.elements_to_delete) == ({0: "10.1.1.1"}, (0,))
    # The count is unchanged, so the rule and its round-robin position are preserved.
    assert (replaced.changed, replaced.updated) == ((), ("web",))


def test_last_backend_of_long_range_is_removed_and_added_back() -> None:
    """The stale slot already has the right value, but the next update still rewrites it."""
    backends = tuple(MANY)
    state = plan_update(RoundRobinState(), {"web": Target(backends)}).after
    fewer = plan_update(state, {"web": Target(backends[:-1])})
    again = plan_update(fewer.after, {"web": Target(backends)})
    last = len(backends) - 1
    assert (again.elements_to_add, again.elements_to_delete) == ({last: backends[last]}, (last,))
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


@pytest.mark.slow
@given(st.lists(long_targets, min_size=1, max_size=6))
def test_slots_of_long_range_outlive_the_update_that_retires_them(
    steps: list[dict[str, Target]],
) -> None:
    state: RoundRobinState[str] = RoundRobinState()
    kernel: dict[int, str] = {}
    for desired in steps:
        update = plan_update(state, with_removals(state, desired))
        for number in update.elements_to_delete:
            del kernel[number]
        assert not set(update.elements_to_add) & set(kernel)
        kernel |= update.elements_to_add
        for key, drawn in state.ranges.items():
            # A packet that is still in an old chain sees a current or previous backend of its
            # service.
            before, after = state.target(key), update.after.target(key)
            allowed = {*(before.backends if before else ()), *(after.backends if after else ())}
            assert {kernel.get(number) for number in drawn.numbers} <= allowed
        update.after.check_invariants()
        assert kernel == update.after.elements
        assert destinations(update.after) == {
            key: (target.port, frozenset(target.backends)) for key, target in desired.items()
        }
        state = update.after
