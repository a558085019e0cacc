"""Tracks what the nodes report about their copies of volumes, and about deleting them."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable
from functools import partial

from skep.domain.base import NodeId, encode
from skep.domain.messages.session import VolumeDeleted
from skep.domain.rows.copies import CopyReport, LocalCopy
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Task, Volume
from skep.domain.rows.operations import Operation
from skep.domain.rows.states import TaskState, order
from skep.errors import Rejected
from skep.manager.database.store.core.command import Change
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.database.store.store import Store
from skep.manager.orchestration import ledger
from skep.manager.orchestration.dispatcher.core.nodes import (
    find_deleting_nodes,
    record_volume_deletion,
)
from skep.manager.orchestration.dispatcher.nodestates import try_write
from skep.manager.orchestration.volumes.copies import (
    Disk,
    compare,
    list_task_copies,
    read_report,
    record_comparison,
)
from skep.runtime.actor import run_concurrently
from skep.runtime.env import Env

log = logging.getLogger(__name__)

# Volumes that are written concurrently. Each has its own transaction, because a row may be large.
CONCURRENT_WRITES = 50
# A node has at most the Docker and the process engine, unless it has custom engines.
ENGINES_LIMIT = 8
# These keep a command of statuses small. Other volumes are written separately.
ATTACHED_VOLUMES_LIMIT, ATTACHED_LEDGER_LIMIT_BYTES = 20, 1024


class CopyTracker:
    """The leader's view of the nodes' disks during one term. It writes nothing in steady state.

    A volume is compared with a node's disk when either has changed, so the order in which a report
    and a location arrive does not matter. Nodes report again in each session.
    """

    def __init__(self, env: Env, store: Store, term: int) -> None:
        self._env = env
        self._store = store
        self._term = term
        self._disks: dict[NodeId, dict[str, Disk]] = {}
        # For each volume's name, the nodes to compare it with, and the engines with a new report.
        self._due: dict[str, dict[NodeId, set[str]]] = {}
        self._is_writing = False

    def has_recorded(self, node: Node) -> bool:
        """Return whether the database reflects a report from each of a node's engines."""
        engines = {name for name in node.description.engines if not node.find_outage(name)}
        is_complete = self._disks.get(node.id, {}).keys() >= engines
        is_idle = not (self._due or self._is_writing)
        return is_complete and is_idle

    def reported(self, node_id: NodeId, report: CopyReport) -> None:
        """Replace a node's report for one engine."""
        disks = self._disks.setdefault(node_id, {})
        if not report.engine or (report.engine not in disks and len(disks) >= ENGINES_LIMIT):
            return
        disk = disks[report.engine] = read_report(node_id, report)
        for volume in self._store.tables.all(Volume):
            if volume.name in disk.copies or node_id in volume.ledger.nodes:
                self._due.setdefault(volume.name, {}).setdefault(node_id, set()).add(report.engine)
        self.write_due()

    def forget(self, node_id: NodeId) -> None:
        """Drop the reports of a node whose session has ended."""
        self._disks.pop(node_id, None)

    def find(self, node_id: NodeId, engine: str, name: str) -> LocalCopy | None:
        """Return the copy that a node has last reported under a name, if any."""
        disk = self._disks.get(node_id, {}).get(engine)
        return None if disk is None else disk.copies.get(name)

    def record_starts(self, tx: Transaction, previous: Iterable[Task]) -> None:
        """Add the start counts of copies to the command that stores their tasks' statuses.

        `previous` are the earlier versions of those tasks. This saves a Raft write per start.
        """
        started = [
            item for old in previous for item in _list_started(tx, old, tx.get(Task, old.id))
        ]
        for node_id, volume in started[:ATTACHED_VOLUMES_LIMIT]:
            changed = volume = tx.get(Volume, volume.id) or volume
            for disk in self._disks.get(node_id, {}).values():
                if files := disk.copies.get(volume.name):
                    changed = ledger.observe_start(changed, node_id, files)
            if changed != volume and len(encode(changed.ledger)) <= ATTACHED_LEDGER_LIMIT_BYTES:
                tx.update(changed)

    def changed(self, changes: Iterable[Change]) -> None:
        """Take note of committed changes."""
        for change in changes if self._disks else ():
            row = change.row
            if type(row) is Volume:
                self._compare_volume(row)
            elif type(row) is Task and type(change.old) is Task:
                # The report may have arrived while the status was being committed.
                for node_id, used in _list_started(self._store.tables, change.old, row):
                    self._due.setdefault(used.name, {}).setdefault(node_id, set())
                    self.write_due()
            elif type(row) is Node and type(change.old) is Node:
                self._drop_deleted(row, change.old)
            elif type(row) is Operation and row.restore is not None and row.is_finished:
                # A copy that has returned waits for the outcome of its recovery.
                for part in row.restore.parts:
                    if volume := self._store.tables.get(Volume, part.volume_id):
                        self._compare_volume(volume)

    def _compare_volume(self, volume: Volume) -> None:
        """Compare a volume with the nodes that have it, or should have it."""
        recorded = volume.ledger.nodes
        for node_id, disks in self._disks.items():
            if node_id in recorded or any(volume.name in disk.copies for disk in disks.values()):
                self._due.setdefault(volume.name, {}).setdefault(node_id, set())
        self.write_due()

    def _drop_deleted(self, node: Node, old: Node) -> None:
        """Drop the volumes that a node has deleted from its reports, which may still list them."""
        done = [volume for volume in old.removed_volumes if volume not in node.removed_volumes]
        pending = {volume.name for volume in node.removed_volumes}
        disks = self._disks.get(node.id, {}) if done else {}
        for engine, disk in disks.items():
            copies = dict(disk.copies)
            for removed in done:
                # The node leaves any other copy alone, and so does not report it again.
                copy, expected = copies.get(removed.name), removed.copy
                is_deleted = copy and (expected is None or expected.id in ("", copy.id))
                if is_deleted and removed.name not in pending and removed.engine in ("", engine):
                    del copies[removed.name]
            disks[engine] = Disk(node.id, engine, copies)

    def write_due(self) -> None:
        """Start storing the differences, unless that is in progress. Call it again to retry."""
        if self._due and not self._is_writing:
            self._is_writing = True
            self._env.spawn("record-copies", self._write_all())

    async def _write_all(self) -> None:
        failed: dict[str, dict[NodeId, set[str]]] = {}
        try:
            while self._due and not failed:
                names = [*self._due][:CONCURRENT_WRITES]
                batch = {name: self._due.pop(name) for name in names}
                writes = [
                    self._write(name, nodes, failed)
                    for name, nodes in batch.items()
                    if self._differs(name, nodes)
                ]
                await run_concurrently(self._env, "record-copy", writes)
                await self._env.turn()
        finally:
            self._is_writing = False
        for name, nodes in failed.items():
            for node_id, engines in nodes.items():
                self._due.setdefault(name, {}).setdefault(node_id, set()).update(engines)

    def _list_disks(self, nodes: dict[NodeId, set[str]]) -> Iterable[tuple[Disk, bool]]:
        for node_id, new_engines in nodes.items():
            for disk in self._disks.get(node_id, {}).values():
                yield disk, disk.engine in new_engines

    def _differs(self, name: str, nodes: dict[NodeId, set[str]]) -> bool:
        view = self._store.tables
        volume = view.named(Volume, name)
        return volume is not None and any(
            compare(view, disk, volume, is_new_report=is_new) != volume
            for disk, is_new in self._list_disks(nodes)
        )

    def _record(self, tx: Transaction, name: str, nodes: dict[NodeId, set[str]]) -> bool:
        for disk, is_new in self._list_disks(nodes):
            record_comparison(tx, disk, name, is_new_report=is_new)
        return True

    async def _write(
        self, name: str, nodes: dict[NodeId, set[str]], failed: dict[str, dict[NodeId, set[str]]]
    ) -> None:
        write = self._store.update(partial(self._record, name=name, nodes=nodes), term=self._term)
        try:
            if not await try_write(f"volume={name} copies", write):
                failed[name] = nodes
        except Rejected as error:
            log.error("volume=%s failed to record its copies why=%s", name, error)


def _list_started(view: View, old: Task, task: Task | None) -> list[tuple[NodeId, Volume]]:
    """Return the node and the volumes of a task, if it has started since its `old` version."""
    if task is None or not order(old.status.state) < order(TaskState.RUNNING) <= order(
        task.status.state
    ):
        return []
    if (node := view.get(Node, task.node_id or "")) is None:
        return []
    names = list_task_copies(view, task, node)
    return [(node.id, volume) for name in names if (volume := view.named(Volume, name))]


class VolumeDeletions:
    """The deletions that nodes have reported in one term.

    Nodes that share an engine all receive the deletion, because any of them may be down. It is
    complete only once every connected one has reported it. Until then, a node may still delete a
    new volume with that name, or report the old copy, whose ID the new volume would take and then
    lose.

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
