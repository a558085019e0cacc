"""Displays the progress of a restore, and waits for its services."""

from __future__ import annotations

import asyncio
from collections.abc import Collection

from skep import client
from skep.cli.cluster import service_wait
from skep.cli.errors import Exit, Failure
from skep.cli.terminal.output import note
from skep.client import Cluster
from skep.domain.rows.restores import Restore, RestorePhase, RestoreTarget
from skep.explain.text import printable

_STEPS = {
    RestorePhase.PENDING: "waiting for a node",
    RestorePhase.STAGING: "preparing the data",
    RestorePhase.STOPPING: "stopping the services",
    RestorePhase.SWAPPING: "replacing the files",
    RestorePhase.PREPARING: "starting a temporary task",
    RestorePhase.LOADING: "loading the dump",
    RestorePhase.CHECKING: "running the check",
    RestorePhase.FLUSHING: "stopping the temporary task",
    RestorePhase.STARTING: "starting the services",
    RestorePhase.COMMITTING: "cleaning up",
    RestorePhase.REVERTING: "reverting",
}
_AFTER_FAILURE = {
    RestoreTarget.EXISTING: "the restore failed",
    RestoreTarget.LOST: "the restore failed, and the data is still marked as lost",
    RestoreTarget.NEW: "the restore failed",
    RestoreTarget.SCRATCH: "the verification failed",
}


async def watch(cluster: Cluster, restore: Restore) -> Restore:
    """Print the steps of a restore until it has succeeded or failed, and return it."""
    shown = ""

    def show(current: Restore) -> None:
        nonlocal restore, shown
        restore = current
        text = ": ".join(filter(None, (_STEPS.get(current.phase), current.message)))
        if text and text != shown:
            note(printable(f"warning: {text}" if current.is_finished else text))
        shown = text

    try:
        await cluster.restores.wait(restore.id, progress=show)
    except client.FailedPrecondition:
        if not restore.is_finished:
            raise
    except asyncio.CancelledError:
        note(f"the restore continues; to stop it, run 'skep backup cancel {restore.id}'")
        raise
    for line in restore.output.splitlines():
        print(printable(line), flush=True)
    if restore.error and restore.target is RestoreTarget.EXISTING and not restore.message:
        note(f"{restore.parts[0].volume} has its previous data")
    return restore


async def follow(cluster: Cluster, restore: Restore) -> Restore:
    """Wait for a restore, and return it. Raises Failure if it fails."""
    restore = await watch(cluster, restore)
    if restore.error:
        error = "; ".join(map(printable, restore.error.splitlines()))
        raise Failure(f"{_AFTER_FAILURE[restore.target]}: {error}", Exit.REFUSED)
    return restore


async def wait_for_services(cluster: Cluster, names: Collection[str]) -> None:
    """Wait until services have converged. Raises Failure if they do not."""
    services = [
        view.service
        for view in (await cluster.services.list() if names else ())
        if view.service.name in names and not view.service.spec.mode.is_job
    ]
    if services:
        limits = await service_wait.compute_limits(cluster, None, [row.spec for row in services])
        revisions = {service.id: service.revision for service in services}
        await service_wait.converge(cluster, revisions, limits, quiet=False)
