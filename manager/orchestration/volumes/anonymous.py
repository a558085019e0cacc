"""Looks up and records the anonymous volumes that services retain.

Image-declared volumes are discovered by the worker. It reports them after preparing a task, and
does not start the task until the leader has recorded them and listed them in `Task.volumes`. No
data is therefore written to a volume that the cluster does not track. A task that is already
running after a scale-down to one replica has its volumes recorded in the same way.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from skep.domain.base import VolumeId, pairs, replace
from skep.domain.rows.ledger import Binding
from skep.domain.rows.objects import AnonymousMount, Service, Task, Volume
from skep.domain.rows.states import DesiredState
from skep.domain.spec.service import DOCKER, ServiceSpec
from skep.domain.storage import (
    anonymous_volume_name,
    is_engine_generated,
    is_single_replica,
    may_retain_anonymous_volumes,
    named_targets,
)
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration import ledger
from skep.manager.orchestration.services.revisions import spec_of, stack_name
from skep.manager.orchestration.stops import stop_task


def volumes_of_service(view: View, service: Service, volumes: Iterable[Volume]) -> list[Volume]:
    """Return the anonymous volumes in `volumes` that are retained for a service.

    A volume that was recorded for a slot that no longer exists is assigned to the lowest slot.
    """
    retained = [volume for volume in volumes if _belongs_to(view, volume, service)]
    tasks = view.tasks_of_service(service.id) if retained else ()
    slots = {task.slot for task in tasks if task.desired_state is not DesiredState.REMOVE}
    return [
        replace(volume, anonymous=replace(volume.anonymous, slot=min(slots)))
        if slots and volume.anonymous is not None and volume.anonymous.slot not in slots
        else volume
        for volume in retained
    ]


def volumes_of_slot(
    service: Service, spec: ServiceSpec, slot: int, volumes: Iterable[Volume]
) -> dict[str, Volume]:
    """Return the retained anonymous volumes for a slot's task, keyed by mount target.

    `volumes` must come from `volumes_of_service`. A single replica gets them regardless of its slot
    number.
    """
    if not may_retain_anonymous_volumes(spec):
        return {}
    mounted = named_targets(spec)
    return {
        volume.anonymous.target: volume
        for volume in sorted(volumes, key=lambda volume: volume.created_at_ns)
        if volume.anonymous is not None
        and volume.anonymous.target not in mounted
        and (is_single_replica(service.spec) or volume.anonymous.slot == slot)
    }


def has_unrecorded_volumes(task: Task) -> bool:
    """Return whether a desired task has reported anonymous volumes that are not yet retained."""
    reported = task.status.volumes
    return bool(reported) and task.is_wanted and not set(reported) <= set(task.volumes)


def record_volumes(tx: Transaction, task: Task, new_id: Callable[[], str]) -> None:
    """Retain the anonymous volumes that a task has reported, if its service retains them.

    If the slot has since stored data in another volume, the waiting task is stopped instead. Its
    replacement is then placed with that volume. The same goes for a waiting task that was placed
    or told to start before a scale-down made the slot retain its volumes.
    """
    service, spec = tx.get(Service, task.service_id), spec_of(tx, task.service_id, task.revision)
    if service is None or spec is None or task.node_id is None:
        return
    if not may_retain_anonymous_volumes(spec):
        return
    existing = volumes_of_slot(
        service, spec, task.slot, volumes_of_service(tx, service, tx.all(Volume))
    )
    mounted = named_targets(spec)
    new = {
        target: name
        for target, name in task.status.volumes
        if (target, name) not in task.volumes and target not in mounted
    }
    if not new:
        return
    if not all(_may_retain(tx, task, *entry, existing.get(entry[0])) for entry in new.items()):
        if task.retains_volumes and task.healthy_at_ns is None:
            stop_task(tx, task, "its anonymous volumes cannot be retained")
        return
    for target, name in new.items():
        if target not in existing:
            create_volume(tx, service, task, target, Volume(id=VolumeId(new_id()), name=name))
    volumes = pairs((*task.volumes, *new.items()))
    tx.update(replace(task, retains_volumes=True, volumes=volumes))
    for other in tuple(tx.tasks_of_service(service.id)):
        if other.slot == task.slot and _expects_scratch(other):
            stop_task(tx, other, "its slot now retains its anonymous volumes")


def create_volume(tx: Transaction, service: Service, task: Task, target: str, row: Volume) -> None:
    """Store a new row as the anonymous volume that a task has at `target` on its node."""
    assert task.node_id is not None, task.id
    mount = AnonymousMount(target=target, services=(service.name,), slot=task.slot)
    row = ledger.bind(row, Binding(service_name=service.name, slot=task.slot), task.node_id, DOCKER)
    tx.create(replace(row, anonymous=mount, stack=stack_name(tx, service), owner=service.owner))


def _expects_scratch(task: Task) -> bool:
    """Return whether a waiting task was placed or told to start while it had scratch volumes.

    It would start with empty volumes, or next to the task that writes to the retained ones.
    """
    is_decided = task.node_id is not None or task.desired_state is DesiredState.RUNNING
    is_waiting = task.is_wanted and task.healthy_at_ns is None
    return is_waiting and is_decided and not task.retains_volumes


def _may_retain(view: View, task: Task, target: str, name: str, existing: Volume | None) -> bool:
    if existing is not None:
        return existing.name == name and existing.ledger.is_usable_on(task.node_id)
    # The name comes from a worker, which must not be able to claim any other volume.
    is_valid = is_engine_generated(name) or name == anonymous_volume_name(task, target)
    return is_valid and view.named(Volume, name) is None


def _belongs_to(view: View, volume: Volume, service: Service) -> bool:
    """Return whether a service owns a retained anonymous volume.

    During a rename, the volume lists both services. If both exist at the same time, the older one
    keeps it, so that it never has two writers.
    """
    if volume.anonymous is None or service.name not in volume.anonymous.services:
        return False
    if volume.stack != stack_name(view, service):
        return False
    services = (view.named(Service, name) for name in volume.anonymous.services)
    return not any(
        candidate is not None
        and not candidate.is_removing
        and (candidate.created_at_ns, candidate.name) < (service.created_at_ns, service.name)
        and service.name not in candidate.heirs
        for candidate in services
    )
