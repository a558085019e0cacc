"""Answers one question: could this user have deployed this spec?

`list_restrictions` is the only place that decides it. `permissions` applies the answer to a new
spec, and `locks` to the services that a stack already has.

Hostnames and published ports are not restrictions. Once a service has them, its deployers may keep
them in any spec.
"""

from __future__ import annotations

import functools
from collections.abc import Iterator
from itertools import islice
from typing import Any, NamedTuple

from skep.domain.devices import list_needs
from skep.domain.options.confinement import find_unsafe_process_target
from skep.domain.options.service import iter_admin_only_settings
from skep.domain.options.templates import may_expand_to
from skep.domain.principal import ADMIN_ONLY, DataRestriction
from skep.domain.rows.images import builtin_images
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Cluster, Config, Network, ProcessPolicy, Service, Volume
from skep.domain.rows.users import User
from skep.domain.spec.preview import READ_ONLY
from skep.domain.spec.service import PROCESS, ServiceSpec
from skep.domain.spec.stacklabel import STACK_LABEL
from skep.manager.database.store.core.tables import KINDS, View
from skep.manager.orchestration.services.previews import is_offered
from skep.manager.orchestration.services.revisions import files_of
from skep.manager.workloads.authorization.core.ownership import (
    Owners,
    describe_limits,
    describe_object,
    describe_user,
    engine_volumes,
    named_volumes,
    stack_deployer,
)
from skep.manager.workloads.authorization.core.previews.boundary import can_write
from skep.manager.workloads.images.core.copies import stack_of

# Every response to a deployer depends on the locks, and so on the specs of the stacks in it.
_CACHED_SPECS = 2048


class Restriction(NamedTuple):
    """A part of a spec that a user may not deploy."""

    description: str
    """A noun phrase, such as "secret 'key' of stack 'bank'"."""
    message: str
    """The error for a user who tries to deploy it."""
    field: str = ""
    data: DataRestriction = ADMIN_ONLY
    """Who may read the data that a service with this part provides."""


def list_restrictions(owners: Owners, user: User, service: Service) -> Iterator[Restriction]:
    """Yield everything in `service.spec` that the user may not deploy.

    This covers admin-only options, and the volumes, secrets, configs, networks and images that the
    spec uses. Registry credentials follow from the service's stack, which the caller must check.
    """
    for field, description in _list_admin_options(owners.before, service.spec):
        message = (
            f"service {service.name!r} requests {description}, which only admins may use, not "
            f"{describe_user(user)}"
        )
        yield Restriction(description, message, f"spec.{field}")
    yield from _list_foreign_volumes(owners, user, service)
    yield from _list_admin_volumes(owners, user, service)
    yield from list_data_restrictions(owners, user, service)
    for kind, name, stack in _list_used_objects(owners, service):
        is_shared = stack == "" and kind != "secret"
        if not is_shared and not _may_use(owners, user, service, stack, f"{kind}:{name}"):
            description = describe_object(kind, name, stack)
            message = f"{describe_limits(user)}; service {service.name!r} uses {description}"
            if stack == "" and (own := owners.stack_of(service)):
                message += (
                    ": define it in the stack file, or create one for this stack: skep secret "
                    f"create --label {STACK_LABEL}={own} {own}_NAME FILE"
                )
            data = ADMIN_ONLY if stack is None else DataRestriction(stacks=(stack,))
            yield Restriction(description, message, data=data)


def list_lenders(owners: Owners, service: Service) -> set[str]:
    """Return the other stacks whose secrets, configs or volumes a spec uses without an offer."""
    user = stack_deployer(owners.stack_of(service) or "")
    stacks = {
        stack
        for kind, name, stack in _list_used_objects(owners, service)
        if kind in ("config", "secret")
        if not _may_use(owners, user, service, stack, f"{kind}:{name}")
    }
    for source, _ in named_volumes(service, owners.stack_of(service)):
        stacks.update(stack for stack, _ in _list_volume_problems(owners, user, service, source))
    return {stack for stack in stacks if stack}


def process_use(view: View) -> ProcessPolicy:
    """Return who may run processes without a container in this cluster."""
    return next((row.processes for row in view.all(Cluster)), ProcessPolicy.DEPLOYERS)


def _list_unsafe_targets(spec: ServiceSpec) -> Iterator[tuple[str, str]]:
    """Yield the field path and description of each admin-only mount target of a process."""
    if spec.task.engine == PROCESS:
        for mount in spec.task.run.mounts:
            if description := find_unsafe_process_target(mount.target):
                yield "task.run.mounts", description


@functools.lru_cache(maxsize=_CACHED_SPECS)
def _list_admin_settings(spec: ServiceSpec) -> tuple[tuple[str, str], ...]:
    return tuple(iter_admin_only_settings(spec))


def _list_admin_options(view: View, spec: ServiceSpec) -> Iterator[tuple[str, str]]:
    yield from _list_admin_settings(spec)
    if spec.task.engine == PROCESS and process_use(view) is not ProcessPolicy.DEPLOYERS:
        yield "task.engine", "a process without a container"
    yield from _list_unsafe_targets(spec)
    yield from _list_admin_devices(view, spec)


def _list_admin_devices(view: View, spec: ServiceSpec) -> Iterator[tuple[str, str]]:
    """Yield the requested kinds of devices that give access to a node's files."""
    needs = [need for need in list_needs(spec.task.run.container) if need.is_grantable]
    inventories = (node.description.inventory for node in (view.all(Node) if needs else ()))
    kinds = {
        device.kind
        for inventory in inventories
        if any(device.is_admin_only for device in inventory.devices)
        for need in needs
        for device in need.list_candidates(inventory)
        if device.is_admin_only
    }
    for kind in sorted(kinds):
        yield "task.run.container.device_requests", f"host paths through the device {kind}"


