"""Rejects writes that would break a preview's isolation.

The check inspects the rows that a transaction wrote, so it covers every API call. A deploy writes
all of its specs before deferring any of them, so deferred writes are checked too.

A stack can share only its own resources with its previews. Access to anything else must be granted
by an admin.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterator
from typing import NamedTuple

from skep.domain.base import ServiceId, replace
from skep.domain.claims import ALL_HOSTS, hosts_of
from skep.domain.groups import owner_in
from skep.domain.options.confinement import find_unsafe_mount, find_unsafe_process_user
from skep.domain.options.previews import find_restricted_options
from skep.domain.options.templates import may_expand_to
from skep.domain.rows.images import builtin_images
from skep.domain.rows.objects import Config, Network, Object, Secret, Service, Volume
from skep.domain.rows.stacks import Stack
from skep.domain.rows.users import User
from skep.domain.spec.preview import READ_ONLY, SCHEDULES, is_allowed
from skep.domain.spec.service import PROCESS, Resources, ServiceSpec
from skep.domain.spec.storage import Mount, MountKind
from skep.errors import CallError, Code
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.tables import KINDS, View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.services.previews import find_offers
from skep.manager.orchestration.services.revisions import files_of, stack_name
from skep.manager.workloads.authorization.core.ownership import Owners
from skep.manager.workloads.authorization.core.previews import labels
from skep.manager.workloads.authorization.core.previews.boundary import (
    PROCESSES,
    RESERVATIONS,
    Boundary,
)
from skep.manager.workloads.authorization.core.restrictions import list_restricted_volumes
from skep.manager.workloads.images.core.copies import stack_of

# Keeps the error readable, and far below gRPC's limit for a status message.
SHOWN_LIMIT = 12


class Access(NamedTuple):
    """A preview's access to an external resource, and the allowance required for it."""

    allowance: str
    description: str


def check_writes(tx: Transaction, user: User | None = None) -> None:
    """Reject a transaction that grants a preview unapproved access to external resources.

    A preview deploy is checked in full. Other writes may preserve an object's existing access, so a
    running preview can still be scaled, restarted and rolled back. `user` is the transaction's
    author, if the author is a limited user.

    Raises:
        CallError: A required allowance is missing (the message names it), or the author is not
            permitted to grant it.
    """
    boundaries: dict[str, Boundary] = {}
    denied: dict[str, list[Access]] = {}
    for before, after in tx.rows():
        if user is not None and isinstance(after, Stack):
            check_offers(user, before, after)
        stack = _find_preview(tx, after)
        if after is None or stack is None:
            continue
        if isinstance(after, Service) and after.one_off is not None:
            # A run may use whatever its service has been admitted with.
            before = before or tx.get(Service, after.one_off.origin.service_id)
        if stack.name not in boundaries:
            boundaries[stack.name] = Boundary(tx, stack.name, stack.preview)
        boundary = boundaries[stack.name]
        _check_restricted_data(tx, before, after)
        for access in _find_new_access(boundary, before, after):
            if not boundary.allows(access.allowance):
                denied.setdefault(stack.name, []).append(access)
            else:
                _check_owner(boundary, access, user)
    for name, accesses in denied.items():
        raise failed_precondition(_explain(boundaries[name], list(dict.fromkeys(accesses))))


def _check_restricted_data(view: View, before: Object | None, after: Object) -> None:
    """Reject a new mount of restricted data. No allowance helps, because deployers can offer it."""
    owners = Owners(view)

    def list_volumes(row: Object | None) -> set[str]:
        services = [row] if isinstance(row, Service) else []
        if isinstance(row, Stack):
            services += (
                Service(id=ServiceId(""), name=spec.name, spec=spec, stack_id=row.id)
                for spec in row.spec.services
            )
        return {
            volume.name for item in services for volume in list_restricted_volumes(owners, item)
        }

    if (names := list_volumes(after)) and (names := names - list_volumes(before)):
        raise CallError(
            Code.PERMISSION_DENIED,
            f"previews cannot mount volume {min(names)!r}, because its data comes from a volume or "
            "service that deployers could not have deployed; remove the mount from the preview",
        )


def _check_owner(boundary: Boundary, access: Access, user: User | None) -> None:
    if owner := _find_denying_owner(boundary, access.allowance, is_admin=user is None):
        allowance = shlex.quote(access.allowance[:200])
        raise CallError(
            Code.PERMISSION_DENIED,
            f"{access.description[:300]}, which stack {owner!r} has not offered to preview "
            f"{boundary.name!r}. A stack can offer {allowance} to its own previews in "
            "'x-previews.allow', if they are deployed with its name on the command line; otherwise "
            "only an admin can pass --allow for it",
        )


