"""Configs and secrets, which never change.

When a stack file gives a config another content, the stack gets another config of the same family:
tasks of the earlier spec keep theirs, and a rollback finds it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any, TypeVar

from skep.domain.base import RegistryId, replace
from skep.domain.checks.files import (
    NAME_LIMIT,
    check_config,
    check_registry,
    check_secret,
    check_stack_name,
    registry_name,
)
from skep.domain.messages.control import RemoveRequest, RemoveResponse
from skep.domain.messages.files import (
    ConfigView,
    CreateConfigRequest,
    CreateSecretRequest,
    RegistryView,
    SecretView,
    SetRegistryRequest,
)
from skep.domain.rows.objects import Config, Registry, Revision, Secret, Service
from skep.domain.rows.stacks import Stack, StackRevision
from skep.domain.spec.service import ServiceSpec
from skep.domain.spec.storage import FileReference
from skep.errors import Rejected
from skep.manager.resources.core.checks import list_needed_specs, why_needed
from skep.manager.resources.core.find import find
from skep.manager.resources.core.stack_revisions import revisions_of
from skep.manager.rpc.errors import already_exists, failed_precondition
from skep.manager.services import revisions
from skep.manager.store.core.tables import KINDS, View
from skep.manager.store.core.transaction import Transaction

NewId = Callable[[], str]
F = TypeVar("F", Config, Secret)


def create_config(tx: Transaction, request: CreateConfigRequest, new_id: NewId) -> ConfigView:
    """Create a config, or with `is_versioned` return the stack's present one if it is the same.
    Raises Rejected, or CallError when the name is taken."""
    check_config(request.spec)
    row = _made(tx, Config, request, new_id)
    # No service can use a new one yet.
    return config_view(tx, row) if request.is_versioned else ConfigView(config=without_data(row))


def create_secret(tx: Transaction, request: CreateSecretRequest, new_id: NewId) -> SecretView:
    """Create a secret in the same way."""
    check_secret(request.spec)
    row = _made(tx, Secret, request, new_id)
    return secret_view(tx, row) if request.is_versioned else shown(row)


def remove_config(tx: Transaction, request: RemoveRequest) -> RemoveResponse:
    """Remove a config that no service uses. A spec to which only a manual rollback would return
    doesn't keep it; that rollback is refused then."""
    return _remove(tx, Config, request)


def remove_secret(tx: Transaction, request: RemoveRequest) -> RemoveResponse:
    """Remove a secret in the same way."""
    return _remove(tx, Secret, request)


# ----------------------------------------------------------------------------- what specs mean


def with_ids(view: View, spec: ServiceSpec, field: str) -> ServiceSpec:
    """Fill in the ids of the configs and secrets that a spec names. Those that a spec has already,
    since it was read from the cluster, stay. Raises Rejected for what doesn't exist."""
    run = spec.task.run
    if not run.configs and not run.secrets:
        return spec
    where = f"{field}.task.run"
    run = replace(
        run,
        configs=_identified(view, Config, run.configs, f"{where}.configs"),
        secrets=_identified(view, Secret, run.secrets, f"{where}.secrets"),
    )
    return replace(spec, task=replace(spec.task, run=run))


def check_files(view: View, specs: Mapping[str, ServiceSpec]) -> None:
    """Refuse earlier specs, by the field they come in, whose configs or secrets are gone. Raises
    CallError."""
    for field, spec in specs.items():
        why = revisions.missing_file(view, spec)
        if why:
            raise failed_precondition(
                f"{field}: {why}; update the service to a spec with an existing one", field
            )


def _identified(
    view: View, kind: type[Config] | type[Secret], uses: tuple[FileReference, ...], field: str
) -> tuple[FileReference, ...]:
    found = []
    for place, use in enumerate(uses):
        where, what = f"{field}[{place}]", KINDS[kind]
        row = view.get(kind, use.id) if use.id else view.named(kind, use.name)
        if row is not None and row.name == use.name:
            found.append(replace(use, id=row.id))
        elif use.id:
            raise Rejected(
                f"{where}.id: there is no {what} {use.name!r} with the id {use.id!r}; leave the id "
                "out to take the one of that name",
                field=f"{where}.id",
            )
        else:
            raise Rejected(
                f"{where}.name: there is no {what} {use.name!r}; create it with "
                f"`skep {what} create {use.name} FILE`",
                field=f"{where}.name",
            )
    return tuple(found)


