"""Removes from a response what its caller may not read.

The caller's `Access` to each row depends only on the row's owner and lock, and the schema says what
each level hides. A new response is therefore redacted without any code here. Redaction never
depends on a hidden value, so a response cannot confirm a guess.

Text from a task (see `skep.domain.tasktext`) can quote its commands and options, so it requires
the same permission as they do.
An image's digests grant access to it in an engine's layer cache, so they are stripped from all text
that the caller does not own.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Hashable, Iterable
from functools import cached_property
from typing import Any, TypeVar, cast

import msgspec

from skep.domain.base import SECOND_NS, Struct, replace
from skep.domain.confidential import conceal, find_all, find_fields, list_structs
from skep.domain.digest import mentions_digest, strip_digests
from skep.domain.identity import Caller, Role
from skep.domain.messages.control import ServiceView
from skep.domain.messages.files import SecretView
from skep.domain.messages.history import Annotation
from skep.domain.messages.planning import PlannedService
from skep.domain.rows.git import GitView
from skep.domain.rows.images import Image
from skep.domain.rows.objects import Object, Revision, Service, Task, Volume
from skep.domain.rows.releases import Release
from skep.domain.rows.stacks import Stack, StackRevision
from skep.domain.rows.users import User
from skep.domain.spec.service import NAMESPACE
from skep.domain.spec.storage import Mount
from skep.domain.tasktext import PLACEHOLDER, TaskText, drop_task_text
from skep.manager.database.store.core.authors import find_caller
from skep.manager.database.store.core.command import Change
from skep.manager.database.store.core.tables import View
from skep.manager.workloads.authorization.core.locks import Locks
from skep.manager.workloads.authorization.core.ownership import Owners

M = TypeVar("M", bound=Struct)
R = TypeVar("R", bound=Object)

_MAY_HOLD_TEXT = (str, tuple, Struct)
# The types for which `Redactor.get_access` finds an owner. Others inherit the access.
_OWNED = (Object, ServiceView, SecretView, GitView, Annotation, PlannedService)


class Access(enum.IntEnum):
    """How much of an object a caller may read. Each level includes the levels before it."""

    PUBLIC = 0
    """Names, labels, settings and states."""
    LOGS = 1
    """Also image digests and release notes. Viewers who may read the stack's logs have it."""
    VALUES = 2
    """Also task text, and confidential values except volume options. It replaces FULL for a spec
    that may have inherited these options from a volume outside the caller's stacks.
    """
    FULL = 3
    """Also all confidential values. It requires the permission to change the stack."""


def redact(value: M, access: Access) -> M:
    """Return an object without what a level of access hides. This may be the original object."""
    if access is Access.FULL:
        return value
    if getattr(value, "unconverted", b""):
        value = replace(value, unconverted=b"")  # It may have specs with volume options.
    if access is Access.VALUES:
        return conceal(value, only=Mount)
    value = conceal(value)
    return (
        drop_task_text(value) if access is Access.LOGS else cast("M", _strip(_hide_output(value)))
    )


class RowCache:
    """The redacted forms of the current rows that contain specs, shared by all callers.

    Lists would otherwise copy every spec for every call. Subscribe `on_commit` to `KINDS`.
    """

    KINDS = (Service, Revision, Stack, StackRevision)

    def __init__(self) -> None:
        self._entries: dict[tuple[type[Object], str, Access], tuple[Object, Any]] = {}

    def on_commit(self, changes: list[Change]) -> None:
        """Drop the rows that have changed. An empty list means that all rows were replaced."""
        if not changes:
            self._entries.clear()
        for change in changes if self._entries else ():
            for access in Access:
                self._entries.pop((type(change.row), change.row.id, access), None)

    def redact(self, view: View, row: R, access: Access) -> R:
        """Like `redact`, but return the same object for as long as `view` has the row."""
        kind = type(row)
        if kind not in self.KINDS or access is Access.FULL:
            return redact(row, access)
        entry = self._entries.get((kind, row.id, access))
        if entry is None or entry[0] is not row:
            entry = row, redact(row, access)
            if view.get(kind, row.id) is row:
                self._entries[kind, row.id, access] = entry
        return cast("R", entry[1])


