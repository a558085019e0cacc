"""Tests that a manager's disk encryption follows the unlock key in the replicated state."""

from __future__ import annotations

import asyncio
import random
from typing import Any

from skep.domain.messages.autolock import format_unlock_key
from skep.domain.rows.objects import UnlockKey
from skep.manager.database.raft.storage.keystore import KeyStore
from skep.manager.database.store.core.tables import Tables
from skep.manager.server.autolock import Autolock
from tests.unit.manager.database.raft.support import FakeEnv, SlowDisk

FIRST, SECOND = (format_unlock_key(bytes((number,)) * 32) for number in (1, 2))


class FakeStore:
    """A store that has only tables."""

    def __init__(self) -> None:
        self.tables = Tables()

    def set_key(self, key: str, version: int) -> None:
        self.tables.put(UnlockKey(id="unlock-key", key=key, version=version))


def test_only_newer_row_changes_lock_and_private_key_protection() -> None:
    async def body() -> None:
        disk, store = SlowDisk(), FakeStore()
        env: Any = FakeEnv(disk)
        keys = KeyStore(env.disk, random.Random())
        await keys.open()
        protected: list[tuple[bool, str]] = []

        def protect(is_locked: bool) -> None:
            protected.append((is_locked, keys.lock))

        untyped_store: Any = store
        autolock = Autolock(env, untyped_store, keys, protect)
        await autolock.handle("lock")
        assert (keys.lock, protected) == ("", [])
        store.set_key(FIRST, 5)
        await autolock.handle("lock")
        first = keys.lock
        store.set_key(SECOND, 7)
        await autolock.handle("lock")
        second = keys.lock
        assert len({"", first, second}) == 3
        # After a restart, the log replays older rows.
        for key, version in ((FIRST, 5), ("", 6), (SECOND, 7)):
            store.set_key(key, version)
            await autolock.handle("lock")
            assert keys.lock == second
        store.set_key("", 9)
        await autolock.handle("lock")
        assert keys.lock == ""
        # The private key is protected after the lock is set, and unprotected before it is removed.
        assert protected == [(True, first), (True, second), (False, second)]

    asyncio.run(body())


def test_failed_write_is_retried(monkeypatch: Any) -> None:
    monkeypatch.setattr("skep.manager.server.autolock.RETRY_S", 0.0)

    async def body() -> None:
        disk, store = SlowDisk(), FakeStore()
        env: Any = FakeEnv(disk)
        keys = KeyStore(env.disk, random.Random())
        await keys.open()
        store.set_key(FIRST, 5)
        untyped_store: Any = store
        autolock = Autolock(env, untyped_store, keys, lambda is_locked: None)
        replace = disk.replace

        async def full(path: str, data: bytes) -> None:
            raise OSError(28, "No space left on device")

        monkeypatch.setattr(disk, "replace", full)
        await autolock.handle("lock")
        assert keys.lock == ""
        monkeypatch.setattr(disk, "replace", replace)
        await autolock.handle(await autolock.mailbox.take())
        assert keys.lock != ""

    asyncio.run(body())
