"""Records the image of a service that is being deleted, for a successor that uses its data."""

from __future__ import annotations

from itertools import islice

from skep.domain.base import replace
from skep.domain.rows.objects import RecordedImage, Service, Volume
from skep.domain.rows.stacks import Stack
from skep.domain.spec.container import PullPolicy
from skep.domain.spec.service import ServiceSpec
from skep.domain.spec.storage import SHARED
from skep.domain.storage import StorageKind, has_identity, writable_storage_of
from skep.manager.database.store.core.transaction import Transaction

# Limits the rows, and the locations per row, that a removal writes, so that they fit in a command.
_VOLUMES_LIMIT, _LOCATIONS_LIMIT = 16, 64
# The number of removed services that a volume and a stack remember.
_VOLUME_RECORDS_LIMIT, _STACK_RECORDS_LIMIT = 4, 64


def record_image(tx: Transaction, service: Service) -> None:
    """Record a service's digest in its volumes. Call this before the service is deleted.

    The record is deleted with the data. Storage that may have no row is covered by the stack.
    """
    spec = service.spec
    if spec.mode.is_job or service.one_off is not None or not spec.task.run.image_digest:
        return
    record, storage = RecordedImage.from_spec(spec), writable_storage_of(spec)
    written = (
        volume
        for volume in tx.all(Volume)
        if len(volume.locations) <= _LOCATIONS_LIMIT
        and (
            any(item.may_be(volume.name) for item in storage if item.name)
            or (volume.anonymous is not None and spec.name in volume.anonymous.services)
        )
    )
    for volume in list(islice(written, _VOLUMES_LIMIT)):
        others = (old for old in volume.images if old.service_name != spec.name)
        images = (record, *others)[:_VOLUME_RECORDS_LIMIT]
        if images != volume.images:
            tx.update(replace(volume, images=images))
    stack = tx.get(Stack, service.stack_id or "")
    if stack is not None and not stack.is_removing:
        own = (record,) if _needs_stack_record(spec) else ()
        others = (old for old in stack.removed_images if old.service_name != spec.name)
        images = (*own, *others)[:_STACK_RECORDS_LIMIT]
        if images != stack.removed_images:
            tx.update(replace(stack, removed_images=images))


def _needs_stack_record(spec: ServiceSpec) -> bool:
    return spec.task.run.container.pull_policy is PullPolicy.MISSING or any(
        item.kind is StorageKind.BIND
        or not (has_identity(spec, item) or item.mount.driver == SHARED)
        for item in writable_storage_of(spec)
    )
