"""Checks a user's rights, in the transaction that makes the change.

Deployers change what belongs to their stacks, and use configs, secrets, networks and volumes of
these stacks; configs and networks of no stack are for everyone. Some options of services are for
admins (`skep.domain.options`). Stacks may also be Docker's, which are labels.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from functools import cached_property, partial
from typing import Any

from skep.domain.base import ServiceId, StackId, replace
from skep.domain.claims import ALL_HOSTS, hosts_of
from skep.domain.identity import Caller
from skep.domain.ingress import INGRESS_LABELS
from skep.domain.options.confinement import mounted_of_node
from skep.domain.options.service import for_admins
from skep.domain.options.templates import may_become
from skep.domain.rows.images import Image, image_id, own_images
from skep.domain.rows.objects import (
    Cluster,
    Config,
    Network,
    Object,
    ProcessUse,
    Registry,
    Request,
    Revision,
    Secret,
    Service,
    Task,
    Volume,
)
from skep.domain.rows.people import AuditEntry, Rights, User, UserRole
from skep.domain.rows.stacks import Stack, StackRevision
from skep.domain.spec.preview import READ_ONLY
from skep.domain.spec.service import PROCESS, ServiceSpec
from skep.domain.spec.stacklabel import labelled_stack
from skep.domain.spec.storage import Mount, MountKind
from skep.errors import CallError, Code
from skep.manager.control.core.allowed_ports import check_ports
from skep.manager.control.core.volumes import only_loses_volumes
from skep.manager.identity import permissions
from skep.manager.images.core.copies import stack_of
from skep.manager.services import revisions
from skep.manager.services.authors import UNKNOWN_USER
from skep.manager.services.previews import is_offered
from skep.manager.store.core.tables import KINDS, View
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
        raise _denied(f"there is no user {caller.identity.name!r} any more")
    return user


def check_writes(tx: Transaction, user: User) -> None:
    """Refuse a transaction that touches what isn't the user's. Raises CallError."""
    owners = _Owners(tx)
    for before, after in tx.rows():
        if only_loses_volumes(before, after):
            continue  # The volumes' own rows are checked.
        for row in (before, after):
            if row is not None and not isinstance(row, _ATTENDANT):
                _check_row(user, row, owners)
        if before is None and isinstance(after, Network | Config | Secret):
            _check_name(user, after, owners)
        if isinstance(after, Service):
            check_service(tx, user, before, after, owners)
        if isinstance(after, Secret):
            _check_certificate(user, after)
        if isinstance(after, Volume):
            _check_options(user, after)
    for existing, service in _find_stored_specs(tx):
        check_service(tx, user, existing, service, owners)


def check_service(
    view: View, user: User, before: Object | None, after: Service, owners: _Owners | None = None
) -> None:
    """Reject a spec that the user may not give a service. `before` is the service's previous row,
    or None for a new service. Raises CallError."""
    owners = owners or _Owners(view)
    if before is None:
        _check_name(user, after, owners)
    _check_spec(view, user, before, after, owners)
    _check_hosts(view, user, before, after, owners)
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
    if _process_use(tx) is not ProcessUse.OFF:
        return
    for before, after in tx.rows():
        if not isinstance(after, Service) or after.spec.task.engine != PROCESS:
            continue
        if not isinstance(before, Service) or not _same_tasks(before.spec, after.spec):
            raise _denied(
                f"spec.task.engine: service {after.name!r} needs a container, since this cluster "
                "runs no other processes (skep cluster update --processes)"
            )


def _process_use(view: View) -> ProcessUse:
    return next((row.processes for row in view.all(Cluster)), ProcessUse.DEPLOYERS)


def _for_admins(view: View, spec: ServiceSpec) -> Iterator[tuple[str, str]]:
    """The settings of a service that only admins may use: paths and descriptions."""
    yield from for_admins(spec)
    if spec.task.engine == PROCESS and _process_use(view) is not ProcessUse.DEPLOYERS:
        yield "task.engine", "a process without a container"


def check_output(view: View, user: User, rows: Iterable[Stack | Service | Task]) -> None:
    """Refuse the output of tasks, and of present and future tasks of services and stacks, that
    aren't the user's. Raises CallError."""
    check_rows(view, user, rows)


def check_rows(view: View, user: User, rows: Iterable[Object]) -> None:
    """Raise CallError (PERMISSION_DENIED) for the first row that is not of the user's stacks."""
    owners = _Owners(view)
    for row in rows:
        _check_row(user, row, owners)


