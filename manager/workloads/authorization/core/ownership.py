"""Resolves which stack owns a row, and denies access to rows outside a user's stacks."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import cached_property
from itertools import chain
from operator import attrgetter
from typing import TypeVar

from skep.domain import ingress
from skep.domain.claims import ALL_HOSTS, hosts_of, open_routes_of
from skep.domain.members import find_slot_in_name
from skep.domain.options.confinement import find_unsafe_mount
from skep.domain.options.templates import may_expand_to
from skep.domain.rows.backups import Backup, BackupSeries
from skep.domain.rows.git import GitSource, StackKeys
from skep.domain.rows.images import Image, StackImages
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
from skep.domain.rows.users import User, UserRole
from skep.domain.spec.service import PROCESS
from skep.domain.spec.stacklabel import labeled_stack
from skep.domain.spec.storage import SHARED, Mount, MountKind
from skep.errors import CallError, Code
from skep.manager.database.store.core.authors import UNKNOWN_USER
from skep.manager.database.store.core.tables import KINDS, View
from skep.manager.database.store.core.transaction import R, Transaction
from skep.manager.workloads.images.core.copies import stack_of

T = TypeVar("T")


class Owners:
    """Resolves the stack that owns a row or a name.

    Given a transaction, it consults the state before that transaction, so that a request cannot
    write the rows that authorize it.

    Attributes:
        before: The state to authorize against.
        after: The state with the transaction's writes, for the parents of new rows.
    """

    def __init__(self, view: View) -> None:
        self.before = view.base if isinstance(view, Transaction) else view
        self.after = view

    def stack_of(self, row: Object) -> str | None:
        """Return the owning stack's name, "" if there is none, or None for cluster-wide rows."""
        match row:
            case Stack():
                return row.name
            case GitSource() | StackKeys() | StackImages():
                return row.id
            case Secret() if ingress.is_admin_only(row):
                return None
            case Config() | Secret() | Operation() | Volume():
                return row.stack
            case BackupSeries() | Backup():
                series = self._get(BackupSeries, row.series_id) if isinstance(row, Backup) else row
                return series.stack if series is not None and series.volume else None
            case Image():
                return stack_of(row.name)
            case Registry():
                # This may be a pattern, which `User.covers` also accepts.
                return row.name.rpartition("@")[0] or None
            case Service() | Network():
                if row.stack_id is None:
                    return labeled_stack(row.spec.labels)
                stack = self._get(Stack, row.stack_id)
                return None if stack is None else stack.name
            case Task():
                service = self._get(Service, row.service_id)
                return None if service is None else self.stack_of(service)
        return None

    def _get(self, kind: type[R], id_: str) -> R | None:
        return self.before.get(kind, id_) or self.after.get(kind, id_)

    def find_foreign_stack(self, name: str, own_stack: str | None, user: User) -> str:
        """Return a stack outside the user's scope whose name prefix matches `name`, or "".

        For example, "shop_bank_data" belongs to stack "shop_bank", even if `own_stack` is "shop".
        """
        is_own = name.startswith(f"{own_stack}_")
        prefix = find_prefix(name)
        shorter = (prefix[:index] for index, char in enumerate(prefix) if char == "_")
        candidates = chain(
            (stack for stack in shorter if stack in self._stack_names),
            () if prefix == name else _select(self._stacks, prefix, str),
        )
        matches = (
            stack
            for stack in candidates
            if not user.covers(stack)
            and (not is_own or stack.startswith(f"{own_stack}_"))
            and may_expand_to(name, f"{stack}_", is_prefix=True)
        )
        return next(matches, "")

    def list_foreign_volumes(self, template: str, user: User) -> Iterator[Volume]:
        """Yield the volumes outside a user's stacks that a template may expand to."""
        for row in _select(self._volumes, find_prefix(template), attrgetter("name")):
            if not user.covers(row.stack) and may_expand_to(template, row.name):
                yield row

    @cached_property
    def services_by_host(self) -> Mapping[str, Sequence[Service]]:
        """The services that claim each hostname, cached on first access."""
        services: dict[str, list[Service]] = {}
        for service in self.before.all(Service):
            for host in hosts_of(service.spec) - {ALL_HOSTS}:
                services.setdefault(host, []).append(service)
        return services

    @cached_property
    def services_with_open_routes(self) -> Sequence[tuple[Service, str | None]]:
        """The services with routes that are not limited to named hosts, and their stacks."""
        rows = (row for row in self.before.all(Service) if open_routes_of(row.spec))
        return [(row, self.stack_of(row)) for row in rows]

    @cached_property
    def services_by_stack(self) -> Mapping[str, Sequence[Service]]:
        """The services of each stack, including stacks that exist only as labels."""
        services: dict[str, list[Service]] = {}
        for service in self.before.all(Service):
            services.setdefault(self.stack_of(service) or "", []).append(service)
        return services

    def find_admin_backing(self, name: str) -> str:
        """Describe the admin-only driver or options behind a volume name or template, or return "".

        They may be in the volume's row, or only in the mount with which a service created it.
        """
        backings, row = self._admin_volumes, self.before.named(Volume, name)
        # Templates can match almost any name, so they count only for slots and for known users.
        for other, backing in () if name in backings else backings.items():
            template, literal = (name, other) if "{{" in name else (other, name)
            if find_slot_in_name(template, literal) is not None:
                return backing
        for user in row.ledger.services if row and backings else ():
            service = self.before.named(Service, user)
            for source, _ in engine_volumes(service, self.stack_of(service)) if service else ():
                if source in backings and may_expand_to(source, name):
                    return backings[source]
        return backings.get(name, "")

    @cached_property
    def restricted_volumes(self) -> Sequence[Volume]:
        """The volumes that have a `Volume.restriction`."""
        return [row for row in self.before.all(Volume) if row.restriction is not None]

    @cached_property
    def _admin_volumes(self) -> Mapping[str, str]:
        rows = (row for row in self.before.all(Volume) if row.driver or row.driver_options)
        mounts = [(row.name, as_mount(row)) for row in rows if not row.is_bind]
        for service in self.before.all(Service):
            if service.spec.task.run.mounts:
                mounts += engine_volumes(service, self.stack_of(service))
        return {name: what for name, mount in mounts if (what := find_unsafe_mount(mount))}

    @cached_property
    def _stack_names(self) -> set[str]:
        names = {stack.name for stack in self.before.all(Stack)}
        return names.union(self.services_by_stack) - {""}

    @cached_property
    def _stacks(self) -> list[str]:
        return sorted(self._stack_names)

    @cached_property
    def _volumes(self) -> list[Volume]:
        return sorted(self.before.all(Volume), key=attrgetter("name"))


