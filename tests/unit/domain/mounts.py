"""Builds bind mounts, and a database service with given mounts."""

from __future__ import annotations

from typing import Any

from skep.domain.spec.service import DOCKER, RunSpec, ServiceSpec, TaskSpec
from skep.domain.spec.storage import Mount, MountKind


def bind(source: str, **fields: Any) -> Mount:
    return Mount(kind=MountKind.BIND, source=source, target="/data", **fields)


def service(*mounts: Mount, **fields: Any) -> ServiceSpec:
    task = TaskSpec(run=RunSpec(image="postgres", mounts=mounts), engine=DOCKER)
    return ServiceSpec(name="db", task=task, **fields)
