"""The driver of a cluster recovery. Its job copies one image from the backup to a node."""

from __future__ import annotations

import logging
from functools import partial

from skep.domain.base import NodeId
from skep.domain.rows.images import Image
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Service
from skep.domain.rows.recovery import Recovery
from skep.domain.tasktext import Text, error_text, reveal
from skep.errors import CallError, Code
from skep.manager.cluster.nodeproxy.exec import ExecProxy
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.operations.backups.cluster import archive_name, connect, import_image
from skep.manager.operations.backups.jobs import repository_for_manager
from skep.manager.operations.driver import Driver, Job
from skep.manager.operations.recovery.core import progress
from skep.manager.workloads.images.core.copies import rank_nodes
from skep.manager.workloads.resources.core.find import find
from skep.restic.errors import ResticError
from skep.restic.runner import Restic

log = logging.getLogger(__name__)

# Each attempt uses the next node and the next snapshot, since either may be at fault.
IMAGE_ATTEMPTS = 4
# Long enough for nodes to reconnect after a leader change.
IMAGE_RETRY_S = 3.0


async def _restore_image(job: Job[Recovery]) -> None:
    store = job.execs.store
    image_id = progress.find_job(job.open_step(Transaction(store.tables, store.wall_ns)))
    image = find(store.tables, Image, image_id or "")
    problem: Text = ""
    for attempt in range(IMAGE_ATTEMPTS):
        try:
            node_id = await _copy_image(job.execs, job.state, image, attempt)
        except (CallError, ResticError) as error:
            problem = error_text(error)
            log.warning("image=%s restored=no why=%.500r", image.id, problem)
            if isinstance(error, CallError) and error.code is Code.NOT_FOUND:
                break
            await job.execs.env.clock.sleep(IMAGE_RETRY_S)
        else:
            log.info("image=%s restored=yes node=%s", image.id, node_id)
            await job.commit(partial(progress.record_image, image_id=image.id, node_id=node_id))
            return
    # This is the repository of the images, which holds no files of tasks.
    await job.commit(lambda step: progress.fail(step, reveal(problem)))


async def _copy_image(execs: ExecProxy, recovery: Recovery, image: Image, attempt: int) -> NodeId:
    view, name = execs.store.tables, archive_name(image)
    nodes = rank_nodes(image.name, view.all(Image), view.all(Node), view.all(Service))
    if not nodes:
        raise failed_precondition("no ready node has a Docker engine")
    restic = Restic(repository_for_manager(view, recovery.repository))
    snapshots = [row for row in reversed(await restic.snapshots()) if f"/{name}" in row.paths]
    if not snapshots:
        raise CallError(Code.NOT_FOUND, "it is not in the backup")
    node, snapshot = nodes[attempt % len(nodes)], snapshots[attempt % len(snapshots)]
    async with (
        connect(execs, node.id, image) as connection,
        restic.dump(snapshot.id, name) as archive,
    ):
        await import_image(connection, image, archive)
    return node.id


RECOVERY = Driver(
    phases=progress.PHASES,
    advance=progress.advance,
    fail=progress.fail,
    cancel=progress.cancel,
    find_job=progress.find_job,
    run_job=_restore_image,
)
