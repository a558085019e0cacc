"""Decides when the deletion of a removed volume is complete, so that its name may be reused.

Nodes that share an engine all receive the deletion, because any of them may be down. It is complete
only once every connected one has reported it. Until then, a node may still delete a new volume with
that name, or report the old copy, whose ID the new volume would take and then lose.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from skep.domain.base import NodeId
from skep.domain.messages.session import VolumeDeleted
from skep.manager.database.store.store import Store
from skep.manager.orchestration.dispatcher.core.nodes import (
    find_deleting_nodes,
    record_volume_deletion,
)
from skep.manager.orchestration.dispatcher.nodestates import try_write


class VolumeDeletions:
    """The deletions that nodes have reported in one term.

    `is_connected` returns whether a node has a session, and `remind` sends it its directive again.
    """

    def __init__(
        self,
        store: Store,
        term: int,
        is_connected: Callable[[NodeId], bool],
        remind: Callable[[NodeId], None],
    ) -> None:
        self._store = store
        self._term = term
        self._is_connected = is_connected
        self._remind = remind
        self._reporters: dict[VolumeDeleted, list[NodeId]] = {}

    async def reported(self, node_id: NodeId, deleted: VolumeDeleted) -> None:
        """Store a failure at once, and a success as soon as the deletion is complete."""
        if deleted.problem:
            await self._write(node_id, deleted)
            return
        if node_id not in find_deleting_nodes(self._store.tables, node_id, deleted):
            return
        reporters = self._reporters.setdefault(deleted, [])
        if node_id not in reporters:
            reporters.append(node_id)
            # The others may be in a long backoff after attempts that failed.
            for other in self._list_awaited(deleted) if len(reporters) == 1 else ():
                self._remind(other)
        await self._record(deleted)

    async def record_all(self) -> None:
        """Store the deletions that waited for a node that has disconnected since."""
        for deleted in tuple(self._reporters):
            await self._record(deleted)

    async def _record(self, deleted: VolumeDeleted) -> None:
        if deleted in self._reporters and not self._list_awaited(deleted):
            reporters = self._reporters[deleted]
            if await try_write("a volume deletion", self._write(reporters[-1], deleted)):
                self._reporters.pop(deleted, None)

    def _list_awaited(self, deleted: VolumeDeleted) -> list[NodeId]:
        reporters = self._reporters[deleted]
        deleting = find_deleting_nodes(self._store.tables, reporters[-1], deleted)
        return [node for node in deleting if node not in reporters and self._is_connected(node)]

    async def _write(self, node_id: NodeId, deleted: VolumeDeleted) -> bool:
        record = partial(record_volume_deletion, node_id=node_id, deleted=deleted)
        await self._store.update(record, term=self._term)
        return True