class Redactor:
    """Redacts the messages of a single response for one caller, based on the state in `view`."""

    def __init__(self, view: View, caller: Caller | None, cache: RowCache | None = None) -> None:
        self._view = view
        self._cache = cache or RowCache()
        self._owners = Owners(view)
        self._by_stack: dict[str | None, Access] = {}
        self._by_service: dict[str, bool] = {}
        self._user: User | None = None
        # The access to the caller's stacks, and to what belongs to the cluster.
        self._granted = self._default = Access.FULL
        self.scope: Hashable = None
        """None if nothing is hidden. Callers with equal scopes see the same data."""
        if caller is not None and caller.identity.role.is_limited:
            self._user = find_caller(view, caller)
            if caller.identity.role is not Role.DEPLOYER:
                self._granted = Access.LOGS
            stacks = None if self._user is None else self._user.stacks
            self._default = Access.LOGS if stacks == () else Access.PUBLIC
            self.scope = self._granted, stacks
        self._locks = None if self._user is None else Locks(self._owners, self._user)

    def apply(self, message: M, *, is_authorized: bool = False) -> M:
        """Return a row or response redacted for the caller. This may be the original object.

        Args:
            message: The row or response.
            is_authorized: Whether this is the response to a write, whose targets belong to the
                caller. Outside of rows, digests are then not removed.
        """
        if self.scope is None:
            return message
        return self._redact(message, Access.LOGS if is_authorized else self._default)

    def get_access(self, value: Struct) -> Access:
        """Return the caller's access to a row or to a view of a row."""
        if self._default is self._granted:
            return self._granted
        access = self._get_owner_access(value)
        if access is Access.FULL and self._foreign_volumes and self._mounts_foreign_volume(value):
            return Access.VALUES
        return access

    @cached_property
    def _foreign_volumes(self) -> set[str]:
        """The names of the volumes whose options are hidden from the caller."""
        volumes = (volume for volume in self._view.all(Volume) if volume.driver_options)
        return {row.name for row in volumes if self._get_row_access(row) is not Access.FULL}

    def _mounts_foreign_volume(self, value: Struct) -> bool:
        if not isinstance(value, Service | Task):
            return any(mount.source in self._foreign_volumes for mount in find_all(value, Mount))
        # The Docker API shows them together with their revisions.
        service_id = value.id if isinstance(value, Service) else value.service_id
        if service_id not in self._by_service:
            revisions = self._view.revisions_of(service_id)
            self._by_service[service_id] = any(map(self._mounts_foreign_volume, revisions))
        is_current = isinstance(value, Service) and self._mounts_foreign_volume(value.spec)
        return is_current or self._by_service[service_id]

    def _get_owner_access(self, value: Struct) -> Access:
        match value:
            case Image() if not self._owners.stack_of(value):
                return Access.LOGS  # Everyone may run images that belong to no stack.
            case Revision():
                return self._get_row_access(self._view.get(Service, value.service_id))
            case StackRevision():
                return self._get_row_access(self._view.get(Stack, value.stack_id))
            case Object():
                return self._get_row_access(value)
            case ServiceView():
                return self._get_row_access(value.service)
            case SecretView() | GitView():
                return self._get_stack_access(value.stack)
            case Annotation():
                # An annotation outlives its service, and another stack may have reused the name.
                service = self._view.named(Service, value.service)
                is_older = service is not None and value.at_s < service.created_at_ns // SECOND_NS
                return self._get_row_access(None if is_older else service)
            case PlannedService():
                # The plan for a new service repeats the caller's request.
                service = self._view.named(Service, value.name)
                is_new = service is None and value.old is None
                return self._granted if is_new else self._get_row_access(service)
        return self._default

    def _get_row_access(self, row: Object | None) -> Access:
        stack = None if row is None else self._owners.stack_of(row)
        access = self._get_stack_access(stack)
        if stack == "" and access is Access.FULL and row and self._locks and self._locks.find(row):
            return Access.LOGS
        return access

    def _get_stack_access(self, stack: str | None) -> Access:
        if stack not in self._by_stack:
            access = self._default
            if stack is not None and self._user and self._locks and self._user.covers(stack):
                is_locked = self._granted is Access.FULL and stack and self._locks.find_stack(stack)
                access = Access.LOGS if is_locked else self._granted
            self._by_stack[stack] = access
        return self._by_stack[stack]

    def _redact(self, value: M, inherited: Access) -> M:
        access = self.get_access(value) if isinstance(value, _OWNED) else inherited
        if isinstance(value, Object):
            return cast("M", self._cache.redact(self._view, value, access))
        nested: dict[str, Any] = {}
        for name in find_fields(type(value), _is_owned):
            part = getattr(value, name)
            if isinstance(part, Struct):
                nested[name] = self._redact(part, access)
            elif part:
                nested[name] = tuple([self._redact(item, access) for item in part])
        if not nested:
            return redact(value, access)
        return replace(redact(replace(value, **dict.fromkeys(nested)), access), **nested)