def check_program(view: View, user: User, task: Task) -> None:
    """Refuse to run a program in a task that isn't the user's, or that has something from admins.
    Raises CallError."""
    _check_row(user, task, _Owners(view))
    if what := _given_by_admins(view, task.service_id, task.revision):
        raise _denied(f"task {task.name} has {what}, so that only admins may run programs in it")


def check_volume(view: View, user: User, volume: Volume) -> None:
    """Refuse the files of a volume that isn't the user's, or that is a folder of its node. Raises
    CallError."""
    _check_row(user, volume, _Owners(view))
    _check_options(user, volume)


def rights_to_service(view: View, caller: Caller | None, service: Service) -> Rights:
    """The caller's rights to a service, by the checks above. Raises CallError for a removed
    user."""
    kept = tuple(view.revisions_of(service.id))
    of_tasks = {row.task_revision or row.number for row in kept}
    user = limited_user(view, caller)
    if user is None:
        numbers = tuple(row.number for row in kept)
        return Rights(can_read_output=True, revisions=numbers, program_revisions=tuple(of_tasks))
    owners = _Owners(view)
    limits = _refusal(partial(_check_row, user, service, owners))
    refusal = limits or _refusal(partial(_check_role, caller, "UpdateService"))
    if refusal:
        return Rights(can_read_output=not limits, refusal=refusal)

    def check(row: Revision) -> None:
        # Changes of the present spec come on top of what it has.
        before = None if row.number == service.revision else service
        _check_spec(view, user, before, replace(service, spec=row.spec), owners)

    return Rights(
        can_read_output=True,
        revisions=tuple(row.number for row in kept if not _refusal(partial(check, row))),
        program_revisions=tuple(
            number for number in of_tasks if not _given_by_admins(view, service.id, number)
        ),
    )


def rights_to_stack(view: View, caller: Caller | None, name: str) -> Rights:
    """The caller's rights to the stack of a name, whether it exists or not. Raises CallError for a
    removed user."""
    user = limited_user(view, caller)
    if user is None:
        return Rights(can_read_output=True)
    if not user.covers(name):
        return Rights(refusal=f"{_limits(user)}, which exclude stack {name!r}")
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


def _given_by_admins(view: View, service_id: str, task_revision: int) -> str:
    """What only admins may give a task revision's tasks; "" if they have nothing of it."""
    spec = revisions.spec_of(view, service_id, task_revision)
    found = () if spec is None else _for_admins(view, spec)
    return next((what for field, what in found if field.startswith("task.")), "")


