"""The allocator's index of allocated addresses between passes."""

from __future__ import annotations

from typing import cast

from skep.manager.database.reconciler.index import LiveIndex
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.database.store.store import Store
from skep.manager.orchestration.allocator.core.index import AllocationIndex
from skep.manager.orchestration.allocator.core.tasks import with_addresses
from tests.trace.support.instant import InstantClock, InstantStore
from tests.unit.manager.build import service, task


def test_address_is_released_when_its_write_is_not_committed() -> None:
    store = InstantStore(InstantClock())
    store.commit(lambda tx: tx.create(service()))
    store.commit(lambda tx: tx.create(task()))
    live_index = LiveIndex(cast("Store", store), AllocationIndex)
    tx = Transaction(store.tables, 1)
    live_index.at(tx)
    live_index.write(tx, with_addresses(task(), "127.1.16.1", (), 1))
    index = live_index.now()
    assert list(index.new) == [task().id]
    assert index.relay == {}