class RedactedView:
    """A `View` that returns redacted rows, for code that searches or derives values from specs."""

    def __init__(self, view: View, redact_row: Callable[[Any], Any]) -> None:
        self._view = view
        self._redact_row = redact_row
        # The tasks of a service share its rows.
        self._rows: dict[int, tuple[Object, Any]] = {}

    def get(self, kind: type[R], id_: str) -> R | None:
        row = self._view.get(kind, id_)
        return None if row is None else self._redact(row)

    def all(self, kind: type[R]) -> Iterable[R]:
        return (self._redact(row) for row in list(self._view.all(kind)))

    def count(self, kind: type[Object]) -> int:
        return self._view.count(kind)

    def named(self, kind: type[R], name: str, namespace: str = NAMESPACE) -> R | None:
        row = self._view.named(kind, name, namespace)
        return None if row is None else self._redact(row)

    def tasks_of_service(self, service_id: str, *, include_extra: bool = False) -> Iterable[Task]:
        tasks = self._view.tasks_of_service(service_id, include_extra=include_extra)
        return [self._redact(row) for row in tasks]

    def tasks_of_node(self, node_id: str) -> Iterable[Task]:
        return [self._redact(row) for row in self._view.tasks_of_node(node_id)]

    def revisions_of(self, service_id: str) -> Iterable[Revision]:
        return [self._redact(row) for row in self._view.revisions_of(service_id)]

    def releases_of(self, stack_id: str) -> Iterable[Release]:
        return ()  # They hold whole specs, and no client reads them.

    def dependents_of(self, service_name: str) -> Iterable[Service]:
        return [self._redact(row) for row in self._view.dependents_of(service_name)]

    def tasks_bound_to(self, task_id: str) -> Iterable[Task]:
        return [self._redact(row) for row in self._view.tasks_bound_to(task_id)]

    def uses_affinity(self, stack_id: str | None) -> bool:
        return self._view.uses_affinity(stack_id)

    def _redact(self, row: R) -> R:
        if id(row) not in self._rows:
            self._rows[id(row)] = row, self._redact_row(row)
        return cast("R", self._rows[id(row)][1])


def _is_owned(annotation: Any) -> bool:
    return any(issubclass(kind, _OWNED) for kind in list_structs(annotation))


def _strip(value: Any) -> Any:
    """Remove the image digests from all text in a value."""
    if isinstance(value, str):
        return strip_digests(value)
    if not isinstance(value, tuple | Struct) or not mentions_digest(msgspec.msgpack.encode(value)):
        return value
    if isinstance(value, tuple):
        return tuple([_strip(item) for item in value])
    fields = {
        name: _strip(field)
        for name in value.__struct_fields__
        if (field := getattr(value, name)) and isinstance(field, _MAY_HOLD_TEXT)
    }
    return replace(value, **fields)


def _hide_output(value: Any) -> Any:
    """Remove all task text, and notes that are meant only for the stack's users.

    Rows that `value` contained are already detached.
    """
    match value:
        case ServiceView():
            # Problems are grouped by text, so their number and slots depend on the task's output.
            problems = (
                replace(problem, text=str(problem.text), slots=(), nodes=(), restarts=0)
                if isinstance(problem.text, TaskText)
                else problem
                for problem in value.problems
            )
            # The image's status may have been obtained with the stack's credentials.
            value = replace(value, problems=tuple(dict.fromkeys(problems)), image_status=None)
        case StackRevision():
            value = replace(value, message="")
        case Service() if value.autoscale or value.sleep or value.auto_update:
            # These fields describe the owner's quota.
            autoscale, sleep, update = value.autoscale, value.sleep, value.auto_update
            autoscale = autoscale and replace(autoscale, limit=autoscale.limit and PLACEHOLDER)
            sleep = sleep and replace(sleep, wake_blocker=sleep.wake_blocker and PLACEHOLDER)
            update = update and replace(update, error=update.error and PLACEHOLDER)
            value = replace(value, autoscale=autoscale, sleep=sleep, auto_update=update)
    return drop_task_text(value)