class _Owners:
    """Which stack a row belongs to, also if the stack is removed in the same transaction."""

    def __init__(self, view: View) -> None:
        self._view = view
        self._names: dict[str, str] = {}
        if isinstance(view, Transaction):
            for before, after in view.rows():
                row = after or before
                if isinstance(row, Stack):
                    self._names[row.id] = row.name

    def of(self, row: Object) -> str | None:
        """The stack's name, "" for a row of no stack, None for one that belongs to the cluster."""
        match row:
            case Stack():
                return row.name
            case Config() | Secret() | Volume():
                return row.stack
            case Image():
                return stack_of(row.name)
            case Registry():
                # A pattern, for which `User.covers` is made as well.
                return row.name.rpartition("@")[0] or None
            case Service() | Network():
                if row.stack_id is None:
                    return labelled_stack(row.spec.labels)
                return self._named(row.stack_id)
            case Task():
                service = self._view.get(Service, row.service_id)
                return None if service is None else self.of(service)
        return None

    def _named(self, stack_id: str) -> str | None:
        if stack_id not in self._names:
            stack = self._view.get(Stack, stack_id)
            if stack is None:
                return None
            self._names[stack_id] = stack.name
        return self._names[stack_id]

    def other_named(self, name: str, own: str | None, user: User) -> str:
        """The stack that isn't the user's, and whose volumes and the like have such names; "" if
        there is none. "shop_bank_data" is of the stack "shop_bank", and not of `own`, "shop"."""
        is_own = name.startswith(f"{own}_")
        found = (
            stack
            for stack in self._stacks
            if may_become(name, f"{stack}_", is_prefix=True)
            and (not is_own or stack.startswith(f"{own}_"))
            and not user.covers(stack)
        )
        return next(found, "")

    @cached_property
    def _stacks(self) -> list[str]:
        found = {stack.name for stack in self._view.all(Stack)}
        found |= {self.of(each) or "" for each in self._view.all(Service)}
        return sorted(found - {""})


def _check_row(user: User, row: Object, owners: _Owners) -> None:
    stack = owners.of(row)
    if stack is None or not user.covers(stack):
        raise _denied(f"{_limits(user)}, which exclude {_described(row, stack)}")


def _check_spec(
    view: View, user: User, before: Object | None, after: Service, owners: _Owners
) -> None:
    """Refuse a spec that uses more than the user has. What the service has already may stay as long
    as its tasks don't change."""
    old = before.spec if isinstance(before, Service) else None
    kept = set(_for_admins(view, old)) if old is not None and _same_tasks(old, after.spec) else None
    for field, what in _for_admins(view, after.spec):
        if (field, what) not in (kept or ()):
            raise _denied(
                f"spec.{field}: service {after.name!r} asks for {what}, which only admins may give "
                f"it, and not {_who(user)}"
            )
    if kept is not None:
        return
    _check_volume_names(view, user, after, owners)
    for row in _used(view, after, owners):
        stack = owners.of(row)
        is_shared = stack == "" and isinstance(row, Config | Image | Network)
        if stack and _is_offered(view, after, stack, KINDS[type(row)], getattr(row, "name", "")):
            continue
        if not is_shared and (stack is None or not user.covers(stack)):
            raise _denied(f"{_limits(user)}; service {after.name!r} uses {_described(row, stack)}")


def _is_offered(view: View, service: Service, owner: str, kind: str, name: str) -> bool:
    """Whether stack `owner` offers an object to the preview that `service` belongs to."""
    mounts = service.spec.task.run.mounts
    is_written = any(not mount.is_read_only and may_become(mount.source, name) for mount in mounts)
    suffix = READ_ONLY if kind == "volume" and not is_written else ""
    return is_offered(view, service, owner, f"{kind}:{name}{suffix}")


def _check_hosts(
    view: View, user: User, before: Object | None, after: Service, owners: _Owners
) -> None:
    """Refuse host names that others' stacks have. Those that the service has already may stay: an
    admin may have let it share them."""
    if user.covers(""):
        return
    new = hosts_of(after.spec) - (hosts_of(before.spec) if isinstance(before, Service) else set())
    if ALL_HOSTS in new:
        raise _denied(f"{_limits(user)}; service {after.name!r} asks for requests of all hosts")
    for other in view.all(Service) if new else ():
        taken, stack = new & hosts_of(other.spec), owners.of(other)
        if taken and (stack is None or not user.covers(stack)):
            raise _denied(
                f"{_limits(user)}; service {after.name!r} asks for the host {min(taken)}, which "
                f"{_described(other, stack)} has: use another name, or ask an admin"
            )


def _check_certificate(user: User, secret: Secret) -> None:
    """Refuse a certificate for the ingress router, which may be for others' hosts."""
    labels = (name for name, _ in secret.spec.labels if name.startswith(INGRESS_LABELS))
    if not user.covers("") and (label := next(labels, "")):
        raise _denied(f"{_limits(user)}; secret {secret.name!r} has the label {label!r}")