def _find_preview(view: View, row: Object | None) -> Stack | None:
    """Return the preview that a row belongs to, if any."""
    match row:
        case Stack():
            name = row.name
        case Service() | Network():
            name = stack_name(view, row)
        case Secret():
            name = row.stack
        case _:
            return None
    stack = view.named(Stack, name) if name else None
    return stack if stack is not None and stack.expires_at_ns is not None else None


def _find_new_access(boundary: Boundary, before: Object | None, after: Object) -> Iterator[Access]:
    if isinstance(after, Stack):
        old = (before.expires_at_ns, before.preview) if isinstance(before, Stack) else None
        if old != (after.expires_at_ns, after.preview):
            for spec in after.spec.services:
                yield from _find_service_access(boundary, spec)
            # Clients create a stack's secrets before the stack.
            for secret in boundary.view.all(Secret):
                if secret.stack == after.name:
                    yield from _find_access(boundary, secret)
        return
    if getattr(before, "spec", None) == getattr(after, "spec", None):
        return
    existing = set(_find_access(boundary, before))
    if isinstance(after, Service) and after.one_off is not None:
        after = replace(after, spec=replace(after.spec, name=after.one_off.origin.service_name))
    yield from (access for access in _find_access(boundary, after) if access not in existing)


def _find_access(boundary: Boundary, row: Object | None) -> Iterator[Access]:
    if isinstance(row, Service):
        yield from _find_service_access(boundary, row.spec)
    if isinstance(row, Network):
        if not row.name.startswith(boundary.prefix):
            yield Access(f"name:{row.name}", f"network {row.name!r} {_misnamed(boundary)}")
        if row.spec.subnet:
            yield Access("option:ipam", f"network {row.name!r} has a fixed subnet")
    if isinstance(row, Network | Secret):
        for key, value in row.spec.labels:
            if labels.is_reserved(boundary.name, key, value):
                subject = f"{KINDS[type(row)]} {row.name!r}"
                yield Access(f"label:{key}", f"{subject} has the label {key!r}")


def _find_service_access(boundary: Boundary, spec: ServiceSpec) -> Iterator[Access]:
    """Yield all of a service's accesses to external resources, allowed or not."""
    for find in (_find_in_networks, _find_in_storage, _find_in_routing, _find_in_options):
        for allowance, description in find(boundary, spec):
            yield Access(allowance, f"service {spec.name!r} {description}")


def _find_in_networks(boundary: Boundary, spec: ServiceSpec) -> Iterator[tuple[str, str]]:
    if not spec.name.startswith(boundary.prefix):
        yield f"name:{spec.name}", _misnamed(boundary)
    container = spec.task.run.container
    if (mode := container.network_mode) not in ("", "none") and not owner_in(mode):
        yield "option:network_mode", f"uses the node's {mode!r} network"
    for use in spec.task.networks:
        if boundary.owns_network(use.network):
            continue
        where = f"the external network {use.network!r}"
        yield f"network:{use.network}", f"joins {where}"
        if use.address:
            yield f"alias:{use.address}", f"has the address {use.address} on {where}"
        for alias in use.aliases:
            yield f"alias:{alias}", f"has the alias {alias!r} on {where}"
        if not boundary.owns_hostname(hostname := container.hostname):
            yield f"alias:{hostname}", f"has the hostname {hostname!r} on {where}"


def _find_in_storage(boundary: Boundary, spec: ServiceSpec) -> Iterator[tuple[str, str]]:
    for mount in spec.task.run.mounts:
        if allowance := boundary.find_mount_allowance(spec, mount):
            yield allowance, f"mounts {describe_source(mount, allowance)}"
        if mount.kind is MountKind.TMPFS and (options := find_unsafe_mount(mount)):
            yield "option:tmpfs", f"uses {options}"
    for image in builtin_images(spec):
        if stack_of(image.repository) not in ("", boundary.name):
            yield f"image:{image.repository}", f"uses another stack's image {image.repository!r}"
    for kind, use in files_of(spec):
        file: Config | Secret | None = boundary.view.get(kind, use.id)
        if file is not None and file.stack != boundary.name:
            yield f"{KINDS[kind]}:{use.name}", f"uses the external {KINDS[kind]} {use.name!r}"


def describe_source(mount: Mount, allowance: str) -> str:
    """Describe a mount source that requires `allowance`, for use in messages."""
    if mount.kind is MountKind.BIND:
        return f"the host path {mount.source}"
    if allowance.startswith("volume:"):
        return f"the external volume {mount.source!r}"
    return f"the storage {allowance.partition(':')[2]!r} of volume {mount.source or mount.target!r}"


