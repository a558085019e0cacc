"""How many replicas of a service may write to the same storage.

Skep cannot tell whether an application tolerates concurrent writers, so it goes by how the storage
has been used. Storage that has had a single writer gets no second one, unless the spec declares
that overlap is safe. Storage that has had several writers from the start may keep them.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from skep.domain.base import lookup, replace
from skep.domain.members import SLOT, has_slot
from skep.domain.rows.objects import Service, WriterRecord
from skep.domain.spec.jobs import Overlap
from skep.domain.spec.modes import REPLICAS_LIMIT
from skep.domain.spec.service import ServiceSpec, UpdateOrder
from skep.domain.spec.storage import Mount, MountKind
from skep.domain.storage import (
    Storage,
    StorageKind,
    are_nested,
    may_retain_anonymous_volumes,
    writable_storage_of,
)

AS_MEMBERS = "as members on separate nodes (x-members with 'max_replicas_per_node: 1')"
"""How replicas can be added to local storage whose name has no slot number."""

# The number of records that a service keeps for storage that it no longer mounts.
_FORMER_RECORDS_LIMIT = 16
# The setting that allows this is not named, because it would corrupt a database.
CONCURRENT_WRITERS = (
    "see docs/guides/volumes.md if the application is designed for concurrent writers"
)


def count_writers(spec: ServiceSpec) -> int:
    """Return the largest number of replicas that can run at once without a change to the spec."""
    if not spec.mode.is_counted:
        return REPLICAS_LIMIT
    if spec.autoscale is not None:
        return spec.autoscale.max_replicas
    return min(spec.replicas, spec.max_concurrent or spec.replicas)


def allows_concurrent_writers(spec: ServiceSpec) -> bool:
    """Return whether a spec declares that its tasks may write to the same files at once."""
    is_overlapping = spec.schedule is not None and spec.schedule.overlap is Overlap.ALLOW
    return is_overlapping or spec.update.order is UpdateOrder.START_FIRST


def list_common_storage(spec: ServiceSpec) -> list[Storage]:
    """Return the named volumes and host paths that all slots of a service write to."""
    has_own_nodes = spec.has_members and spec.task.placement.max_replicas_per_node == 1
    return [
        storage
        for storage in writable_storage_of(spec)
        if storage.name
        and not (has_slot(_identify(storage)) or has_slot(storage.mount.subpath))
        and not (has_own_nodes and storage.is_local)
    ]


def is_single_writer(service: Service, storage: Storage) -> bool:
    """Return whether a service expects each copy of its writable storage to have one writer."""
    if allows_concurrent_writers(service.spec):
        return False
    if storage not in list_common_storage(service.spec):
        return True
    records = (record for record in service.writers if record.storage == _identify(storage))
    return next((record.is_single for record in records), count_writers(service.spec) <= 1)


def _identify(storage: Storage) -> str:
    """Return what identifies the files of a mount. Several volumes can stand for one export."""
    device = lookup(storage.mount.driver_options, "device")
    return device if device and storage.kind is StorageKind.SHARED else storage.name


def record_writers(service: Service, *, declares_one: bool = False) -> Service:
    """Return the service with the writers of its current spec added to its `writers`.

    Scaling down does not make a service a single writer, but a stack file that says so does
    (`declares_one`).
    """
    spec = service.spec
    if not (count := count_writers(spec)):
        return service
    # Members are added one step at a time, and have a shared volume only on request.
    as_replicas = list_common_storage(replace(spec, has_members=False))
    common = [storage for storage in as_replicas if storage.is_local or not spec.has_members]
    names = dict.fromkeys(map(_identify, common))
    records = {record.storage: record for record in service.writers}
    if may_retain_anonymous_volumes(spec) and (count > 1 or "" in records):
        names[""] = None
    is_decided = declares_one if count == 1 else not allows_concurrent_writers(spec)
    current = (
        WriterRecord(service_name=spec.name, storage=name, is_single=count == 1)
        if is_decided or name not in records
        else records[name]
        for name in names
    )
    former = [record for record in service.writers if record.storage not in names]
    writers = (*former[-_FORMER_RECORDS_LIMIT:], *current)
    return service if writers == service.writers else replace(service, writers=writers)


def find_contested_storage(
    spec: ServiceSpec, records: Sequence[WriterRecord], retained: Iterable[str] = ()
) -> Storage | None:
    """Return single-writer storage that the replicas of a spec would compete for, or None.

    Args:
        spec: The spec to validate.
        records: The earlier writers of the storage. Those of the same service take precedence.
        retained: The targets of the anonymous volumes that the service has retained.
    """
    if count_writers(spec) <= 1:
        return None
    # The autoscaler adds replicas unattended, so it never relies on how the storage has been used.
    is_autoscaled, is_safe = spec.autoscale is not None, allows_concurrent_writers(spec)
    for storage in () if is_safe else list_common_storage(spec):
        if is_autoscaled or _had_single_writer(spec.name, _identify(storage), records):
            return storage
    had_several = next((not record.is_single for record in records if not record.storage), False)
    for target in sorted(retained) if is_autoscaled or not (is_safe or had_several) else ():
        return Storage(StorageKind.ANONYMOUS, "", Mount(kind=MountKind.VOLUME, target=target))
    return None


def _had_single_writer(service_name: str, name: str, records: Sequence[WriterRecord]) -> bool:
    exact = [record for record in records if record.storage == name]
    own = [record for record in exact if record.service_name == service_name][:1] or [
        record
        for record in records
        if record.service_name == service_name
        and name[0] == record.storage[:1] == "/"
        and are_nested(name, record.storage)
    ]
    return bool(own or exact) and all(record.is_single for record in own or exact)


def describe_contention(spec: ServiceSpec, storage: Storage, *, had_members: bool = False) -> str:
    """Explain why a spec cannot have several replicas, and what makes that possible.

    `had_members` says that members wrote the data.
    """
    if not spec.mode.is_counted:
        count = "on every node"
    elif spec.autoscale is not None:
        count = f"up to {count_writers(spec)} replicas"
    else:
        count = f"{count_writers(spec)} {'tasks at once' if spec.mode.is_job else 'replicas'}"
    subject = (
        f"service {spec.name!r} cannot run {count}, because {storage.mount.target[:80]} is "
        "single-writer storage"
    )
    if storage.kind is StorageKind.ANONYMOUS:
        return (
            f"{subject}: new replicas would not see its anonymous volume, and would lose what they "
            "write there; set 'x-scratch-volumes: true' if its data is disposable"
        )
    remedies = ["mount it read-only"]
    is_guarded = (had_members or spec.has_members) and not spec.mode.is_job
    if is_guarded and storage.is_local and spec.autoscale is None:
        remedies.append(f"keep the data and add replicas {AS_MEMBERS}")
    if storage.mount.project is None:
        where = "path" if "/" in _identify(storage) else "name"
        remedies.append(f"put {SLOT} in its {where} to start every replica without the data")
    if spec.mode.is_job:
        remedies.append("remove the job and create it again if concurrent writers are safe")
    elif not spec.has_members:
        remedies.append(CONCURRENT_WRITERS)
    return (
        f"{subject} ({storage.display_name[:200]}): a second writer would corrupt a database, or "
        f"see a different copy; {', or '.join(remedies)}"
    )
