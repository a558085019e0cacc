"""Converts pre-start hooks into separate containers."""

from __future__ import annotations

from dataclasses import replace as replaced
from typing import Any

from skep.domain.base import replace
from skep.domain.releases import step_run
from skep.domain.spec.hooks import Hook
from skep.domain.spec.storage import MountKind
from skep.worker.engine.docker.core.create import ContainerInputs, create_body
from skep.worker.engine.docker.core.image import ImageInfo
from skep.worker.engine.docker.core.records import ContainerRecord


def step_body(
    inputs: ContainerInputs, step: Hook, image: ImageInfo, record: ContainerRecord, name: str
) -> dict[str, Any]:
    """Build the body of POST /containers/create for a pre-start step.

    The step shares the networks, limits, mounts and anonymous volumes of the task's main container,
    which `record` describes.
    """
    run = step_run(inputs.run, step)
    # Omit anonymous volumes, or the step would get new ones instead of the main container's.
    mounts = tuple(
        mount for mount in run.mounts if mount.source or mount.kind is not MountKind.VOLUME
    )
    run = replace(run, mounts=mounts)
    body = create_body(replaced(inputs, run=run, image=image), replace(record, name=name))
    body["HostConfig"]["VolumesFrom"] = [record.container_id]
    return body