# ------------------------------------------------------------------------------------- stacks


def collect_files(tx: Transaction, stack: Stack) -> None:
    """Remove configs and secrets of the stack's families that no service uses, neither in its
    present spec nor in one that is kept.

    Files uploaded since the stack's last deploy are not removed: clients upload them before they
    send the next deploy, and the previous update can finish in between."""
    deploys = (row for row in revisions_of(tx, stack) if not row.is_automatic)
    deployed_at_ns = next((row.created_ns for row in deploys), tx.now_ns)
    left = [
        row
        for row in _all(tx)
        if row.stack == stack.name and row.family and row.created_ns <= deployed_at_ns
    ]
    if not left:
        return
    specs = [service.spec for service in tx.all(Service)]
    specs += [row.spec for row in tx.all(Revision)]
    specs += [each for row in tx.all(StackRevision) for each in row.spec.services]
    used = {use.id for spec in specs for _, use in revisions.files_of(spec)}
    for row in left:
        if row.id not in used:
            tx.remove(type(row), row.id)


def remove_stack_files(tx: Transaction, stack: Stack) -> None:
    """Remove a stack's configs and secrets, after its services. Tasks that are still stopping have
    theirs. Raises CallError, which keeps the whole stack, where another service uses one."""
    rows = [row for row in _all(tx) if row.stack == stack.name]
    specs = list_needed_specs(tx) if rows else ()
    used = {use.id for spec in specs for _, use in revisions.files_of(spec)}
    for row in rows:
        if row.id in used and (why := _why_used(tx, row)):
            raise failed_precondition(f"stack {stack.name!r}: {why}")
        tx.remove(type(row), row.id)


def _all(view: View) -> list[Config | Secret]:
    return [*view.all(Config), *view.all(Secret)]


# -------------------------------------------------------------------------------------- views


def config_view(view: View, row: Config, *, has_data: bool = False) -> ConfigView:
    """A config and the services that use it."""
    [found] = config_views(view, [row], has_data=has_data)
    return found


def config_views(
    view: View, rows: Iterable[Config], *, has_data: bool = False
) -> tuple[ConfigView, ...]:
    """Configs and the services that use them."""
    users = _users(view)
    return tuple(
        ConfigView(
            config=row if has_data else without_data(row), services=tuple(users.get(row.id, ()))
        )
        for row in rows
    )


def secret_view(view: View, row: Secret) -> SecretView:
    """A secret without its content, and the services that use it."""
    [found] = secret_views(view, [row])
    return found


def secret_views(view: View, rows: Iterable[Secret]) -> tuple[SecretView, ...]:
    """Secrets without their content, and the services that use them."""
    users = _users(view)
    return tuple(shown(row, tuple(users.get(row.id, ()))) for row in rows)


def shown(row: Secret, services: tuple[str, ...] = ()) -> SecretView:
    """A secret without its content."""
    return SecretView(
        id=row.id,
        name=row.name,
        version=row.version,
        created_ns=row.created_ns,
        updated_ns=row.updated_ns,
        labels=row.spec.labels,
        stack=row.stack,
        services=services,
        is_template=row.spec.is_template,
    )


def without_data(row: F) -> F:
    """A config or secret without its content."""
    bare: Any = replace(row.spec, data=b"")
    return replace(row, spec=bare)


def of_stack(view: View, kind: type[F], stack: str | None) -> list[F]:
    """Configs or secrets by name, all or those of one stack. Raises CallError if neither such a
    stack nor anything made for it exists."""
    rows = [row for row in view.all(kind) if stack is None or row.stack == stack]
    if stack is not None and not rows:
        name = find(view, Stack, stack).name
        rows = [row for row in view.all(kind) if row.stack == name]
    return sorted(rows, key=lambda row: (row.name, row.id))