def find_prefix(template: str) -> str:
    """Return the text with which every expansion of a template starts."""
    return template.partition("{{")[0].rstrip()


def _select(items: Sequence[T], prefix: str, name_of: Callable[[T], str]) -> Sequence[T]:
    """Return the items whose names have a prefix. `items` must be sorted by name."""
    start = bisect_left(items, prefix, key=name_of)
    return items[start : bisect_right(items, prefix, key=lambda item: name_of(item)[: len(prefix)])]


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


def as_mount(volume: Volume) -> Mount:
    """Return a mount that would create a volume with the same driver and options."""
    return Mount(
        kind=MountKind.VOLUME,
        source=volume.name,
        target="/",
        driver=volume.driver,
        driver_options=volume.driver_options,
    )


def check_row(user: User, row: Object, owners: Owners) -> None:
    """Raise CallError (PERMISSION_DENIED) if the row is outside the user's stacks."""
    stack = owners.stack_of(row)
    if stack is None or not user.covers(stack):
        raise denied(f"{describe_limits(user)} and cannot access {describe_row(row, stack)}")


def stack_deployer(stack: str) -> User:
    """Return a placeholder deployer restricted to `stack`, for specs with an unknown author."""
    return User(id=UNKNOWN_USER, role=UserRole.DEPLOYER, stacks=(stack,))


def describe_row(row: Object, stack: str | None) -> str:
    """Describe a row for an error message, such as "service 'bank_web' of stack 'bank'"."""
    name = getattr(row, "name", row.id)
    return describe_object(KINDS[type(row)], name, None if isinstance(row, Stack) else stack)


def describe_object(kind: str, name: str, stack: str | None) -> str:
    """Describe an object as `describe_row` does, even if it has no row."""
    if stack is None:
        return f"{kind} {name!r}"
    return f"{kind} {name!r} of stack {stack!r}" if stack else f"{kind} {name!r} (not in a stack)"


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
