"""Resolves which stack owns a row, and denies access to rows outside a user's stacks."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from functools import cached_property

from skep.domain.claims import hosts_of
from skep.domain.options.confinement import find_unsafe_mount
from skep.domain.options.templates import may_expand_to
from skep.domain.rows.backups import Backup, BackupSeries
from skep.domain.rows.images import Image
from skep.domain.rows.objects import (
    Config,
    Network,
    Object,
    Registry,
    Secret,
    Service,
    Task,
    Volume,
)
from skep.domain.rows.operations import Operation
from skep.domain.rows.stacks import Stack
from skep.domain.rows.users import User
from skep.domain.spec.service import PROCESS
from skep.domain.spec.stacklabel import labeled_stack
from skep.domain.spec.storage import SHARED, Mount, MountKind
from skep.errors import CallError, Code
from skep.manager.database.store.core.tables import KINDS, View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.workloads.images.core.copies import stack_of


class Owners:
    """Resolves the stack that owns a row, even if the same transaction removes that stack."""

    def __init__(self, view: View) -> None:
        self._view = view
        self._names: dict[str, str] = {}
        self._foreign_stacks: dict[tuple[str, ...], list[str]] = {}
        self._foreign_volumes: dict[tuple[str, ...], list[Volume]] = {}
        if isinstance(view, Transaction):
            for before, after in view.rows():
                row = after or before
                if isinstance(row, Stack):
                    self._names[row.id] = row.name

    def stack_of(self, row: Object) -> str | None:
        """Return the owning stack's name, "" if there is none, or None for cluster-wide rows."""
        match row:
            case Stack():
                return row.name
            case Config() | Secret() | Operation() | Volume():
                return row.stack
            case BackupSeries() | Backup():
                series = (
                    self._view.get(BackupSeries, row.series_id) if isinstance(row, Backup) else row
                )
                return series.stack if series is not None and series.volume else None
            case Image():
                return stack_of(row.name)
            case Registry():
                # This may be a pattern, which `User.covers` also accepts.
                return row.name.rpartition("@")[0] or None
            case Service() | Network():
                if row.stack_id is None:
                    return labeled_stack(row.spec.labels)
                return self._stack_name(row.stack_id)
            case Task():
                service = self._view.get(Service, row.service_id)
                return None if service is None else self.stack_of(service)
        return None

    def _stack_name(self, stack_id: str) -> str | None:
        if stack_id not in self._names:
            stack = self._view.get(Stack, stack_id)
            if stack is None:
                return None
            self._names[stack_id] = stack.name
        return self._names[stack_id]

    def find_foreign_stack(self, name: str, own_stack: str | None, user: User) -> str:
        """Return a stack outside the user's scope whose name prefix matches `name`, or "".

        For example, "shop_bank_data" belongs to stack "shop_bank", even if `own_stack` is "shop".
        """
        is_own = name.startswith(f"{own_stack}_")
        if user.stacks not in self._foreign_stacks:
            self._foreign_stacks[user.stacks] = [
                row for row in self._stacks if not user.covers(row)
            ]
        matches = (
            stack
            for stack in self._foreign_stacks[user.stacks]
            if (not is_own or stack.startswith(f"{own_stack}_"))
            and may_expand_to(name, f"{stack}_", is_prefix=True)
        )
        return next(matches, "")

    def list_foreign_volumes(self, user: User) -> Sequence[Volume]:
        """Return the volumes outside a user's stacks. The result is cached on the first call."""
        if user.stacks not in self._foreign_volumes:
            volumes = self._view.all(Volume)
            self._foreign_volumes[user.stacks] = [
                row for row in volumes if not user.covers(row.stack)
            ]
        return self._foreign_volumes[user.stacks]

    @cached_property
    def services_by_host(self) -> Mapping[str, Sequence[Service]]:
        """The services that claim each hostname, cached on first access."""
        services: dict[str, list[Service]] = {}
        for service in self._view.all(Service):
            for host in hosts_of(service.spec):
                services.setdefault(host, []).append(service)
        return services

    @cached_property
    def admin_volumes(self) -> Mapping[str, str]:
        """The `admin_volumes` of all services, cached on first access."""
        services = (row for row in self._view.all(Service) if row.spec.task.run.mounts)
        return {
            name: what for row in services for name, what in admin_volumes(row, self.stack_of(row))
        }

    @cached_property
    def _stacks(self) -> list[str]:
        names = {stack.name for stack in self._view.all(Stack)}
        names |= {self.stack_of(service) or "" for service in self._view.all(Service)}
        return sorted(names - {""})


def named_volumes(service: Service, stack: str | None) -> Iterator[tuple[str, Mount]]:
    """Yield a service's volume mounts with their names.

    Only the templates for the stack name and the service name are expanded.
    """
    for mount in service.spec.task.run.mounts:
        if mount.kind is MountKind.VOLUME and mount.source:
            name = mount.source.replace("{{.Stack.Name}}", stack or "")
            yield name.replace("{{.Service.Name}}", service.name), mount


def engine_volumes(service: Service, stack: str | None) -> Iterator[tuple[str, Mount]]:
    """Yield the named volumes that are managed by the container engine."""
    if service.spec.task.engine != PROCESS:
        yield from (use for use in named_volumes(service, stack) if use[1].driver != SHARED)


def admin_volumes(service: Service, stack: str | None) -> Iterator[tuple[str, str]]:
    """Yield (name, description) for each engine volume that uses an admin-only driver or option."""
    for name, mount in engine_volumes(service, stack):
        if description := find_unsafe_mount(mount):
            yield name, description


def check_row(user: User, row: Object, owners: Owners) -> None:
    """Raise CallError (PERMISSION_DENIED) if the row is outside the user's stacks."""
    stack = owners.stack_of(row)
    if stack is None or not user.covers(stack):
        raise denied(f"{describe_limits(user)} and cannot access {describe_row(row, stack)}")


def check_name(user: User, row: Service | Network | Config | Secret, owners: Owners) -> None:
    """Reject a name that starts with another stack's prefix.

    Otherwise, the other stack's next deploy would find this object, and either use it or fail.
    """
    own_stack = owners.stack_of(row)
    if stack := owners.find_foreign_stack(row.name, own_stack, user):
        raise denied(
            f"{describe_limits(user)}; the name of {KINDS[type(row)]} {row.name!r} has the prefix "
            f"of stack {stack!r}: use a name that starts with '{own_stack}_'"
        )


def describe_row(row: Object, stack: str | None) -> str:
    """Describe a row for an error message, such as "service 'bank_web' of stack 'bank'"."""
    description = f"{KINDS[type(row)]} {getattr(row, 'name', row.id)!r}"
    if stack is None or isinstance(row, Stack):
        return description
    return f"{description} of stack {stack!r}" if stack else f"{description} (not in a stack)"


def describe_limits(user: User) -> str:
    """Describe a user's scope, such as "deployer anna is limited to the stacks shop*"."""
    return f"{describe_user(user)} is limited to the stacks {', '.join(user.stacks) or '*'}"


def describe_user(user: User) -> str:
    """Describe a user for an error message, such as "deployer anna"."""
    return f"{user.role.value} {user.id}"


def denied(message: str, field: str = "") -> CallError:
    """Return a PERMISSION_DENIED error. `field` is the path of the offending field, if any."""
    if field:
        return CallError(Code.PERMISSION_DENIED, f"{field}: {message}", {"field": field})
    return CallError(Code.PERMISSION_DENIED, message)
