"""Manages configs, secrets and registry credentials.

Configs and secrets are immutable. When a stack file changes a config's content, the stack gets a
new config in the same family. Tasks of the earlier spec keep the old config, and a rollback can
still find it. Only these versions can be empty, as in Compose; Swarm rejects empty data.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Any, TypeVar

from skep.domain.base import RegistryId, replace
from skep.domain.bundles import BUNDLE_LIMIT_BYTES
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
from skep.domain.project import display
from skep.domain.rows.objects import Config, Registry, Revision, Secret, Service
from skep.domain.rows.releases import Release
from skep.domain.rows.stacks import Stack, StackRevision
from skep.domain.secret_variables import bind_secrets, find_by_name, variable_secrets
from skep.domain.spec.service import ServiceSpec
from skep.domain.spec.storage import FileReference, Mount, content_of
from skep.errors import Rejected
from skep.manager.database.rpc.errors import already_exists, failed_precondition
from skep.manager.database.store.core import rejections
from skep.manager.database.store.core.authors import identify_caller
from skep.manager.database.store.core.tables import KINDS, View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.services import revisions
from skep.manager.orchestration.services.revisions import files_of
from skep.manager.workloads.resources.core.checks import find_removal_blocker, list_needed_specs
from skep.manager.workloads.resources.core.find import find
from skep.manager.workloads.resources.core.stack_revisions import revisions_of

NewId = Callable[[], str]
F = TypeVar("F", Config, Secret)

HISTORY_LIMIT_BYTES = 3 * BUNDLE_LIMIT_BYTES
"""Maximum size of a stack's content, including the current revision. With one more upload, this is
half of the default quota.
"""


def create_config(tx: Transaction, request: CreateConfigRequest, new_id: NewId) -> ConfigView:
    """Create a config.

    For a versioned request, the stack's existing config is returned if its content is identical.

    Raises:
        Rejected: The spec is invalid.
        CallError: The name is already in use.
    """
    check_config(request.spec, allow_empty=request.versioned)
    row = _create_file(tx, Config, request, new_id)
    # No service can be using a new config yet.
    return config_view(tx, row) if request.versioned else ConfigView(config=without_data(row))


def create_secret(tx: Transaction, request: CreateSecretRequest, new_id: NewId) -> SecretView:
    """Create a secret.

    For a versioned request, the stack's existing secret is returned if its content is identical.

    Raises:
        Rejected: The spec is invalid.
        CallError: The name is already in use.
    """
    check_secret(request.spec, allow_empty=request.versioned)
    row = _create_file(tx, Secret, request, new_id)
    return secret_view(tx, row) if request.versioned else to_secret_view(row)


def remove_config(tx: Transaction, request: RemoveRequest) -> RemoveResponse:
    """Remove a config that no service uses.

    A spec that only a manual rollback would restore does not prevent removal. That rollback is
    rejected afterward.
    """
    return _remove(tx, Config, request)


def remove_secret(tx: Transaction, request: RemoveRequest) -> RemoveResponse:
    """Remove a secret that no service uses, under the same rules as `remove_config`."""
    return _remove(tx, Secret, request)


# ---------------------------------------------------------------------------- spec references


def with_ids(
    view: View, spec: ServiceSpec, field: str, previous: ServiceSpec | None = None
) -> ServiceSpec:
    """Fill in the IDs of the configs and secrets that a spec references.

    IDs that are already set, because the spec was read from the cluster, are preserved. So are
    the secrets that variables used in the `previous` spec, which Docker's clients cannot send back.

    Raises:
        Rejected: A referenced config or secret does not exist.
    """
    given = spec.task.run
    kept = {} if previous is None else variable_secrets(previous.task.run)
    run = bind_secrets(given, lambda key, _: kept.get(key) or find_by_name(given, key))
    if not (run.configs or given.secrets or run.secrets or content_of(run.mounts)):
        return spec
    path = f"{field}.task.run"
    run = replace(
        run,
        mounts=tuple(
            _with_content_ids(view, mount, f"{path}.mounts[{index}].project")
            for index, mount in enumerate(run.mounts)
        ),
        configs=_resolve_references(view, Config, run.configs, f"{path}.configs"),
        secrets=_resolve_references(view, Secret, run.secrets, f"{path}.secrets"),
    )
    return replace(spec, task=replace(spec.task, run=run))


def _with_content_ids(view: View, mount: Mount, field: str) -> Mount:
    if mount.project is None:
        return mount
    if any(use.id and view.get(Secret, use.id) is None for use in content_of((mount,))):
        raise Rejected(
            f"{field}: the content of {display(mount.project.path)} in this revision is no longer "
            "stored; check out that version of the project and deploy it",
            field=field,
        )
    contents = {
        name: _resolve_references(view, Secret, getattr(mount.project, name), f"{field}.{name}")
        for name in ("content", "tracked_content")
    }
    return replace(mount, project=replace(mount.project, **contents))


def check_files(view: View, specs: Mapping[str, ServiceSpec]) -> None:
    """Raise CallError if an earlier spec references a config or secret that was removed.

    `specs` is keyed by field path in the request.
    """
    for field, spec in specs.items():
        reason = revisions.missing_file(view, spec)
        if reason:
            raise failed_precondition(
                f"{field}: {reason}; update the service to use one that exists", field
            )


def _resolve_references(
    view: View, kind: type[Config] | type[Secret], uses: tuple[FileReference, ...], field: str
) -> tuple[FileReference, ...]:
    resolved = []
    for index, use in enumerate(uses):
        path, kind_name = f"{field}[{index}]", KINDS[kind]
        row = view.get(kind, use.id) if use.id else view.named(kind, use.name)
        if row is not None and row.name == use.name:
            resolved.append(replace(use, id=row.id))
        elif use.id:
            raise Rejected(
                f"{path}.id: {kind_name} {use.name!r} with ID {use.id!r} not found; omit the ID "
                "to look it up by name",
                field=f"{path}.id",
            )
        else:
            rejections.reject(
                view,
                Rejected(
                    f"{path}.name: {kind_name} {use.name!r} not found; create it with `skep "
                    f"{kind_name} create {use.name} FILE`",
                    field=f"{path}.name",
                ),
            )
    return tuple(resolved)


# ------------------------------------------------------------------------------------- stacks


def collect_files(tx: Transaction, stack: Stack) -> None:
    """Remove the stack's versioned configs and secrets that no current or stored spec uses.

    The content of relative mounts is also removed once it exceeds the limit for old revisions.

    Files uploaded since the stack's last deploy are not removed: clients upload them before they
    send the next deploy, and the previous update can finish in between.
    """
    deploys = (row for row in revisions_of(tx, stack) if not row.is_automatic)
    deployed_at_ns = next((row.created_at_ns for row in deploys), tx.now_ns)
    candidates = [
        row
        for row in _all(tx)
        if row.stack == stack.name and row.family and row.created_at_ns <= deployed_at_ns
    ]
    if not candidates:
        return
    used = _find_used(tx) - _find_expired_content(tx, stack)
    for row in candidates:
        if row.id not in used:
            tx.remove(type(row), row.id)


def remove_unused(tx: Transaction, ids: Collection[str]) -> None:
    """Remove the configs and secrets with these IDs that no current or stored spec uses."""
    for id_ in sorted(set(ids) - _find_used(tx)) if ids else ():
        if row := tx.get(Config, id_) or tx.get(Secret, id_):
            tx.remove(type(row), id_)


def _find_used(view: View) -> set[str]:
    specs = [service.spec for service in view.all(Service)]
    specs += [row.spec for row in view.all(Revision)]
    specs += [spec for row in view.all(StackRevision) for spec in row.spec.services]
    specs += [spec for row in view.all(Release) for spec in row.list_specs()]
    return {use.id for spec in specs for _, use in revisions.files_of(spec)}


def remove_stack_files(tx: Transaction, stack: Stack) -> None:
    """Remove a stack's configs and secrets, after its services have been removed.

    Tasks that are still stopping already have their copies.

    Raises:
        CallError: Another service uses one of them. This aborts the removal of the stack.
    """
    rows = [row for row in _all(tx) if row.stack == stack.name]
    specs = list_needed_specs(tx) if rows else ()
    used = {use.id for spec in specs for _, use in revisions.files_of(spec)}
    for row in rows:
        if row.id in used and (reason := _find_removal_blocker(tx, row)):
            raise failed_precondition(f"stack {stack.name!r}: {reason}")
        tx.remove(type(row), row.id)


def _all(view: View) -> list[Config | Secret]:
    return [*view.all(Config), *view.all(Secret)]


# -------------------------------------------------------------------------------------- views


def config_view(view: View, row: Config, *, include_data: bool = False) -> ConfigView:
    """Return a config with the services that use it."""
    [result] = config_views(view, [row], include_data=include_data)
    return result


def config_views(
    view: View, rows: Iterable[Config], *, include_data: bool = False
) -> tuple[ConfigView, ...]:
    """Return configs with the services that use them."""
    users = _users(view)
    return tuple(
        ConfigView(
            config=row if include_data else without_data(row), services=tuple(users.get(row.id, ()))
        )
        for row in rows
    )


def secret_view(view: View, row: Secret) -> SecretView:
    """Return a secret's metadata and the services that use it."""
    [result] = secret_views(view, [row])
    return result


