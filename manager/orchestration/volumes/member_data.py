"""Finds the data that a service has written, and records its writer when the service is removed.

Volumes outlive their service. The record lets `skep.manager.orchestration.volumes.member_guard`
protect them when the service is deployed again.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import NamedTuple

from skep.domain.base import replace
from skep.domain.members import SLOT, find_slot_in_name
from skep.domain.rows.objects import Service, Volume, VolumeWriter
from skep.domain.spec.service import ServiceSpec
from skep.domain.spec.storage import SHARED, Mount
from skep.domain.storage import Storage, StorageKind, named_targets, writable_storage_of
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.volumes.anonymous import volumes_of_service

# Limits the rows, and the locations per row, that a removal writes, so that they fit in a command.
_RECORDS_LIMIT = 64
# The number of other removed services that a volume remembers.
_WRITERS_LIMIT = 8


class SlotData(NamedTuple):
    """A volume or host path to which a slot of a service has written."""

    name: str
    slot: int
    writer: VolumeWriter
    volume: Volume | None
    """None for external storage, which has no row."""
    mount: Mount | None = None
    """The mount, if the service still exists and declares it."""


def may_mount(storage: Storage, name: str) -> bool:
    """Return whether a mount may expose the volume or host path `name` in any slot."""
    if storage.kind is not StorageKind.BIND and "{{" not in storage.name.replace(SLOT, "", 1):
        return storage.name == name or find_slot_in_name(storage.name, name) is not None
    return storage.may_reach(name)


def list_written_slots(volume: Volume, service_name: str | None = None) -> list[int]:
    """Return the slots that have written to a local volume, including those that have lost it."""
    slots = {(at.service_name, at.slot) for at in volume.ledger.bound if not at.is_read_only}
    return sorted({slot for name, slot in slots if service_name in (None, name)})


def find_data(view: View, service: Service, volumes: Iterable[Volume]) -> Iterator[SlotData]:
    """Yield the data among `volumes` that a service has written with its current spec."""
    spec, volumes = service.spec, tuple(volumes)
    writer = _as_writer(spec)
    for storage in writable_storage_of(spec):
        if storage.kind is StorageKind.ANONYMOUS or storage.is_behind_volume:
            continue
        if storage.kind is StorageKind.SHARED and storage.mount.driver != SHARED:
            yield SlotData(storage.name.replace(SLOT, "1"), 1, writer, None, storage.mount)
            continue
        for volume in volumes:
            if storage.kind is StorageKind.SHARED:
                slots = [find_slot_in_name(storage.name, volume.name) or 1]
            else:
                slots = list_written_slots(volume, service.name)
            if slots and may_mount(storage, volume.name):
                yield from (SlotData(volume.name, n, writer, volume, storage.mount) for n in slots)
    for volume in volumes_of_service(view, service, volumes):
        if volume.anonymous is not None and volume.anonymous.target not in named_targets(spec):
            yield SlotData(volume.name, volume.anonymous.slot, writer, volume)


def record_writer(tx: Transaction, service: Service) -> None:
    """Record in a service's volumes who has written to them. Call this before it is deleted."""
    spec = service.spec
    if not spec.mode.is_job:
        _record_writer_counts(tx, service)
    has_identity = spec.has_members or bool(spec.task.run.container.hostname)
    if spec.mode.is_job or not (has_identity or writable_storage_of(spec)):
        return
    writer = _as_writer(spec) if has_identity else None
    stale = (
        volume
        for volume in tx.all(Volume)
        if volume.last_writer != writer
        and len(volume.ledger.bound) <= _RECORDS_LIMIT
        and not _belongs_to_other_members(volume, spec)
    )
    names = dict.fromkeys(data.name for data in find_data(tx, service, stale) if data.volume)
    for name in list(names)[:_RECORDS_LIMIT]:
        if (volume := tx.named(Volume, name)) is not None:
            tx.update(replace(volume, last_writer=writer))


def _record_writer_counts(tx: Transaction, service: Service) -> None:
    for record in service.writers[-_RECORDS_LIMIT:]:
        if record.storage:
            volumes = list(filter(None, [tx.named(Volume, record.storage)]))
        else:
            retained = volumes_of_service(tx, service, tx.all(Volume))[:_RECORDS_LIMIT]
            volumes = [row for volume in retained if (row := tx.get(Volume, volume.id))]
        for volume in volumes:
            others = [old for old in volume.writers if old.service_name != service.name]
            writers = (*others[-_WRITERS_LIMIT:], record)
            if writers != volume.writers and len(volume.ledger.bound) <= _RECORDS_LIMIT:
                tx.update(replace(volume, writers=writers))


def _belongs_to_other_members(volume: Volume, spec: ServiceSpec) -> bool:
    """Return whether a service without members only shared a volume with members."""
    writer = volume.last_writer
    if writer is None or spec.has_members:
        return False
    return writer.has_members and writer.service_name != spec.name


def _as_writer(spec: ServiceSpec) -> VolumeWriter:
    hostname = spec.task.run.container.hostname
    return VolumeWriter(service_name=spec.name, hostname=hostname, has_members=spec.has_members)