def _check_options(user: User, volume: Volume) -> None:
    """Refuse a volume that is a folder of its node: its files can be saved and replaced."""
    mount = Mount(
        kind=MountKind.VOLUME,
        source=volume.name,
        target="/",
        driver=volume.driver,
        driver_options=volume.driver_options,
    )
    if what := mounted_of_node(mount):
        raise _denied(f"volume {volume.name!r}: only admins may have {what}, not {_who(user)}")


def _same_tasks(old: ServiceSpec, new: ServiceSpec) -> bool:
    """Whether two specs make the same tasks. Labels count, since templates may name them."""
    task = replace(new.task, force_update=old.task.force_update)
    return (old.labels, old.task) == (new.labels, task)


def _used(view: View, of: Service, owners: _Owners) -> Iterator[Object]:
    """The configs, secrets, networks, images and volumes that a service's tasks use."""
    spec = of.spec
    for kind, use in revisions.files_of(spec):
        file: Any = view.get(kind, use.id)
        if file is not None:
            yield file
    networks: Iterable[Network | None] = (
        view.named(Network, use.network) for use in spec.task.networks
    )
    yield from (network for network in networks if network is not None)
    images = (view.get(Image, image_id(each.repository, each.digest)) for each in own_images(spec))
    yield from (image for image in images if image is not None)
    if sources := _volumes(of, owners.of(of)):
        for volume in view.all(Volume):
            if any(may_become(source, volume.name) for source in sources):
                yield volume


def _volumes(of: Service, stack: str | None) -> list[str]:
    """The names of a service's volumes, which may contain templates whose values aren't known
    here."""
    known = (("{{.Stack.Name}}", stack or ""), ("{{.Service.Name}}", of.name))
    found = []
    for mount in of.spec.task.run.mounts:
        if mount.kind is MountKind.VOLUME and mount.source:
            source = mount.source
            for template, value in known:
                source = source.replace(template, value)
            found.append(source)
    return found


def _check_volume_names(view: View, user: User, of: Service, owners: _Owners) -> None:
    """Refuse volumes that aren't named like the service's stack, unless a row says whose they are:
    nodes keep files of stacks that were removed, and have some that aren't the cluster's."""
    if user.covers(""):
        return
    own = owners.of(of)
    for source in _volumes(of, own):
        why = ""
        if stack := owners.other_named(source, own, user):
            if "{{" not in source and _is_offered(view, of, stack, "volume", source):
                continue
            why = f"volume {source!r} of service {of.name!r} may be of stack {stack!r}"
        elif not source.startswith(f"{own}_") and view.named(Volume, source) is None:
            why = f"nodes may have others' files in volume {source!r} of service {of.name!r}"
        if why:
            raise _denied(f"{_limits(user)}; {why}: begin its name with '{own}_'")


def _check_name(user: User, row: Service | Network | Config | Secret, owners: _Owners) -> None:
    """Refuse a name that another stack would give. Its next deployment would find this instead, and
    use it or fail."""
    own = owners.of(row)
    if stack := owners.other_named(row.name, own, user):
        raise _denied(
            f"{_limits(user)}; {KINDS[type(row)]} {row.name!r} is named like those of stack "
            f"{stack!r}: begin its name with '{own}_'"
        )


def _described(row: Object, stack: str | None) -> str:
    """Such as "service 'bank_web' of stack 'bank'"."""
    what = f"{KINDS[type(row)]} {getattr(row, 'name', row.id)!r}"
    if stack is None or isinstance(row, Stack):
        return what
    return f"{what} of stack {stack!r}" if stack else f"{what} of no stack"


def _limits(user: User) -> str:
    return f"{_who(user)} is limited to the stacks {', '.join(user.stacks) or '*'}"


def _who(user: User) -> str:
    return f"{user.role.value} {user.id}"


def _denied(why: str) -> CallError:
    return CallError(Code.PERMISSION_DENIED, why)
