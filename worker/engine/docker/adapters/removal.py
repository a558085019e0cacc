"""Removes containers. Anonymous volumes are deleted only if they are known to be scratch
volumes.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any

from skep.worker.engine.docker.adapters.api import DockerApi
from skep.worker.engine.docker.core.anonymous import generated_volumes
from skep.worker.engine.docker.core.errors import CONFLICT, NOT_FOUND, ApiError
from skep.worker.engine.docker.core.paths import ApiPath
from skep.worker.engine.docker.core.records import ContainerRecord, record_from_listing


async def remove_container(
    api: DockerApi, listed: Mapping[str, Any], record: ContainerRecord | None
) -> None:
    """Remove a listed container, preserving any anonymous volume that may hold data.

    `record` is the task's record, or None for an unknown task. Raises ApiError or Retryable on
    failure.
    """
    has_run = record is None and listed["State"] != "created" and bool(generated_volumes(listed))
    record = record or record_from_listing(listed)
    keep = has_run or (record is not None and record.may_hold_data)
    await api.remove(listed["Id"], keep_volumes=keep)


async def remove_scratch_volumes(
    api: DockerApi, record: ContainerRecord, retained: Collection[str]
) -> None:
    """Delete a removed container's anonymous volumes, except those named in `retained`.

    Raises ApiError or Retryable on failure.
    """
    for _, name in () if record.retains_volumes else record.volumes:
        try:
            if name not in retained:
                await api.delete(ApiPath("volumes", name))
        except ApiError as error:
            # As with `docker rm --volumes`, skip volumes that another container uses.
            if error.status not in (NOT_FOUND, CONFLICT):
                raise