def _list_used_objects(owners: Owners, service: Service) -> Iterator[tuple[str, str, str | None]]:
    """Yield the kind, name and stack of each config, secret, network and image.

    A row that only the transaction has is authorized as a new row. Unlike a volume, it cannot stand
    for something that already exists.
    """
    spec, own_stack = service.spec, owners.stack_of(service)
    for kind, use in files_of(spec):
        file: Any = owners.before.get(kind, use.id) or owners.after.get(kind, use.id)
        if file is not None:
            yield KINDS[kind], file.name, owners.stack_of(file)
        elif kind is not Config:
            # Tasks that are stopping still have a secret that was removed.
            stack = own_stack if use.name.startswith(f"{own_stack}_") else ""
            yield KINDS[kind], use.name, stack
    for name in (use.network for use in spec.task.networks):
        if network := owners.before.named(Network, name) or owners.after.named(Network, name):
            yield "network", name, owners.stack_of(network)
    for image in builtin_images(spec):
        yield "image", image.repository, stack_of(image.repository)


def _may_use(owners: Owners, user: User, service: Service, stack: str | None, needed: str) -> bool:
    """Return whether an object is in the user's stacks, or is offered to the service's preview."""
    if stack is None:
        return False
    if user.covers(stack):
        return True
    return bool(stack) and is_offered(owners.after, owners.stack_of(service) or "", stack, needed)


def _list_foreign_volumes(owners: Owners, user: User, service: Service) -> Iterator[Restriction]:
    """Yield the volumes that belong to other stacks, or that may contain anyone's data.

    Nodes keep the data of removed stacks, and may have volumes that the cluster does not manage.
    """
    if user.covers(""):
        return
    own_stack = owners.stack_of(service)
    for source, _ in named_volumes(service, own_stack):
        for _, problem in islice(_list_volume_problems(owners, user, service, source), 1):
            message = (
                f"{describe_limits(user)}; volume {source!r} of service {service.name!r} "
                f"{problem}: use a name that starts with '{own_stack}_'"
            )
            row = owners.before.named(Volume, source)
            is_settled = row is not None and source.startswith(f"{row.stack}_")
            data = DataRestriction(stacks=(row.stack if row and is_settled else "",))
            description = f"volume {source!r}, which {problem}"
            yield Restriction(description, message, data=data)


def _list_volume_problems(
    owners: Owners, user: User, service: Service, source: str
) -> Iterator[tuple[str, str]]:
    """Yield each stack that keeps a user from mounting a volume, or "", with the reason."""

    def may_use(stack: str, name: str) -> bool:
        mounts = service.spec.task.run.mounts
        is_written = any(can_write(mount) and may_expand_to(mount.source, name) for mount in mounts)
        needed = f"volume:{name}{'' if is_written else READ_ONLY}"
        return _may_use(owners, user, service, stack, needed)

    own_stack, is_literal = owners.stack_of(service), "{{" not in source
    is_named = source.startswith(f"{own_stack}_")
    row = owners.before.named(Volume, source)
    # A stack that appears later does not take over the volumes that have its prefix.
    is_settled = row is not None and source.startswith(f"{row.stack}_")
    stack = "" if is_settled else owners.find_foreign_stack(source, own_stack, user)
    if stack and not (is_literal and may_use(stack, source)):
        yield stack, f"may belong to stack {stack!r}"
    if row is None and not is_named and not stack:
        yield "", "may already contain other users' data"
    rows = [] if row is None else [row]
    if not is_literal:
        rows = list(owners.list_foreign_volumes(source, user))
    for row in rows:
        if not user.covers(row.stack) and not may_use(row.stack, row.name):
            yield row.stack, f"belongs to {f'stack {row.stack!r}' if row.stack else 'no stack'}"


def _list_admin_volumes(owners: Owners, user: User, service: Service) -> Iterator[Restriction]:
    """Yield the volumes that are backed by something that only admins may use.

    The container engine reuses an existing volume, whatever options a mount has. Agents make the
    final check, because only agents can list every volume.
    """
    for name, _ in engine_volumes(service, owners.stack_of(service)):
        if backing := owners.find_admin_backing(name):
            message = (
                f"volume {name!r} of service {service.name!r} was defined with {backing}, which "
                f"only admins may use, not {describe_user(user)}; use a different volume name"
            )
            description = f"volume {name!r}, which was defined with {backing}"
            yield Restriction(description, message, "spec.task.run.mounts")


def list_restricted_volumes(owners: Owners, service: Service) -> Iterator[Volume]:
    """Yield the volumes with a `Volume.restriction` that a service's tasks may mount."""
    for source, _ in named_volumes(service, owners.stack_of(service)):
        if "{{" in source:
            yield from (row for row in owners.restricted_volumes if may_expand_to(source, row.name))
        elif (row := owners.before.named(Volume, source)) and row.restriction:
            yield row


def list_data_restrictions(owners: Owners, user: User, service: Service) -> Iterator[Restriction]:
    """Yield the part of `list_restrictions` that is due to the data in a service's volumes."""
    for row in list_restricted_volumes(owners, service):
        if row.restriction is not None and not row.restriction.allows(user.covers):
            description = f"volume {row.name!r}, which only {row.restriction.audience} may use"
            message = f"service {service.name!r} mounts {description}; use a different volume name"
            field = "spec.task.run.mounts"
            yield Restriction(description, message, field, row.restriction)