def secret_views(view: View, rows: Iterable[Secret]) -> tuple[SecretView, ...]:
    """Return the metadata of secrets and the services that use them."""
    users = _users(view)
    return tuple(to_secret_view(row, tuple(users.get(row.id, ()))) for row in rows)


def to_secret_view(row: Secret, services: tuple[str, ...] = ()) -> SecretView:
    """Convert a secret to a view, which omits its content."""
    return SecretView(
        id=row.id,
        name=row.name,
        version=row.version,
        created_at_ns=row.created_at_ns,
        updated_at_ns=row.updated_at_ns,
        labels=row.spec.labels,
        stack=row.stack,
        services=services,
        is_template=row.spec.is_template,
        family=row.family,
    )


def without_data(row: F) -> F:
    """Return a copy of a config or secret without its content."""
    bare: Any = replace(row.spec, data=b"")
    return replace(row, spec=bare)


def list_files(view: View, kind: type[F], stack: str | None) -> list[F]:
    """Return configs or secrets sorted by name, optionally filtered by stack.

    Raises:
        CallError: The stack does not exist and no files were created for it.
    """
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


# ------------------------------------------------------------------------------------ helpers


def _create_file(
    tx: Transaction,
    kind: type[F],
    request: CreateConfigRequest | CreateSecretRequest,
    new_id: NewId,
) -> F:
    name = request.spec.name
    if request.stack or request.versioned:
        check_stack_name(request.stack, "stack")
    if request.versioned:
        existing = _reuse_identical(tx, kind, request)
        if existing is not None:
            return existing
        name = _free_name(tx, kind, name)
    elif tx.named(kind, name) is not None:
        raise already_exists(
            f"spec.name: a {KINDS[kind]} named {name!r} already exists and cannot be modified; "
            "choose another name",
            "spec.name",
        )
    make: Any = kind
    row: F = make(
        id=new_id(),
        name=name,
        spec=replace(request.spec, name=name),
        stack=request.stack,
        family=request.spec.name if request.versioned else "",
    )
    tx.create(row)
    return row


