"""Checks a user's permissions inside the transaction that makes the change.

Deployers can modify the objects in their stacks, and can use the configs, secrets, networks and
volumes of those stacks. Configs and networks that belong to no stack are available to everyone.
Some service options are restricted to admins (see `skep.domain.options`), and a stack that uses
them is read-only for its deployers (see `locks`). The same rules apply to stacks deployed with
Docker, which exist only as labels.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from functools import partial

from skep.domain.base import ServiceId, StackId, replace
from skep.domain.identity import Caller
from skep.domain.ingress import INGRESS_LABELS
from skep.domain.options.confinement import find_unsafe_mount
from skep.domain.principal import DataRestriction
from skep.domain.revisions import is_same_definition
from skep.domain.rows.copies import RetainedCopy
from skep.domain.rows.objects import (
    IdempotencyRecord,
    Object,
    ProcessPolicy,
    Revision,
    Secret,
    Service,
    Task,
    Volume,
)
from skep.domain.rows.releases import Release
from skep.domain.rows.stacks import Stack, StackRevision
from skep.domain.rows.users import AuditEntry, Permissions, User
from skep.domain.spec.service import PROCESS, ServiceSpec, StackSpec
from skep.errors import CallError
from skep.explain.text import short_id
from skep.manager.database.store.core import rejections
from skep.manager.database.store.core.authors import find_caller
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.identity import permissions
from skep.manager.orchestration.services.oneoffs import find_origin
from skep.manager.orchestration.services.revisions import same_tasks, spec_of
from skep.manager.workloads.authorization.core.allowed_ports import check_ports
from skep.manager.workloads.authorization.core.hosts import check_hosts
from skep.manager.workloads.authorization.core.locks import Locks
from skep.manager.workloads.authorization.core.naming import check_label, check_name
from skep.manager.workloads.authorization.core.ownership import (
    Owners,
    as_mount,
    check_row,
    denied,
    describe_limits,
    describe_user,
    stack_deployer,
)
from skep.manager.workloads.authorization.core.restrictions import (
    list_lenders,
    list_restrictions,
    process_use,
)
from skep.manager.workloads.resources.core.volumes import only_changes_removed_volumes

# Rows that are written as a side effect of other changes.
_BOOKKEEPING_KINDS = (IdempotencyRecord, Revision, StackRevision, Release, AuditEntry)


def limited_user(view: View, caller: Caller | None) -> User | None:
    """Return the calling user if their role is limited.

    Returns:
        The user, or None for admins, managers and internal calls.

    Raises:
        CallError: The user has been removed.
    """
    if caller is None or not caller.identity.role.is_limited:
        return None
    user = find_caller(view, caller)
    if user is None:
        raise denied(f"user {caller.identity.name!r} no longer exists")
    return user


def check_writes(tx: Transaction, user: User) -> None:
    """Raise CallError if a transaction modifies anything outside the user's permissions.

    Every write is authorized against the state before the transaction; see `Owners`.
    """
    owners = Owners(tx)
    locks = Locks(owners, user)
    for before, after in tx.rows():
        if only_changes_removed_volumes(before, after):
            continue  # The volume rows are checked separately.
        if isinstance(after or before, _BOOKKEEPING_KINDS):
            continue
        for row in filter(None, (before, after)):
            check_row(user, row, owners)
            locks.check(row)
        if isinstance(before, Volume):
            check_deleted_copies(user, before, after if isinstance(after, Volume) else None)
        if after is None:
            continue
        # A run uses only what its service already uses; see `writes`.
        if isinstance(after, Service) and after.one_off is None:
            check_service(tx, user, before, after, owners)
            continue
        if before is None:
            check_name(user, after, owners)
        check_label(user, before, after)
        if isinstance(after, Secret):
            _check_certificate(user, after)
        if isinstance(after, Volume):
            _check_options(user, after)
    for existing, service in _find_stored_specs(tx):
        check_service(tx, user, existing, service, owners)


def check_service(
    view: View, user: User, before: Object | None, after: Service, owners: Owners | None = None
) -> None:
    """Raise CallError if the user may not apply this spec to a service.

    `before` is the service's previous row, or None for a new service.
    """
    owners = owners or Owners(view)
    if before is None:
        check_name(user, after, owners)
    check_label(user, before, after)
    with rejections.attempt(view):
        check_spec(owners, user, before, after)
    with rejections.attempt(view):
        check_hosts(user, before, after, owners)
    with rejections.attempt(view):
        check_ports(view, user, before, after)


def check_spec(owners: Owners, user: User, before: Object | None, after: Service) -> None:
    """Reject a changed spec that the user may not deploy. `before` is None for a new service."""
    if isinstance(before, Service) and is_same_definition(before.spec, after.spec):
        return
    restrictions = list(list_restrictions(owners, user, after))
    for restriction in restrictions:
        rejections.reject(owners.after, denied(restriction.message, restriction.field))
    for stack in () if restrictions else sorted(list_lenders(owners, after)):
        if reason := Locks(owners, user).find_stack(stack):
            raise denied(
                f"service {after.name!r} uses data of stack {stack!r}, which is read-only for "
                f"{describe_user(user)}, because {reason}; ask an admin"
            )


def _find_stored_specs(tx: Transaction) -> Iterator[tuple[Service | None, Service]]:
    """Yield the specs that a transaction stores in a stack but does not apply yet.

    Each item is a pair of the existing service, if any, and the service with that spec applied.
    """
    stored: dict[ServiceSpec, StackId] = {}
    for before, after in tx.rows():
        if isinstance(after, Stack):
            old = set(before.spec.services) if isinstance(before, Stack) else set()
            stored.update((spec, after.id) for spec in after.spec.services if spec not in old)
        if before is None and isinstance(after, StackRevision) and after.is_checked:
            stored.update((spec, after.stack_id) for spec in after.spec.services)
    for spec, stack_id in stored.items():
        applied = tx.named(Service, spec.name)
        if applied is None or applied.spec != spec:
            stored_as = Service(id=ServiceId(""), name=spec.name, spec=spec, stack_id=stack_id)
            yield tx.base.named(Service, spec.name), stored_as


def check_processes(tx: Transaction) -> None:
    """Raise CallError if a service needs the process engine and that engine is disabled.

    Existing services are allowed as long as their tasks do not change.
    """
    if process_use(tx) is not ProcessPolicy.OFF:
        return
    for before, after in tx.rows():
        if not isinstance(after, Service) or after.spec.task.engine != PROCESS:
            continue
        if not isinstance(before, Service) or not same_tasks(before.spec, after.spec):
            rejections.reject(
                tx,
                denied(
                    f"service {after.name!r} must run in a container because the "
                    "process engine is disabled in this cluster (see 'skep cluster update "
                    "--processes')",
                    "spec.task.engine",
                ),
            )


def check_visible(view: View, user: User, rows: Iterable[Object]) -> None:
    """Raise CallError (PERMISSION_DENIED) for the first row outside the user's stacks.

    This is enough for logs, metrics and status. Everything else requires `check_rows`.
    """
    owners = Owners(view)
    for row in rows:
        check_row(user, row, owners)


def check_rows(view: View, user: User, rows: Iterable[Object]) -> None:
    """Raise CallError (PERMISSION_DENIED) for the first row that the user may not change."""
    owners = Owners(view)
    locks = Locks(owners, user)
    for row in rows:
        check_row(user, row, owners)
        locks.check(row)


def check_access(view: View, user: User, service: Service, action: str) -> None:
    """Apply `check_rows` to a service, and require that the user could have deployed its spec.

    A lock does not cover one-off runs, or the specs of tasks that have exited.

    Args:
        view: The cluster state.
        user: A limited user.
        service: The service, with the spec in question.
        action: Completes "only admins may", such as "run job shop_report".
    """
    check_rows(view, user, (service,))
    for restriction in list_restrictions(Owners(view), user, service):
        raise denied(f"only admins may {action} because it has {restriction.description}")


def check_exec(view: View, user: User, task: Task, action: str = "execute commands in") -> None:
    """Apply `check_access` to the spec that a task runs, which may not be its service's latest."""
    action = f"{action} task {task.name}"
    check_visible(view, user, (task,))
    service, spec = (
        view.get(Service, task.service_id),
        spec_of(view, task.service_id, task.revision),
    )
    if service is None or spec is None:
        raise denied(f"only admins may {action} because its spec is no longer stored")
    check_access(view, user, replace(service, spec=spec), action)
    # A run has only part of its service's spec, but may hold the service's data.
    if origin := find_origin(view, service):
        check_access(view, user, origin, action)


