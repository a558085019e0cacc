"""The tables and indexes that make up the replicated state.

Objects are immutable and shared, so reads copy nothing. Indexes are dicts used as ordered sets, so
their order does not depend on the hash seed. The order may differ on a manager that has loaded a
snapshot.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, ValuesView
from typing import Any, Protocol, TypeVar, cast

from skep.domain.affinity import has_affinity
from skep.domain.base import NodeId, ServiceId
from skep.domain.groups import owner_of
from skep.domain.rows.authority import Authority, Certificate, Revocation
from skep.domain.rows.backups import Backup, BackupDestination, BackupSeries, BackupSettings
from skep.domain.rows.domains import IngressDomain
from skep.domain.rows.git import GitSource, StackKeys
from skep.domain.rows.image_checks import ImageCheck, RegistryUsage
from skep.domain.rows.images import CachedImage, Image, StackImages
from skep.domain.rows.nodes import Node
from skep.domain.rows.notifications import Incident, Notification, NotificationChannel
from skep.domain.rows.objects import (
    Cluster,
    Config,
    IdempotencyRecord,
    Network,
    Object,
    Registry,
    Revision,
    Secret,
    Service,
    Task,
    TaskUser,
    UnlockKey,
    Volume,
)
from skep.domain.rows.operations import Operation
from skep.domain.rows.pool import StoragePool
from skep.domain.rows.releases import Release
from skep.domain.rows.stacks import Stack, StackRevision
from skep.domain.rows.users import AuditEntry, User
from skep.domain.spec.service import NAMESPACE

R = TypeVar("R", bound=Object)

TABLES: Mapping[str, type[Object]] = {
    "cluster": Cluster,
    "node": Node,
    "service": Service,
    "revision": Revision,
    "task": Task,
    "stack": Stack,
    "network": Network,
    "config": Config,
    "secret": Secret,
    "volume": Volume,
    "registry": Registry,
    "unlock_key": UnlockKey,
    "idempotency_record": IdempotencyRecord,
    "authority": Authority,
    "revocation": Revocation,
    "certificate": Certificate,
    "user": User,
    "audit_entry": AuditEntry,
    "storage_pool": StoragePool,
    "task_user": TaskUser,
    "stack_revision": StackRevision,
    "image": Image,
    "backup_settings": BackupSettings,
    "backup_destination": BackupDestination,
    "backup_series": BackupSeries,
    "backup": Backup,
    "operation": Operation,
    "notification_channel": NotificationChannel,
    "incident": Incident,
    "notification": Notification,
    "cached_image": CachedImage,
    "image_check": ImageCheck,
    "registry_usage": RegistryUsage,
    "git_source": GitSource,
    "stack_keys": StackKeys,
    "release": Release,
    "stack_images": StackImages,
    "ingress_domain": IngressDomain,
}
"""All tables by their on-disk name, in snapshot order."""

KINDS: Mapping[type[Object], str] = {kind: name for name, kind in TABLES.items()}

# Kinds whose name is unique within a namespace.
NAMED: frozenset[type[Object]] = frozenset(
    (Node, Service, Stack, Network, Config, Secret, Volume, Registry)
)


NameKey = tuple[type[Object], str, str]
"""A kind, a namespace and a name."""


def name_key(row: Object) -> NameKey | None:
    """Return the key of a row in the name index, or None if its kind has no names."""
    # This runs for every written object, and `isinstance` is ten times slower for these types.
    kind = type(row)
    if kind not in NAMED:
        return None
    named: Any = row
    return kind, named.namespace, named.name


def find_affinity_stack(row: Object | None) -> str | None:
    """Return the stack's ID if a service, or a stack's spec, declares affinity rules."""
    if type(row) is Service:
        return row.stack_id if row.spec.task.placement.affinity else None
    return row.id if type(row) is Stack and has_affinity(row.spec.services) else None


class View(Protocol):
    """Read access to the committed state, or to a transaction over it."""

    def get(self, kind: type[R], id_: str) -> R | None:
        """Return the object with the given ID, or None."""

    def all(self, kind: type[R]) -> Iterable[R]:
        """Return all objects of a kind, in creation order."""

    def count(self, kind: type[Object]) -> int:
        """Return the number of objects of a kind, without scanning them."""

    def named(self, kind: type[R], name: str, namespace: str = NAMESPACE) -> R | None:
        """Return the object with the given name, or None."""

    def tasks_of_service(self, service_id: str, *, include_extra: bool = False) -> Iterable[Task]:
        """Return a service's tasks, including finished ones.

        Set `include_extra` to account for what exists on nodes, such as addresses, resources and
        traffic. Decisions about slots must not see extra tasks; see `TaskRole`.
        """

    def tasks_of_node(self, node_id: str) -> Iterable[Task]:
        """Return a node's tasks, including finished and extra tasks."""

    def revisions_of(self, service_id: str) -> Iterable[Revision]:
        """Return a service's retained revisions."""

    def releases_of(self, stack_id: str) -> Iterable[Release]:
        """Return a stack's releases, in any order."""

    def dependents_of(self, service_name: str) -> Iterable[Service]:
        """Return the services whose current spec joins a namespace of a service, in any order."""

    def tasks_bound_to(self, task_id: str) -> Iterable[Task]:
        """Return the tasks that have a task as an owner, including finished and extra tasks."""

    def uses_affinity(self, stack_id: str | None) -> bool:
        """Return whether a stack or any of its services may declare affinity rules."""


