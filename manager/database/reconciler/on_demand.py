"""Defers an actor until its feature is used, so that an unused feature takes no memory."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from typing import Any

from skep.domain.rows.objects import Object
from skep.manager.database.store.core.command import Change
from skep.manager.database.store.store import Store

RowFilters = Mapping[type[Object], Callable[[Any], object]]
"""A predicate for each kind of row. `bool` accepts every row."""


def when_row_exists(store: Store, filters: RowFilters) -> Callable[[], Awaitable[None]]:
    """Return a `Child.start_after` function that waits until the store has a matching row."""

    async def wait() -> None:
        if any(any(map(matches, store.tables.all(kind))) for kind, matches in filters.items()):
            return
        written = asyncio.Event()

        def on_commit(changes: list[Change]) -> None:
            rows = (change.row for change in changes if type(change.row) in filters)
            if any(filters[type(row)](row) for row in rows):
                written.set()

        unsubscribe = store.subscribe(on_commit, filters)
        try:
            await written.wait()
        finally:
            unsubscribe()

    return wait