def check_volume(view: View, user: User, volume: Volume) -> None:
    """Raise CallError unless the user may access a volume's files.

    The volume must be in one of the user's stacks, and neither be backed by a host directory nor
    hold restricted data.
    """
    owners = Owners(view)
    check_rows(view, user, (volume,))
    # A row records the first stack that used the volume, which an admin may have lent it to.
    is_named = volume.name.startswith(f"{volume.stack}_")
    if stack := "" if is_named else owners.find_foreign_stack(volume.name, volume.stack, user):
        raise denied(f"{describe_limits(user)}; volume {volume.name!r} may belong to {stack!r}")
    _check_options(user, volume, owners.find_admin_backing(volume.name))
    check_data(user, volume.restriction, f"volume {volume.name!r}")


def check_data(user: User, restriction: DataRestriction | None, subject: str) -> None:
    """Raise CallError unless the user may read the data of `subject`, such as "backup 12"."""
    if restriction is not None and not restriction.allows(user.covers):
        raise denied(
            f"only {restriction.audience} may use {subject}, because its data comes from a volume "
            f"or service that {describe_user(user)} could not have deployed"
        )


def check_retained(user: User, volume: Volume, copy: RetainedCopy) -> None:
    """Raise CallError unless the user may export, restore and delete a retained copy."""
    if copy.restriction is not None and not copy.restriction.allows(user.covers):
        raise denied(
            f"only {copy.restriction.audience} may export, restore or delete the retained copy "
            f"{short_id(copy.id)} of volume {volume.name!r}, because its files are restricted or "
            "may not be the volume's"
        )


