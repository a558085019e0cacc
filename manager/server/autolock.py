"""Autolock, which keeps a manager's data keys encrypted with the cluster's unlock key.

Each manager watches the unlock key's row in its local database. A manager that was down during a
rotation is unlocked with its old key, and switches to the new one once it has caught up. Rows older
than the last one applied, which are replayed after every restart, are ignored.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Hashable

from skep.domain.rows.objects import UnlockKey
from skep.manager.database.raft.storage.keystore import KeyStore
from skep.manager.database.reconciler.loop import key_queue
from skep.manager.database.store.store import Store
from skep.runtime.actor import Actor
from skep.runtime.env import Env

log = logging.getLogger(__name__)

# The likely cause is a full disk, which takes longer than this to fix.
RETRY_S = 5.0


def no_identity(is_locked: bool) -> None:
    """Do nothing. The default for managers that do not store a private key on disk."""


class Autolock(Actor[Hashable]):
    """An actor that applies changes to the unlock key.

    `protect_identity` is called with whether the manager's private key should be encrypted.
    """

    def __init__(
        self, env: Env, store: Store, keys: KeyStore, protect_identity: Callable[[bool], None]
    ) -> None:
        super().__init__(env, key_queue("autolock"))
        self._store = store
        self._keys = keys
        self._protect_identity = protect_identity
        self._unsubscribe: Callable[[], None] = lambda: None

    async def started(self) -> None:
        """Watch the unlock key, and finish any change that a crash interrupted."""
        self._protect_identity(bool(self._keys.lock))
        self._unsubscribe = self._store.subscribe(lambda _: self.mailbox.send("lock"), (UnlockKey,))
        self.mailbox.send("lock")

    async def stopped(self) -> None:
        """Stop watching the unlock key."""
        self._unsubscribe()

    async def handle(self, message: Hashable) -> None:
        """Apply the latest unlock key to the files on disk."""
        row = next(iter(self._store.tables.all(UnlockKey)), None)
        if row is None or row.version <= self._keys.lock_version:
            return
        try:
            # The secret that decrypts the private key is readable until the data keys are locked.
            # So encrypt the private key last when locking, and decrypt it first when unlocking.
            if not row.key:
                self._protect_identity(False)
            await self._keys.set_lock(row.key, row.version)
            if row.key:
                self._protect_identity(True)
        except OSError as error:
            log.warning("autolock node=%s update failed, retrying why=%s", self.env.node, error)
            await self.env.clock.sleep(RETRY_S)
            self.mailbox.send("lock")
            return
        log.info("autolock node=%s lock=%s", self.env.node, self._keys.lock or "off")
