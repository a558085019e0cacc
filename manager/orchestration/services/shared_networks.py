"""Finds the services and tasks that share a network namespace, through any chain of owners."""

from __future__ import annotations

from typing import NamedTuple

from skep.domain.groups import network_owner_of
from skep.domain.rows.objects import Service, Task
from skep.domain.spec.service import ServiceSpec
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.services.instances import find_pending
from skep.manager.orchestration.services.revisions import spec_of


class SharedNetwork(NamedTuple):
    """The services that use one network namespace."""

    spec: ServiceSpec
    """The spec that has the namespace's ports and routes."""
    members: tuple[Service, ...]
    """The existing services, starting with the one that the namespace belongs to."""
    has_pending: bool
    """Whether the current deploy has yet to add or change one of the dependents."""

    @property
    def has_stopped(self) -> bool:
        """Whether a member is stopped, and may be the one that listens."""
        return any(row.is_stopped or row.is_removing for row in self.members)


def find_shared_network(view: View, service: Service, spec: ServiceSpec) -> SharedNetwork | None:
    """Return the network that a service's tasks with `spec` share, or None if it is their own."""
    root, seen = service, {service.name}
    while (name := network_owner_of(spec)) and name not in seen:
        owner = view.named(Service, name)
        if owner is None or owner.stack_id != service.stack_id:
            return None
        root, spec = owner, owner.spec
        seen.add(name)
    members = [root]
    for member in members:
        members += [
            row
            for row in view.dependents_of(member.name)
            if network_owner_of(row.spec) == member.name and row.stack_id == root.stack_id
            if row.id != root.id and not row.spec.mode.is_job
        ]
    pending = find_pending(view, root.stack_id)
    has_pending = any(
        network_owner_of(other) == member.name
        for member in members
        for other in pending.get(member.name, ())
    )
    is_shared = root is not service or len(members) > 1 or has_pending
    return SharedNetwork(spec, tuple(members), has_pending) if is_shared else None


def list_network_owners(view: View, task: Task) -> list[Task]:
    """Return the tasks through which a task joins a network namespace. It belongs to the last."""
    owners: list[Task] = []
    while task.owner_task_ids and (spec := spec_of(view, task.service_id, task.revision)):
        bound = (view.get(Task, task_id) for task_id in task.owner_task_ids)
        name = network_owner_of(spec)
        owner = next((row for row in bound if row and row.service_name == name), None)
        if owner is None:
            break
        owners.append(task := owner)
    return owners