def check_deleted_copies(user: User, before: Volume, after: Volume | None) -> None:
    """Apply `check_retained` to the copies that a change deletes. None removes the volume."""
    kept = {copy.id for copy in after.ledger.retained if not copy.is_deleting} if after else ()
    for copy in before.ledger.retained:
        if copy.is_available and copy.id not in kept:
            check_retained(user, before, copy)


def is_admin_service(view: View, service: Service) -> bool:
    """Return whether a deployer of only the service's own stack could not have deployed it."""
    owners = Owners(view)
    return any(list_restrictions(owners, stack_deployer(owners.stack_of(service) or ""), service))


def service_permissions(view: View, caller: Caller | None, service: Service) -> Permissions:
    """Return the caller's permissions on a service.

    Raises:
        CallError: The user has been removed.
    """
    stored = tuple(view.revisions_of(service.id))
    if (user := limited_user(view, caller)) is not None:
        if denial := _denial_reason(partial(check_visible, view, user, (service,))):
            return Permissions(denial_reason=denial)
        denial = _denial_reason(partial(_check_role, caller, "UpdateService"))
        if denial := denial or _denial_reason(partial(check_rows, view, user, (service,))):
            return Permissions(can_read_logs=True, denial_reason=denial)
        check = partial(check_spec, Owners(view), user, None)
        stored = tuple(
            row
            for row in stored
            if not _denial_reason(partial(check, replace(service, spec=row.spec)))
        )
    numbers = tuple(row.number for row in stored)
    task_revisions = tuple({row.task_revision or row.number for row in stored})
    return Permissions(can_read_logs=True, revisions=numbers, exec_revisions=task_revisions)


def stack_permissions(view: View, caller: Caller | None, name: str) -> Permissions:
    """Return the caller's permissions on the named stack, which need not exist.

    Raises:
        CallError: The user has been removed.
    """
    user = limited_user(view, caller)
    if user is None:
        return Permissions(can_read_logs=True)
    if not user.covers(name):
        return Permissions(
            denial_reason=f"{describe_limits(user)} and cannot access stack {name!r}"
        )
    stack = Stack(id=StackId(""), name=name, spec=StackSpec(name=name))
    denial = _denial_reason(partial(_check_role, caller, "DeployStack"))
    denial = denial or _denial_reason(partial(check_rows, view, user, (stack,)))
    return Permissions(can_read_logs=True, denial_reason=denial)


def _check_role(caller: Caller | None, call: str) -> None:
    if caller is not None:
        permissions.check(f"skep.v1.Control/{call}", caller)


def _denial_reason(check: Callable[[], None]) -> str:
    """Run a check and return its error message, or "" if it passes."""
    try:
        check()
    except CallError as error:
        return error.message
    return ""


def _check_certificate(user: User, secret: Secret) -> None:
    """Reject an ingress router certificate from a limited user.

    The certificate could cover other users' hostnames.
    """
    labels = (name for name, _ in secret.spec.labels if name.startswith(INGRESS_LABELS))
    if not user.covers("") and (label := next(labels, "")):
        raise denied(f"{describe_limits(user)}; secret {secret.name!r} has the label {label!r}")


def _check_options(user: User, volume: Volume, defined_with: str = "") -> None:
    """Reject a volume that is backed by a host directory, since it would expose the host's files.

    `defined_with` describes any admin-only options that a service sets for the volume but that are
    missing from its row.
    """
    if description := find_unsafe_mount(as_mount(volume)) or defined_with:
        raise denied(
            f"volume {volume.name!r}: only admins may use {description}, not {describe_user(user)}"
        )
