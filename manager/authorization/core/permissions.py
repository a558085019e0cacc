"""Checks a user's rights, in the transaction that makes the change.

Deployers change what belongs to their stacks, and use configs, secrets, networks and volumes of
these stacks; configs and networks of no stack are for everyone. Some options of services are for
admins (`skep.domain.options`). Stacks may also be Docker's, which are labels.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from functools import partial

from skep.domain.base import ServiceId, StackId, replace
from skep.domain.identity import Caller
from skep.domain.ingress import INGRESS_LABELS
from skep.domain.options.confinement import mounted_of_node
from skep.domain.rows.objects import (
    Config,
    Network,
    Object,
    ProcessUse,
    Request,
    Revision,
    Secret,
    Service,
    Task,
    Volume,
)
from skep.domain.rows.people import AuditEntry, Rights, User, UserRole
from skep.domain.rows.stacks import Stack, StackRevision
from skep.domain.spec.service import PROCESS, ServiceSpec
from skep.domain.spec.storage import Mount, MountKind
from skep.errors import CallError
from skep.manager.authorization.core.allowed_ports import check_ports
from skep.manager.authorization.core.ownership import (
    Owners,
    check_name,
    check_row,
    denied,
    describe_limits,
    describe_user,
)
from skep.manager.authorization.core.spec_permissions import (
    check_hosts,
    check_spec,
    given_by_admins,
    process_use,
)
from skep.manager.identity import permissions
from skep.manager.resources.core.volumes import only_loses_volumes
from skep.manager.services.authors import UNKNOWN_USER
from skep.manager.services.revisions import same_tasks
from skep.manager.store.core.tables import View
from skep.manager.store.core.transaction import Transaction

# What the store writes with each change.
_ATTENDANT = (Request, Revision, StackRevision, AuditEntry)


def limited_user(view: View, caller: Caller | None) -> User | None:
    """The user that makes a call, if there are limits to what the user may touch; None for admins,
    managers and the process itself. Raises CallError for a removed user."""
    if caller is None or not caller.identity.role.is_limited:
        return None
    user = view.get(User, caller.identity.name)
    if user is None:
        raise denied(f"there is no user {caller.identity.name!r} any more")
    return user


def check_writes(tx: Transaction, user: User) -> None:
    """Refuse a transaction that touches what isn't the user's. Raises CallError."""
    owners = Owners(tx)
    for before, after in tx.rows():
        if only_loses_volumes(before, after):
            continue  # The volumes' own rows are checked.
        for row in (before, after):
            if row is not None and not isinstance(row, _ATTENDANT):
                check_row(user, row, owners)
        if before is None and isinstance(after, Network | Config | Secret):
            check_name(user, after, owners)
        if isinstance(after, Service):
            check_service(tx, user, before, after, owners)
        if isinstance(after, Secret):
            _check_certificate(user, after)
        if isinstance(after, Volume):
            _check_options(user, after)
    for existing, service in _find_stored_specs(tx):
        check_service(tx, user, existing, service, owners)


def check_service(
    view: View, user: User, before: Object | None, after: Service, owners: Owners | None = None
) -> None:
    """Reject a spec that the user may not give a service. `before` is the service's previous row,
    or None for a new service. Raises CallError."""
    owners = owners or Owners(view)
    if before is None:
        check_name(user, after, owners)
    check_spec(view, user, before, after, owners)
    check_hosts(user, before, after, owners)
    check_ports(view, user, before, after)


def stack_deployer(stack: str) -> User:
    """Return a deployer of this stack only, who stands in for the unknown author of a spec."""
    return User(id=UNKNOWN_USER, role=UserRole.DEPLOYER, stacks=(stack,))


def _find_stored_specs(tx: Transaction) -> Iterator[tuple[Service | None, Service]]:
    """Yield the specs that a transaction stores in stacks without giving them to a service, each as
    the existing service and the service that it would become."""
    stored: dict[ServiceSpec, StackId] = {}
    for before, after in tx.rows():
        if isinstance(after, Stack):
            old = set(before.spec.services) if isinstance(before, Stack) else set()
            stored.update((spec, after.id) for spec in after.spec.services if spec not in old)
        if before is None and isinstance(after, StackRevision) and after.is_checked:
            stored.update((spec, after.stack_id) for spec in after.spec.services)
    for spec, stack_id in stored.items():
        existing = tx.named(Service, spec.name)
        if existing is None or existing.spec != spec:
            yield existing, Service(id=ServiceId(""), name=spec.name, spec=spec, stack_id=stack_id)


def check_processes(tx: Transaction) -> None:
    """Refuse a service that needs the engine for processes, if that is switched off. What runs
    already may stay as it is. Raises CallError."""
    if process_use(tx) is not ProcessUse.OFF:
        return
    for before, after in tx.rows():
        if not isinstance(after, Service) or after.spec.task.engine != PROCESS:
            continue
        if not isinstance(before, Service) or not same_tasks(before.spec, after.spec):
            raise denied(
                f"spec.task.engine: service {after.name!r} needs a container, since this cluster "
                "runs no other processes (skep cluster update --processes)"
            )


def check_rows(view: View, user: User, rows: Iterable[Object]) -> None:
    """Raise CallError (PERMISSION_DENIED) for the first row that is not of the user's stacks."""
    owners = Owners(view)
    for row in rows:
        check_row(user, row, owners)


