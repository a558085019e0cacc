"""The addresses that are taken, as the allocator knows them between its passes."""

from __future__ import annotations

from typing import cast

from skep.manager.allocator.core.index import AllocationIndex
from skep.manager.allocator.core.tasks import with_addresses
from skep.manager.reconciler.index import LiveIndex
from skep.manager.store.core.transaction import Transaction
from skep.manager.store.store import Store
from tests.trace.support.instant import InstantClock, InstantStore
from tests.unit.manager.build import service, task


def test_an_address_whose_write_did_not_fit_is_free_again() -> None:
    store = InstantStore(InstantClock())
    store.commit(lambda tx: tx.create(service()))
    store.commit(lambda tx: tx.create(task()))
    taken = LiveIndex(cast("Store", store), AllocationIndex)
    tx = Transaction(store.tables, 1)
    taken.at(tx)
    taken.write(tx, with_addresses(task(), "127.1.16.1", (), 1))
    left = taken.now()
    assert list(left.new) == [task().id]
    assert left.relay == {}
