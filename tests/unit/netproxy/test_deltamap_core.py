"""Tests for DeltaMap, a mapping that tracks how it differs from its predecessor."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from skep.netproxy.core.deltamap import DeltaMap, changed

CHANGES = st.dictionaries(st.sampled_from("abcd"), st.none() | st.text("xy", max_size=2))


@pytest.mark.slow
@given(st.lists(CHANGES, max_size=6))
def test_successor_tracks_its_changes(steps: list[dict[str, str | None]]) -> None:
    current: DeltaMap[str, str] = DeltaMap()
    plain: dict[str, str] = {}
    history = [current]
    for changes in steps:
        before, previous = current, dict(plain)
        current = current.with_changes(changes)
        for key, value in changes.items():
            if value is None:
                plain.pop(key, None)
            else:
                plain[key] = value
        assert (before, current) == (previous, plain)
        assert (current is before) == (plain == previous)
        differing = {
            key for key in previous.keys() | plain.keys() if previous.get(key) != plain.get(key)
        }
        assert set(changed(before, current)) == differing
        history.append(current)
    # For maps that are several steps apart, reversed or unrelated, all entries are compared.
    for first in history:
        for second in (*history, dict(plain)):
            changed_keys = changed(first, second)
            differing = {k for k in first.keys() | second.keys() if first.get(k) != second.get(k)}
            assert differing <= set(changed_keys)
            assert len(set(changed_keys)) == len(list(changed_keys))


def test_equal_but_different_object_counts_as_changed() -> None:
    first, second = ("a", "b"), tuple("ab")
    assert changed({1: first}, {1: first}) == []
    assert changed({1: first}, {1: second}) == [1]