class Tables:
    """The committed state."""

    def __init__(self) -> None:
        self._objects: dict[type[Object], dict[str, Any]] = {kind: {} for kind in KINDS}
        self._names: dict[NameKey, str] = {}
        self._by_service: dict[ServiceId, dict[str, Task]] = {}
        self._extra: dict[ServiceId, dict[str, Task]] = {}
        self._by_node: dict[NodeId, dict[str, Task]] = {}
        self._revisions: dict[ServiceId, dict[str, Revision]] = {}
        self._releases: dict[str, dict[str, Release]] = {}
        self._dependents: dict[str, dict[str, Service]] = {}
        self._bound: dict[str, dict[str, Task]] = {}
        self._with_affinity: dict[str, dict[str, Object]] = {}
        self.responses_bytes = 0
        """The total size of the responses retained for client retries."""

    def get(self, kind: type[R], id_: str) -> R | None:
        row: R | None = self._objects[kind].get(id_)
        return row

    def all(self, kind: type[R]) -> ValuesView[R]:
        return cast("ValuesView[R]", self._objects[kind].values())

    def count(self, kind: type[Object]) -> int:
        return len(self._objects[kind])

    def named(self, kind: type[R], name: str, namespace: str = NAMESPACE) -> R | None:
        id_ = self._names.get((kind, namespace, name))
        return None if id_ is None else self.get(kind, id_)

    def tasks_of_service(self, service_id: str, *, include_extra: bool = False) -> Collection[Task]:
        tasks = self._by_service.get(ServiceId(service_id), {}).values()
        if include_extra or service_id not in self._extra:
            return tasks
        return [task for task in tasks if not task.is_extra]

    def services_with_tasks(self) -> Iterable[ServiceId]:
        """Return the IDs of all services that have tasks, including deleted services."""
        return self._by_service.keys()

    def tasks_of_node(self, node_id: str) -> ValuesView[Task]:
        return self._by_node.get(NodeId(node_id), {}).values()

    def revisions_of(self, service_id: str) -> ValuesView[Revision]:
        return self._revisions.get(ServiceId(service_id), {}).values()

    def releases_of(self, stack_id: str) -> ValuesView[Release]:
        return self._releases.get(stack_id, {}).values()

    def dependents_of(self, service_name: str) -> ValuesView[Service]:
        return self._dependents.get(service_name, {}).values()

    def tasks_bound_to(self, task_id: str) -> ValuesView[Task]:
        return self._bound.get(task_id, {}).values()

    def uses_affinity(self, stack_id: str | None) -> bool:
        return stack_id in self._with_affinity

    def put(self, row: Object) -> None:
        """Write a whole object. Use only to apply commands and snapshots."""
        table = self._objects[type(row)]
        old = table.get(row.id)
        if old is not None and not _is_indexed_alike(old, row):
            self._unindex(old)
        table[row.id] = row
        self._index(row)

    def log(self, entry: AuditEntry) -> None:
        """Add an audit log entry.

        This runs on every write, and is fast because the table has no indexes.
        """
        self._objects[AuditEntry][entry.id] = entry

    def remove(self, kind: type[Object], id_: str) -> None:
        """Delete an object, if it exists."""
        old = self._objects[kind].pop(id_, None)
        if old is not None:
            self._unindex(old)

    def _index(self, row: Object) -> None:
        key = name_key(row)
        if key is not None:
            self._names[key] = row.id
            if stack_id := find_affinity_stack(row):
                self._with_affinity.setdefault(stack_id, {})[row.id] = row
            if type(row) is Service and (owner := owner_of(row.spec)):
                self._dependents.setdefault(owner, {})[row.id] = row
        elif type(row) is Task:
            self._by_service.setdefault(row.service_id, {})[row.id] = row
            if row.is_extra:
                self._extra.setdefault(row.service_id, {})[row.id] = row
            if row.node_id is not None:
                self._by_node.setdefault(row.node_id, {})[row.id] = row
            for owner_id in row.owner_task_ids:
                self._bound.setdefault(owner_id, {})[row.id] = row
        elif type(row) is Revision:
            self._revisions.setdefault(row.service_id, {})[row.id] = row
        elif type(row) is Release:
            self._releases.setdefault(row.stack_id, {})[row.id] = row
        elif type(row) is IdempotencyRecord:
            self.responses_bytes += len(row.response)

    def _unindex(self, row: Object) -> None:
        key = name_key(row)
        if key is not None:
            if self._names.get(key) == row.id:
                del self._names[key]
            if stack_id := find_affinity_stack(row):
                _drop(self._with_affinity, stack_id, row.id)
            if type(row) is Service and (owner := owner_of(row.spec)):
                _drop(self._dependents, owner, row.id)
        elif type(row) is Task:
            self._unindex_task(row)
        elif type(row) is Revision:
            _drop(self._revisions, row.service_id, row.id)
        elif type(row) is Release:
            _drop(self._releases, row.stack_id, row.id)
        elif type(row) is IdempotencyRecord:
            self.responses_bytes -= len(row.response)

    def _unindex_task(self, row: Task) -> None:
        _drop(self._by_service, row.service_id, row.id)
        if row.is_extra:
            _drop(self._extra, row.service_id, row.id)
        if row.node_id is not None:
            _drop(self._by_node, row.node_id, row.id)
        for owner_id in row.owner_task_ids:
            _drop(self._bound, owner_id, row.id)

    def check_invariants(self) -> None:
        """Verify the indexes against the tables. Used by tests and the simulator."""
        tasks = self._objects[Task]
        assert {id_ for rows in self._by_service.values() for id_ in rows} == set(tasks)
        extra = {id_ for id_, task in tasks.items() if task.is_extra}
        assert {id_ for rows in self._extra.values() for id_ in rows} == extra
        response_sizes = (len(row.response) for row in self._objects[IdempotencyRecord].values())
        assert self.responses_bytes == sum(response_sizes)
        revisions = {id_ for rows in self._revisions.values() for id_ in rows}
        assert revisions == set(self._objects[Revision])
        releases = {id_ for rows in self._releases.values() for id_ in rows}
        assert releases == set(self._objects[Release])
        placed = {id_ for id_, task in tasks.items() if task.node_id is not None}
        assert {id_ for rows in self._by_node.values() for id_ in rows} == placed
        bound = {(owner, id_) for id_, task in tasks.items() for owner in task.owner_task_ids}
        assert {(owner, id_) for owner, rows in self._bound.items() for id_ in rows} == bound
        services = self._objects[Service].values()
        joined = {(owner, row.id) for row in services if (owner := owner_of(row.spec))}
        assert {(owner, id_) for owner, rows in self._dependents.items() for id_ in rows} == joined
        declaring = (*self._objects[Service].values(), *self._objects[Stack].values())
        assert self._with_affinity.keys() == set(filter(None, map(find_affinity_stack, declaring)))
        for (kind, namespace, name), id_ in self._names.items():
            row = self._objects[kind][id_]
            assert (row.namespace, row.name) == (namespace, name)
        assert len(self._names) == sum(len(self._objects[kind]) for kind in NAMED)


def _is_indexed_alike(old: Object, new: Object) -> bool:
    """Return whether a task update can be applied without removing `old` from any index."""
    if type(old) is not Task or type(new) is not Task:
        return False
    is_same_service = old.service_id == new.service_id and old.role is new.role
    is_bound_alike = old.owner_task_ids == new.owner_task_ids
    return is_same_service and is_bound_alike and old.node_id in (None, new.node_id)


def _drop(index: dict[Any, dict[str, Any]], key: Any, id_: str) -> None:
    rows = index[key]
    del rows[id_]
    if not rows:
        del index[key]