def _reuse_identical(
    tx: Transaction, kind: type[F], request: CreateConfigRequest | CreateSecretRequest
) -> F | None:
    """Return the latest version of a config or secret that has the same content, if any.

    Its labels are updated to match the request, since labels do not affect the services that use
    it.
    """
    matches = [
        row
        for row in tx.all(kind)
        if (row.stack, row.family) == (request.stack, request.spec.name)
        and row.spec.data == request.spec.data
        and row.spec.is_template == request.spec.is_template
    ]
    if not matches:
        return None
    latest = max(matches, key=lambda row: (row.created_at_ns, row.id))
    if latest.spec.labels == request.spec.labels:
        return latest
    spec: Any = replace(latest.spec, labels=request.spec.labels)
    relabeled = replace(latest, spec=spec)
    tx.update(relabeled)
    return relabeled


def _free_name(view: View, kind: type[F], name: str) -> str:
    """Return `name` if it is free, or else the first free name with a numeric suffix."""
    candidate, number = name, 1
    while view.named(kind, candidate) is not None:
        number += 1
        suffix = f"-{number}"
        candidate = name[: NAME_LIMIT - len(suffix)] + suffix
    return candidate


def _remove(tx: Transaction, kind: type[F], request: RemoveRequest) -> RemoveResponse:
    row = find(tx, kind, request.ref)
    reason = _find_removal_blocker(tx, row)
    if reason:
        raise failed_precondition(reason)
    tx.remove(kind, row.id)
    return RemoveResponse(id=row.id, name=row.name)