def _find_in_routing(boundary: Boundary, spec: ServiceSpec) -> Iterator[tuple[str, str]]:
    for port in spec.ports:
        if port.published is not None:
            yield f"port:{port.published}", f"publishes the fixed port {port.published}"
    for host in sorted(hosts_of(spec)):
        if host == ALL_HOSTS:
            yield "host:*", "has a Traefik rule without Host(), which matches production's requests"
        elif not boundary.owns_host(host):
            yield f"host:{host}", f"serves the host {host}, which is not exclusive to the preview"
    for key, value in spec.labels:
        if labels.reaches_outside(boundary.name, key, value):
            yield f"label:{key}", f"has the label {key!r}"
    for key, value in spec.task.run.container.labels:
        if labels.is_traefik(key) or labels.is_reserved(boundary.name, key, value):
            yield f"label:{key}", f"has the container label {key!r}"


def _find_in_options(boundary: Boundary, spec: ServiceSpec) -> Iterator[tuple[str, str]]:
    if spec.task.engine == PROCESS and not boundary.runs_processes_by_default:
        yield PROCESSES, "runs directly on the node, without a container"
    # A process that specifies no user runs as its stack's user.
    if spec.task.run.user and find_unsafe_process_user(spec.task):
        yield "option:user", f"runs as the node's user {spec.task.run.user!r}"
    if spec.task.reservations != Resources():
        yield RESERVATIONS, "reserves resources that production may need"
    for key, description in find_restricted_options(spec):
        yield f"option:{key}", f"uses {description}"


def _misnamed(boundary: Boundary) -> str:
    return f"has a name that does not start with {boundary.prefix!r}"


def _explain(boundary: Boundary, denied: list[Access]) -> str:
    shown = denied[:SHOWN_LIMIT]
    problems = "; ".join(access.description[:300] for access in shown)
    if len(denied) > len(shown):
        problems += f"; and {len(denied) - len(shown)} more"
    allowances = dict.fromkeys(access.allowance[:200] for access in shown)
    flags = " ".join(f"--allow {shlex.quote(allowance)}" for allowance in allowances)
    message = (
        f"preview {boundary.name!r} could affect production: {problems}. Remove this from the "
        f"preview, or opt in by deploying the preview with {flags}"
    )
    if boundary.preview is None:
        return message
    message += f", or by deploying stack {boundary.preview.stack!r} with 'x-previews.allow'"
    if boundary.preview.is_stack_inferred:
        message += " and passing the stack's name on the command line when you deploy the preview"
    return message


def _find_denying_owner(boundary: Boundary, needed: str, *, is_admin: bool) -> str:
    """Return the stack that owns the `needed` resource if it has not shared it, or "".

    An allowance granted by an admin does not require the owner's consent.
    """
    preview = boundary.preview
    if preview is None or (is_admin and is_allowed(needed, preview.allow)):
        return ""
    owners = _find_owners(boundary.view, needed) - {"", boundary.name}
    if is_allowed(needed, find_offers(boundary.view, preview)):
        owners.discard(preview.stack)
    return min(owners, default="")


def _find_owners(view: View, needed: str) -> set[str]:
    kind, _, name = needed.partition(":")
    if kind == "image":
        return {stack_of(name)}
    if kind == "network":
        network = view.named(Network, name)
        return set() if network is None else {stack_name(view, network)}
    if kind in ("config", "secret"):
        file = view.named(Config, name) if kind == "config" else view.named(Secret, name)
        return set() if file is None else {file.stack}
    if kind != "volume":
        return set()
    source = name.removesuffix(READ_ONLY)
    owners = {volume.stack for volume in view.all(Volume) if may_expand_to(source, volume.name)}
    # A name with a stack's prefix belongs to that stack, even before the volume exists.
    stacks = (stack.name for stack in view.all(Stack))
    return owners | {
        stack for stack in stacks if may_expand_to(source, f"{stack}_", is_prefix=True)
    }


def check_offers(user: User, before: Object | None, after: Stack) -> None:
    """Prevent limited users from granting previews more access than they have themselves.

    Otherwise, the allowance would take effect as soon as an admin deployed a preview.

    Raises:
        CallError: Only an admin may share the resource.
    """
    existing = before.spec.preview_allow if isinstance(before, Stack) else ()
    for offer in after.spec.preview_allow:
        kind, _, name = offer.partition(":")
        is_own = name.startswith(f"{after.name}_") and "{{" not in name
        if not (
            offer in (*existing, SCHEDULES, RESERVATIONS)
            or kind in ("alias", "config", "image", "network")
            or (kind in ("secret", "volume") and (is_own or user.covers("")))
        ):
            raise CallError(
                Code.PERMISSION_DENIED,
                f"x-previews.allow: only admins may offer {offer[:200]!r} to the previews of stack "
                f"{after.name!r}, not {user.role.value} {user.id}; remove it, or ask an admin to "
                "deploy the stack once",
            )
