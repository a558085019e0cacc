"""The change window returns all changes since a version, or None if some were evicted."""

from __future__ import annotations

from unittest import mock

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from skep.domain.base import ConfigId, SecretId, replace
from skep.domain.messages.control import WatchAction
from skep.domain.rows.objects import Config, IdempotencyRecord, Secret
from skep.domain.spec.storage import ConfigSpec, SecretSpec
from skep.manager.database.store.core import window as module
from skep.manager.database.store.core.command import Change
from skep.manager.database.store.core.window import ChangeWindow
from tests.unit.manager.build import node, service, service_spec


def commit(version: int, count: int = 1) -> list[Change]:
    return [Change(version, WatchAction.CREATE, node(f"n{n}"), None) for n in range(count)]


def test_since_returns_changes_after_the_version() -> None:
    window = ChangeWindow()
    for version in (3, 5, 9):
        window.add(version, commit(version))
    assert [c.version for c in window.since(0) or ()] == [3, 5, 9]
    assert [c.version for c in window.since(3) or ()] == [5, 9]
    assert [c.version for c in window.since(4) or ()] == [5, 9]
    assert window.since(9) == []
    assert window.since(1000) == []


def test_a_snapshot_empties_the_window() -> None:
    window = ChangeWindow()
    window.add(3, commit(3))
    window.reset(7)
    assert window.since(6) is None
    assert window.since(7) == []
    window.add(8, commit(8))
    assert window.since(7) == commit(8)


def test_idempotency_records_are_not_retained() -> None:
    window = ChangeWindow()
    window.add(1, commit(1))
    record = IdempotencyRecord(id="r", method="m", response=b"x" * 2000)
    for version in (2, 3):
        window.add(version, [Change(version, WatchAction.CREATE, record, None)])
    assert window.retained() == window.since(0) == commit(1)
    assert window.since(2) == []


def test_secret_data_and_large_configs_are_stripped() -> None:
    window = ChangeWindow()
    small = Config(id=ConfigId("s"), name="s", spec=ConfigSpec(name="s", data=b"x"))
    large = Config(id=ConfigId("l"), name="l", spec=ConfigSpec(name="l", data=b"x" * 2000))
    secret = Secret(id=SecretId("p"), name="p", spec=SecretSpec(name="p", data=b"x"))
    window.add(1, [Change(1, WatchAction.CREATE, row, None) for row in (small, large, secret)])
    retained = [change.row for change in window.since(0) or ()]
    assert retained[0] is small
    assert [row.spec.data for row in retained[1:] if isinstance(row, Config | Secret)] == [b"", b""]


def test_large_specs_reduce_number_of_retained_changes() -> None:
    """A spec can be a megabyte, and every manager keeps the window in memory."""
    window = ChangeWindow(limit_bytes=100_000)
    large = replace(service(), spec=replace(service_spec(), labels=(("x", "x" * 40_000),)))
    for version in range(1, 5):
        window.add(version, [Change(version, WatchAction.CREATE, large, None)])
    assert window.since(1) is None
    assert [change.version for change in window.since(2) or ()] == [3, 4]
    assert 80_000 < window.size_bytes < 100_000
    # An update also retains the previous row.
    window.add(5, [Change(5, WatchAction.UPDATE, service(), large)])
    assert [change.version for change in window.since(3) or ()] == [4, 5]
    huge = replace(large, spec=replace(service_spec(), labels=(("x", "x" * 200_000),)))
    window.add(6, [Change(6, WatchAction.CREATE, huge, None)])
    assert [change.version for change in window.since(5) or ()] == [6]
    window.reset(7)
    assert window.size_bytes == 0


def test_expiry_spares_newer_changes_and_the_minimum() -> None:
    window = ChangeWindow()
    for version in range(1, 6):
        window.add(version, commit(version, module.MIN_CHANGES // 2))
    full_bytes = window.size_bytes
    window.expire(1)
    assert [window.reaches(version) for version in (0, 1)] == [False, True]
    window.expire(5)
    assert [window.reaches(version) for version in (2, 3)] == [False, True]
    assert len(window.retained()) == module.MIN_CHANGES
    assert window.size_bytes == full_bytes * 2 // 5
    assert not window.can_expire


@pytest.mark.slow
@settings(deadline=None)
@given(st.lists(st.integers(0, 12), max_size=20))
def test_window_retains_whole_commits_and_at_least_the_limit(sizes: list[int]) -> None:
    with mock.patch.object(module, "WINDOW_CHANGES", 30):
        window = ChangeWindow()
        everything: list[Change] = []
        for version, size in enumerate(sizes, start=1):
            window.add(version, commit(version, size))
            everything += commit(version, size)
        for version in range(len(sizes) + 1):
            expected = [change for change in everything if change.version > version]
            actual = window.since(version)
            if actual is None:
                assert len(expected) >= module.WINDOW_CHANGES
            else:
                assert actual == expected
