"""Decides whether a position belongs to the history of this database.

Recent commits are compared by timestamp, which also covers a leader that continues its epoch from a
snapshot of its memory. Older commits are compared with the epochs, which survive restarts.
"""

from __future__ import annotations

from array import array
from bisect import bisect_right

from skep.domain.base import replace
from skep.domain.rows.objects import Cluster
from skep.domain.rows.positions import Epoch, StatePosition
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction

# A node that has been away for more elections than this is not verified.
EPOCHS_LIMIT = 64
# Each takes 16 bytes. At least half as many are retained.
COMMITS_LIMIT = 100_000


def start_epoch(tx: Transaction, epoch_id: str, after_version: int) -> None:
    """Record that a new leader's commits follow `after_version`."""
    epoch = Epoch(id=epoch_id, after_version=after_version)
    for cluster in tx.all(Cluster):
        tx.update(replace(cluster, epochs=(*cluster.epochs, epoch)[-EPOCHS_LIMIT:]))


class CommitHistory:
    """The timestamps of the commits that follow a given state."""

    def __init__(self, version: int = 0, wall_ns: int = 0) -> None:
        self._versions, self._timestamps = array("q", (version,)), array("q", (wall_ns,))

    def add(self, version: int, wall_ns: int) -> None:
        """Record the next commit."""
        self._versions.append(version)
        self._timestamps.append(wall_ns)
        if len(self._versions) > COMMITS_LIMIT:
            del self._versions[: COMMITS_LIMIT // 2], self._timestamps[: COMMITS_LIMIT // 2]

    def get_position(self, view: View) -> StatePosition:
        """Return the position of the latest commit, which `view` must reflect."""
        epochs = _list_epochs(view)
        return StatePosition(
            epoch_id=epochs[-1].id if epochs else "",
            version=self._versions[-1],
            wall_ns=self._timestamps[-1],
        )

    def contains(self, view: View, position: StatePosition) -> bool:
        """Return whether the current state is, or follows from, the state at a position."""
        if not position.epoch_id:
            return True
        # A snapshot can have the index of an entry that is not a command. It is then the same state
        # as that of the command before it.
        if index := bisect_right(self._versions, position.version):
            return self._timestamps[index - 1] == position.wall_ns
        epochs = _list_epochs(view)
        if len(epochs) == EPOCHS_LIMIT and position.version <= epochs[0].after_version:
            return True
        earlier = [epoch for epoch in epochs if epoch.after_version < position.version]
        return bool(earlier) and earlier[-1].id == position.epoch_id


def _list_epochs(view: View) -> tuple[Epoch, ...]:
    return next((cluster.epochs for cluster in view.all(Cluster)), ())
