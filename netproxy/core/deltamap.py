"""Immutable mappings that track which keys changed since the previous version.

A cluster can have thousands of services, but usually only one changes at a time. Derived state is
rebuilt only for the changed keys, without comparing all the others.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from typing import TypeVar

K = TypeVar("K")
V = TypeVar("V")


class DeltaMap(dict[K, V]):
    """A dict that is treated as immutable; `with_changes` creates the next version."""

    __slots__ = ("mark", "since", "touched")

    def __init__(self, items: Mapping[K, V] | Iterable[tuple[K, V]] = ()) -> None:
        super().__init__(items)
        # `touched` holds the keys that changed since the version identified by `since`. Referencing
        # that mapping directly would keep every earlier version in memory.
        self.mark = object()
        self.since: object = None
        self.touched: frozenset[K] = frozenset()

    def with_changes(self, changes: Mapping[K, V | None]) -> DeltaMap[K, V]:
        """Return a copy with `changes` applied, or `self` if nothing changes.

        A value of None removes the key.
        """
        effective = {key: value for key, value in changes.items() if self.get(key) != value}
        if not effective:
            return self
        updated = DeltaMap(self)
        for key, value in effective.items():
            if value is None:
                del updated[key]
            else:
                updated[key] = value
        updated.since, updated.touched = self.mark, frozenset(effective)
        return updated


def changed(before: Mapping[K, V], after: Mapping[K, V]) -> Collection[K]:
    """Return the keys whose values differ between the mappings, compared by identity.

    A full comparison is needed only if `after` is not the direct successor of `before`.
    """
    if after is before:
        return ()
    if isinstance(before, DeltaMap) and isinstance(after, DeltaMap) and after.since is before.mark:
        return after.touched
    keys = [key for key, value in after.items() if before.get(key) is not value]
    keys.extend(before.keys() - after.keys())
    return keys