def _find_removal_blocker(view: View, row: Config | Secret) -> str:
    """Explain which services prevent the removal of a config or secret, or return ""."""
    return find_removal_blocker(
        view,
        f"{KINDS[type(row)]} {row.name!r}",
        lambda spec: any(use.id == row.id for _, use in revisions.files_of(spec)),
    )


def set_registry(tx: Transaction, request: SetRegistryRequest, new_id: NewId) -> RegistryView:
    """Store the credentials for a registry. Raise Rejected if the request is invalid."""
    check_registry(request)
    name = registry_name(request.name)
    old = tx.named(Registry, name)
    if old is None:
        row = Registry(
            id=RegistryId(new_id()),
            name=name,
            username=request.username,
            password=request.password,
            author=identify_caller(tx),
        )
        tx.create(row)
        return registry_view(row)
    row = replace(old, username=request.username, password=request.password)
    if row != old:
        tx.update(replace(row, author=identify_caller(tx)))
    return registry_view(row)


def remove_registry(tx: Transaction, request: RemoveRequest) -> RemoveResponse:
    """Remove the credentials for a registry."""
    row = find(tx, Registry, registry_name(request.ref) if request.ref else "")
    tx.remove(Registry, row.id)
    return RemoveResponse(id=row.id, name=row.name)


def registry_views(view: View) -> tuple[RegistryView, ...]:
    """Return all registry credentials without their passwords, sorted by name."""
    return tuple(map(registry_view, sorted(view.all(Registry), key=lambda row: row.name)))


def registry_view(row: Registry) -> RegistryView:
    """Convert registry credentials to a view, which omits the password."""
    return RegistryView(
        id=row.id,
        name=row.name,
        username=row.username,
        version=row.version,
        created_at_ns=row.created_at_ns,
        updated_at_ns=row.updated_at_ns,
    )


def _find_expired_content(view: View, stack: Stack) -> set[str]:
    """Return the IDs of the secrets with content that only revisions beyond the limit use.

    Every revision of a large directory is a full copy, so ten of them could exceed a deployer's
    quota and block the next deploy.

    The latest two complete revisions, and content that a service needs, are kept at any size.
    """
    kept: set[str] = set()
    expired: set[str] = set()
    size_bytes = complete = 0
    for revision in revisions_of(view, stack):
        mounts = (mount for spec in revision.spec.services for mount in spec.task.run.mounts)
        ids = {use.id for use in content_of(mounts)} - kept - expired
        size_bytes += sum(len(row.spec.data) for id_ in ids if (row := view.get(Secret, id_)))
        is_kept = complete < 2 or size_bytes <= HISTORY_LIMIT_BYTES
        (kept if is_kept else expired).update(ids)
        complete += revision.number <= stack.complete_revision and not revision.failure
    # The latest release can be undone, however old the revisions before it are.
    releases = sorted(view.releases_of(stack.id), key=lambda row: -row.position)
    needed = (row for row in releases if row.is_open or row.is_watched or row is releases[0])
    restorable = (spec for row in needed for spec in row.list_specs())
    specs = (*list_needed_specs(view), *stack.spec.services, *restorable) if expired else ()
    return expired - {use.id for spec in specs for _, use in files_of(spec)}