def check_program(view: View, user: User, task: Task) -> None:
    """Refuse to run a program in a task that isn't the user's, or that has something from admins.
    Raises CallError."""
    check_row(user, task, Owners(view))
    if what := given_by_admins(view, task.service_id, task.revision):
        raise denied(f"task {task.name} has {what}, so that only admins may run programs in it")


def check_volume(view: View, user: User, volume: Volume) -> None:
    """Refuse the files of a volume that isn't the user's, or that is a folder of its node. Raises
    CallError."""
    owners = Owners(view)
    check_row(user, volume, owners)
    _check_options(user, volume, owners.admin_volumes.get(volume.name, ""))


def rights_to_service(view: View, caller: Caller | None, service: Service) -> Rights:
    """The caller's rights to a service, by the checks above. Raises CallError for a removed
    user."""
    kept = tuple(view.revisions_of(service.id))
    of_tasks = {row.task_revision or row.number for row in kept}
    user = limited_user(view, caller)
    if user is None:
        numbers = tuple(row.number for row in kept)
        return Rights(can_read_output=True, revisions=numbers, program_revisions=tuple(of_tasks))
    owners = Owners(view)
    limits = _refusal(partial(check_row, user, service, owners))
    refusal = limits or _refusal(partial(_check_role, caller, "UpdateService"))
    if refusal:
        return Rights(can_read_output=not limits, refusal=refusal)

    def check(row: Revision) -> None:
        # Changes of the present spec come on top of what it has.
        before = None if row.number == service.revision else service
        check_spec(view, user, before, replace(service, spec=row.spec), owners)

    return Rights(
        can_read_output=True,
        revisions=tuple(row.number for row in kept if not _refusal(partial(check, row))),
        program_revisions=tuple(
            number for number in of_tasks if not given_by_admins(view, service.id, number)
        ),
    )


def rights_to_stack(view: View, caller: Caller | None, name: str) -> Rights:
    """The caller's rights to the stack of a name, whether it exists or not. Raises CallError for a
    removed user."""
    user = limited_user(view, caller)
    if user is None:
        return Rights(can_read_output=True)
    if not user.covers(name):
        return Rights(refusal=f"{describe_limits(user)}, which exclude stack {name!r}")
    return Rights(
        can_read_output=True, refusal=_refusal(partial(_check_role, caller, "DeployStack"))
    )


def _check_role(caller: Caller | None, call: str) -> None:
    if caller is not None:
        permissions.check(f"skep.v1.Control/{call}", caller)


def _refusal(check: Callable[[], None]) -> str:
    """Why a check refuses; "" if it doesn't."""
    try:
        check()
    except CallError as error:
        return error.message
    return ""


def _check_certificate(user: User, secret: Secret) -> None:
    """Refuse a certificate for the ingress router, which may be for others' hosts."""
    labels = (name for name, _ in secret.spec.labels if name.startswith(INGRESS_LABELS))
    if not user.covers("") and (label := next(labels, "")):
        raise denied(f"{describe_limits(user)}; secret {secret.name!r} has the label {label!r}")


def _check_options(user: User, volume: Volume, defined_with: str = "") -> None:
    """Refuse a volume that is a folder of its node: its files can be saved and replaced.
    `defined_with` describes options for admins that a service gives it, which its row lacks."""
    mount = Mount(
        kind=MountKind.VOLUME,
        source=volume.name,
        target="/",
        driver=volume.driver,
        driver_options=volume.driver_options,
    )
    if what := mounted_of_node(mount) or defined_with:
        raise denied(
            f"volume {volume.name!r}: only admins may have {what}, not {describe_user(user)}"
        )
