"""The leader's actor for a recovery. It applies `core.progress` and copies images to nodes."""

from __future__ import annotations

import logging
from collections.abc import Hashable
from functools import partial

from skep.domain.base import NodeId
from skep.domain.rows.images import Image
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Service, Volume
from skep.domain.rows.recovery import RECOVERY_ID, Recovery, RecoveryPhase
from skep.domain.rows.restores import Restore
from skep.errors import CallError, Code
from skep.manager.cluster.nodeproxy.exec import ExecProxy
from skep.manager.database.reconciler.loop import Reconciler
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.command import Change
from skep.manager.operations.backups.access import repository_for_manager
from skep.manager.operations.backups.images import archive_name, connect, import_image
from skep.manager.operations.recovery.core import progress
from skep.manager.workloads.images.core.copies import rank_nodes
from skep.restic.errors import ResticError
from skep.restic.runner import Restic
from skep.runtime.actor import Mailbox

log = logging.getLogger(__name__)

RECHECK_S = 1.0
# Each attempt uses the next node and the next snapshot, since either may be at fault.
IMAGE_ATTEMPTS = 4
# Long enough for nodes to reconnect after a leader change.
IMAGE_RETRY_S = 3.0


class RecoveryDriver(Reconciler):
    """Drives the `Recovery` row to completion."""

    kinds = frozenset((Recovery, Node, Image, Volume, Service, Restore))

    def __init__(self, execs: ExecProxy, mailbox: Mailbox[Hashable], term: int) -> None:
        super().__init__(execs.env, mailbox, execs.store, term)
        self._execs = execs

    def all_keys(self) -> tuple[Hashable, ...]:
        """Return the only key."""
        return (RECOVERY_ID,)

    def keys_for(self, change: Change) -> tuple[Hashable, ...]:
        """Return the only key."""
        return (RECOVERY_ID,)

    async def reconcile(self, key: Hashable) -> None:
        """Take the next step, and restore one image if any is due."""
        await self.update_if_due(partial(progress.advance, new_id=self.env.ids.new_id))
        recovery = self.store.tables.get(Recovery, RECOVERY_ID)
        if recovery is None or recovery.phase is not RecoveryPhase.IMAGES:
            return
        self.requeue_after(key, RECHECK_S)
        for image in progress.list_pending_images(self.store.tables)[:1]:
            await self._restore_image(recovery, image)

    async def _restore_image(self, recovery: Recovery, image: Image) -> None:
        problem = ""
        for attempt in range(IMAGE_ATTEMPTS):
            try:
                node_id = await self._copy_image(recovery, image, attempt)
            except (CallError, ResticError) as error:
                problem = error.message if isinstance(error, CallError) else str(error)
                log.warning("image=%s restored=no why=%.500r", image.id, problem)
                if isinstance(error, CallError) and error.code is Code.NOT_FOUND:
                    break
                await self.env.clock.sleep(IMAGE_RETRY_S)
            else:
                log.info("image=%s restored=yes node=%s", image.id, node_id)
                record = partial(progress.record_image, image_id=image.id, node_id=node_id)
                await self.update_if_due(record)
                return
        await self.update_if_due(lambda tx: progress.record_image_error(tx, image.id, problem))

    async def _copy_image(self, recovery: Recovery, image: Image, attempt: int) -> NodeId:
        view, name = self.store.tables, archive_name(image)
        nodes = rank_nodes(image.name, view.all(Image), view.all(Node))
        if not nodes:
            raise failed_precondition("no ready node has a Docker engine")
        restic = Restic(repository_for_manager(view, recovery.repository))
        snapshots = [row for row in reversed(await restic.snapshots()) if f"/{name}" in row.paths]
        if not snapshots:
            raise CallError(Code.NOT_FOUND, "it is not in the backup")
        node, snapshot = nodes[attempt % len(nodes)], snapshots[attempt % len(snapshots)]
        async with (
            connect(self._execs, node.id, image) as connection,
            restic.dump(snapshot.id, name) as archive,
        ):
            await import_image(connection, image, archive)
        return node.id
