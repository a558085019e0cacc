"""Operations on the disk of a manager that is not running.

`bootstrap` writes the initial state of a new manager. `OfflineNode` forces a new single-manager
cluster after quorum is permanently lost. This is the only remedy, because without a quorum no entry
can be committed, not even a membership change. The surviving manager restarts from its own state,
as if it had received a snapshot that lists it as the only member. Entries that it is missing are
lost. Unacknowledged entries in its log are retained, because they cannot be distinguished from the
rest.
"""

from __future__ import annotations

from collections.abc import Iterable

from skep.errors import Rejected
from skep.manager.database.raft.context import Context, Tasks
from skep.manager.database.raft.core import members, snapshot
from skep.manager.database.raft.core.log import COMMAND, Base
from skep.manager.database.raft.core.members import Members
from skep.manager.database.raft.core.model import RECOVERY_BUMP, Settings, StateMachine, Stats
from skep.manager.database.raft.storage import journal, snapshot_store
from skep.manager.database.raft.storage.journal import Journal
from skep.manager.database.raft.storage.keystore import KeyStore
from skep.manager.database.raft.storage.snapshot_store import SnapshotStore
from skep.runtime.env import Disk, Env, Random


async def bootstrap(disk: Disk, rng: Random, index: int, state: Iterable[bytes]) -> None:
    """Write `state` to an empty disk as the first snapshot, at log index `index`.

    All initial members must receive the same state. `rng` must be the system's secure random
    source.

    Raises:
        Rejected: The disk already contains a database.
        OSError: The snapshot cannot be written.
    """
    if disk.read(journal.LABEL) is not None or disk.reader(snapshot_store.PATH) is not None:
        raise Rejected(f"{disk.directory} already contains a database")
    keys = KeyStore(disk, rng)
    await keys.open()
    await snapshot_store.write(disk, keys, snapshot.encode(Base(index), state))


class OfflineNode:
    """Offline access to a stopped manager's disk, for cluster recovery.

    All entries in its log are applied to `state`.
    """

    def __init__(  # noqa: PLR0913 - same dependencies as RaftNode
        self,
        env: Env,
        cluster: str,
        me: int,
        initial_members: Members,
        state: StateMachine,
        keys: KeyStore,
    ) -> None:
        self._me = me
        self._disk = env.disk
        self._state = state
        tasks = Tasks(env, lambda error: None)
        context = Context(env, cluster, me, initial_members, Settings(), Stats(), tasks)
        self._journal = Journal(context, keys)
        self._snapshots = SnapshotStore(env, state, keys)

    @property
    def members(self) -> Members:
        """The members of the cluster, as far as this manager knows."""
        return self._journal.log.members

    @property
    def last_entry(self) -> tuple[int, int]:
        """The term and index of the last entry.

        The surviving manager with the highest value has the most complete log.
        """
        return self._journal.log.last_term, self._journal.log.last_index

    async def open(self) -> None:
        """Load the snapshot and replay the journal.

        Raises:
            Rejected: The disk contains no database.
            Fatal: The journal or snapshot cannot be used.
        """
        disk = self._disk
        # Opening a journal would create it if it does not exist.
        if disk.read(journal.LABEL) is None and not disk.list(journal.DIRECTORY):
            raise Rejected(f"no database found in {disk.directory}")
        await self._journal.open()
        await self._snapshots.recover(self._journal)
        log = self._journal.log
        if log.last_index == 1:
            raise Rejected("this manager has no database yet")
        for entry in log.entries[1:]:
            if entry.index > self._snapshots.index and entry.command[:1] == COMMAND:
                self._state.apply(entry.index, entry.command[1:])

    async def force_new_cluster(self) -> None:
        """Durably make this manager the only member, so that it starts as the leader."""
        log = self._journal.log
        term = max(self._journal.term, log.last_term) + RECOVERY_BUMP
        base = Base(
            log.last_index + RECOVERY_BUMP, term, members.with_sole_voter(log.members, self._me)
        )
        # Each step is durable before the next one starts, and is harmless on its own.
        self._journal.set_hard_state(term, self._me)
        await self._journal.flush()
        await self._snapshots.replace(base.index, snapshot.encode(base, self._state.snapshot()))
        self._journal.reset(base)
        await self._journal.flush()

    def close(self) -> None:
        """Close the files."""
        self._journal.close()