def _users(view: View) -> dict[str, list[str]]:
    users: dict[str, list[str]] = {}
    for service in sorted(view.all(Service), key=lambda row: (row.name, row.id)):
        for id_ in dict.fromkeys(use.id for _, use in revisions.files_of(service.spec)):
            users.setdefault(id_, []).append(service.name)
    return users


# ------------------------------------------------------------------------------------ the rest


def _made(
    tx: Transaction,
    kind: type[F],
    request: CreateConfigRequest | CreateSecretRequest,
    new_id: NewId,
) -> F:
    name = request.spec.name
    if request.stack or request.is_versioned:
        check_stack_name(request.stack, "stack")
    if request.is_versioned:
        same = _same(tx, kind, request)
        if same is not None:
            return same
        name = _free_name(tx, kind, name)
    elif tx.named(kind, name) is not None:
        raise already_exists(
            f"spec.name: a {KINDS[kind]} called {name!r} already exists, and can't be changed; "
            "choose another name",
            "spec.name",
        )
    make: Any = kind
    row: F = make(
        id=new_id(),
        name=name,
        spec=replace(request.spec, name=name),
        stack=request.stack,
        family=request.spec.name if request.is_versioned else "",
    )
    tx.create(row)
    return row


def _same(
    tx: Transaction, kind: type[F], request: CreateConfigRequest | CreateSecretRequest
) -> F | None:
    """The newest one of the family with the same content, with the labels of the request: those
    change nothing for services that use it."""
    fits = [
        row
        for row in tx.all(kind)
        if (row.stack, row.family) == (request.stack, request.spec.name)
        and row.spec.data == request.spec.data
        and row.spec.is_template == request.spec.is_template
    ]
    if not fits:
        return None
    newest = max(fits, key=lambda row: (row.created_ns, row.id))
    if newest.spec.labels == request.spec.labels:
        return newest
    spec: Any = replace(newest.spec, labels=request.spec.labels)
    relabelled = replace(newest, spec=spec)
    tx.update(relabelled)
    return relabelled


def _free_name(view: View, kind: type[F], name: str) -> str:
    """The name, or the first free one with a number at its end."""
    found, number = name, 1
    while view.named(kind, found) is not None:
        number += 1
        end = f"-{number}"
        found = name[: NAME_LIMIT - len(end)] + end
    return found


def _remove(tx: Transaction, kind: type[F], request: RemoveRequest) -> RemoveResponse:
    row = find(tx, kind, request.ref)
    why = _why_used(tx, row)
    if why:
        raise failed_precondition(why)
    tx.remove(kind, row.id)
    return RemoveResponse(id=row.id, name=row.name)


def _why_used(view: View, row: Config | Secret) -> str:
    """Which services keep a config or secret from being removed; empty if none does."""
    return why_needed(
        view,
        f"{KINDS[type(row)]} {row.name!r}",
        lambda spec: any(use.id == row.id for _, use in revisions.files_of(spec)),
    )


def set_registry(tx: Transaction, request: SetRegistryRequest, new_id: NewId) -> RegistryView:
    """Set the login to a registry. Raises Rejected."""
    check_registry(request)
    name = registry_name(request.name)
    old = tx.named(Registry, name)
    if old is None:
        row = Registry(
            id=RegistryId(new_id()),
            name=name,
            username=request.username,
            password=request.password,
        )
        tx.create(row)
        return registry_view(row)
    row = replace(old, username=request.username, password=request.password)
    if row != old:
        tx.update(row)
    return registry_view(row)


def remove_registry(tx: Transaction, request: RemoveRequest) -> RemoveResponse:
    """Remove the login to a registry."""
    row = find(tx, Registry, registry_name(request.ref) if request.ref else "")
    tx.remove(Registry, row.id)
    return RemoveResponse(id=row.id, name=row.name)


def registry_views(view: View) -> tuple[RegistryView, ...]:
    """All logins without passwords, by name."""
    return tuple(map(registry_view, sorted(view.all(Registry), key=lambda row: row.name)))


def registry_view(row: Registry) -> RegistryView:
    """A login without its password."""
    return RegistryView(
        id=row.id,
        name=row.name,
        username=row.username,
        version=row.version,
        created_ns=row.created_ns,
        updated_ns=row.updated_ns,
    )
