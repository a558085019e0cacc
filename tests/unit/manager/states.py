"""Builders for exact cluster states, including states that are hard to reach through the API."""

from __future__ import annotations

from typing import Any

from skep.domain.base import ServiceId, StackId, VolumeId
from skep.domain.principal import CLUSTER_PRINCIPAL
from skep.domain.rows.objects import Object, Revision, Service, Volume, revision_id
from skep.domain.rows.releases import Release, ReleaseKind, SpecChange
from skep.domain.rows.stacks import Stack, StackRevision, stack_revision_id
from skep.domain.rows.updates import StackUpdate
from skep.domain.spec.service import DOCKER, RunSpec, ServiceSpec, StackSpec, TaskSpec
from skep.domain.spec.storage import Mount, MountKind
from skep.manager.database.store.core.command import Database
from skep.manager.database.store.core.transaction import Transaction

NOW_NS = 10**15


def begin(*rows: Object) -> Transaction:
    """Return an empty transaction on top of a state that consists of `rows`."""
    base = Transaction(Database().tables, 0)
    for row in rows:
        base.create(row)
    return Transaction(base, NOW_NS)


def make_spec(name: str, *mounts: Mount, image: str = "app:1", **fields: Any) -> ServiceSpec:
    """Return the spec of a service that runs in containers."""
    task = TaskSpec(engine=DOCKER, run=RunSpec(image=image, mounts=mounts))
    return ServiceSpec(name=name, task=task, **fields)


def make_mount(source: str = "", **fields: Any) -> Mount:
    """Return a volume mount. An empty source makes the volume anonymous."""
    return Mount(**{"kind": MountKind.VOLUME, "source": source, "target": "/data", **fields})


def make_service(spec: ServiceSpec, stack: str = "shop", **fields: Any) -> Service:
    """Return a service whose ID is its name."""
    return Service(
        id=ServiceId(spec.name), name=spec.name, spec=spec, stack_id=StackId(stack), **fields
    )


def make_revision(spec: ServiceSpec, number: int = 1, **fields: Any) -> Revision:
    """Return a revision of the service that `make_service` builds from `spec`."""
    service_id = ServiceId(spec.name)
    fields.setdefault("principal", CLUSTER_PRINCIPAL)
    fields.setdefault("task_revision", number)
    return Revision(
        id=revision_id(service_id, number),
        service_id=service_id,
        number=number,
        spec=spec,
        **fields,
    )


def make_stack(name: str = "shop", *services: ServiceSpec, **fields: Any) -> Stack:
    """Return a stack whose ID is its name."""
    fields.setdefault("spec", StackSpec(name=name, services=services))
    return Stack(id=StackId(name), name=name, **fields)


def make_stack_revision(stack: Stack, number: int = 1, **fields: Any) -> StackRevision:
    """Return a revision that has the stack's spec."""
    return StackRevision(
        id=stack_revision_id(stack.id, number),
        stack_id=stack.id,
        number=number,
        spec=stack.spec,
        **fields,
    )


def make_release(status: StackUpdate, *changes: SpecChange, **fields: Any) -> Release:
    """Return a deploy of the stack "shop"."""
    fields = {"kind": ReleaseKind.DEPLOY, "number": status.revision, **fields}
    return Release(id="release", stack_id=StackId("shop"), status=status, changes=changes, **fields)


def make_volume(name: str, stack: str = "shop", **fields: Any) -> Volume:
    """Return a volume whose ID is its name."""
    return Volume(id=VolumeId(name), name=name, stack=stack, **fields)
