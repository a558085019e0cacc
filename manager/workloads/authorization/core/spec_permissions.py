"""Authorizes the contents of a service spec.

This covers admin-only options, hostnames, and the secrets, configs, networks, images and volumes
that the service uses.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

from skep.domain.claims import ALL_HOSTS, hosts_of
from skep.domain.options.confinement import find_unsafe_process_target
from skep.domain.options.service import iter_admin_only_settings
from skep.domain.options.templates import may_expand_to
from skep.domain.rows.images import Image, builtin_images, image_id
from skep.domain.rows.objects import (
    Cluster,
    Config,
    Network,
    Object,
    ProcessPolicy,
    Service,
    Volume,
)
from skep.domain.rows.users import User
from skep.domain.spec.preview import READ_ONLY
from skep.domain.spec.service import PROCESS, ServiceSpec
from skep.manager.database.store.core.tables import KINDS, View
from skep.manager.orchestration.services import revisions
from skep.manager.orchestration.services.previews import is_offered
from skep.manager.orchestration.services.revisions import same_tasks
from skep.manager.workloads.authorization.core.ownership import (
    Owners,
    admin_volumes,
    denied,
    describe_limits,
    describe_row,
    describe_user,
    engine_volumes,
    named_volumes,
)
from skep.manager.workloads.authorization.core.previews.boundary import can_write


def check_spec(
    view: View, user: User, before: Object | None, after: Service, owners: Owners
) -> None:
    """Reject a spec that uses options or objects that the user has no permission for.

    A service may keep what it already uses as long as its tasks do not change.
    """
    old = before.spec if isinstance(before, Service) else None
    existing = (
        set(_admin_options(view, old)) if old is not None and same_tasks(old, after.spec) else None
    )
    allowed = (existing or set()) | _find_former_targets(view, before, after.spec)
    for field, description in _admin_options(view, after.spec):
        if (field, description) not in allowed:
            raise denied(
                f"service {after.name!r} requests {description}, which only admins "
                f"may use, not {describe_user(user)}",
                f"spec.{field}",
            )
    if existing is not None:
        return
    _check_volume_names(view, user, after, owners)
    _check_reused_volumes(user, before, after, owners)
    for row in _used_objects(view, user, after, owners):
        stack = owners.stack_of(row)
        is_shared = stack == "" and isinstance(row, Config | Image | Network)
        if stack and _is_offered(view, after, stack, KINDS[type(row)], getattr(row, "name", "")):
            continue
        if not is_shared and (stack is None or not user.covers(stack)):
            raise denied(
                f"{describe_limits(user)}; service {after.name!r} uses {describe_row(row, stack)}"
            )


def check_hosts(user: User, before: Object | None, after: Service, owners: Owners) -> None:
    """Reject hostnames that are in use by other users' stacks.

    A service may keep its existing hostnames, because an admin may have allowed it to share them.
    """
    if user.covers(""):
        return
    new = hosts_of(after.spec) - (hosts_of(before.spec) if isinstance(before, Service) else set())
    if ALL_HOSTS in new:
        raise denied(
            f"{describe_limits(user)}; service {after.name!r} has a route that matches all hosts"
        )
    for host in sorted(new):
        for service in owners.services_by_host.get(host, ()):
            stack = owners.stack_of(service)
            if stack is None or not user.covers(stack):
                raise denied(
                    f"{describe_limits(user)}; service {after.name!r} requests the host {host}, "
                    f"which is in use by {describe_row(service, stack)}: use another name or ask "
                    "an admin"
                )


def find_admin_option(view: View, service_id: str, task_revision: int) -> str:
    """Describe the first admin-only option in a task revision, or return "" if it has none."""
    spec = revisions.spec_of(view, service_id, task_revision)
    options = () if spec is None else _admin_options(view, spec)
    return next((description for field, description in options if field.startswith("task.")), "")


def process_use(view: View) -> ProcessPolicy:
    """Return who may run processes without a container in this cluster."""
    return next((row.processes for row in view.all(Cluster)), ProcessPolicy.DEPLOYERS)


def _admin_options(view: View, spec: ServiceSpec) -> Iterator[tuple[str, str]]:
    """Yield the field path and description of each admin-only option in a spec."""
    yield from iter_admin_only_settings(spec)
    if spec.task.engine == PROCESS and process_use(view) is not ProcessPolicy.DEPLOYERS:
        yield "task.engine", "a process without a container"
    yield from _find_unsafe_targets(spec)


def _find_unsafe_targets(spec: ServiceSpec) -> Iterator[tuple[str, str]]:
    if spec.task.engine == PROCESS:
        for mount in spec.task.run.mounts:
            if description := find_unsafe_process_target(mount.target):
                yield "task.run.mounts", description


def _find_former_targets(
    view: View, before: Object | None, spec: ServiceSpec
) -> set[tuple[str, str]]:
    """Return the admin-only volume targets that are permitted as part of a rollback.

    This applies if the spec restores a revision stored by an admin. Nodes accept such revisions.
    """
    targets = set(_find_unsafe_targets(spec))
    if not targets or not isinstance(before, Service):
        return set()
    rows = (row for row in view.revisions_of(before.id) if row.number <= before.revision)
    is_former = any(row.principal.is_admin and same_tasks(row.spec, spec) for row in rows)
    return targets if is_former else set()


def _is_offered(view: View, service: Service, owner: str, kind: str, name: str) -> bool:
    """Return whether stack `owner` shares an object with the preview that contains `service`."""
    mounts = service.spec.task.run.mounts
    is_written = any(can_write(mount) and may_expand_to(mount.source, name) for mount in mounts)
    suffix = READ_ONLY if kind == "volume" and not is_written else ""
    return is_offered(view, service, owner, f"{kind}:{name}{suffix}")


def _used_objects(view: View, user: User, service: Service, owners: Owners) -> Iterator[Object]:
    """Yield the configs, secrets, networks, images and volumes used by a service's tasks.

    To limit the cost, templated volume names are matched only against other users' volumes with the
    same prefix.
    """
    spec = service.spec
    for kind, use in revisions.files_of(spec):
        file: Any = view.get(kind, use.id)
        if file is not None:
            yield file
    networks: Iterable[Network | None] = (
        view.named(Network, use.network) for use in spec.task.networks
    )
    yield from (network for network in networks if network is not None)
    images = (
        view.get(Image, image_id(own_image.repository, own_image.digest))
        for own_image in builtin_images(spec)
    )
    yield from (image for image in images if image is not None)
    for source in _volume_names(service, owners.stack_of(service)):
        if "{{" in source:
            prefix = source.partition("{{")[0].rstrip()
            yield from (
                volume
                for volume in owners.list_foreign_volumes(user)
                if volume.name.startswith(prefix) and may_expand_to(source, volume.name)
            )
        elif (named := view.named(Volume, source)) is not None:
            yield named


def _volume_names(service: Service, stack: str | None) -> list[str]:
    """Return the names of a service's volumes. They may contain unexpanded templates."""
    return [name for name, _ in named_volumes(service, stack)]


def _check_reused_volumes(
    user: User, before: Object | None, after: Service, owners: Owners
) -> None:
    """Reject a volume name that any service defines with admin-only options.

    The container engine would reuse the existing volume. Agents make the final check, because only
    agents can list every volume.
    """
    names = [name for name, _ in engine_volumes(after, owners.stack_of(after))]
    if not names:
        return
    former = (
        dict(admin_volumes(before, owners.stack_of(before))) if isinstance(before, Service) else {}
    )
    for name in names:
        if description := former.get(name) or owners.admin_volumes.get(name):
            raise denied(
                f"volume {name!r} of service {after.name!r} was defined "
                f"with {description}, which only admins may use, not {describe_user(user)}; use a "
                "different volume name",
                "spec.task.run.mounts",
            )


def _check_volume_names(view: View, user: User, service: Service, owners: Owners) -> None:
    """Reject volumes of unknown ownership: unregistered volumes without the stack's prefix.

    Nodes keep the data of removed stacks, and may have volumes that the cluster does not manage.
    """
    if user.covers(""):
        return
    own_stack = owners.stack_of(service)
    for source in _volume_names(service, own_stack):
        reason = ""
        if stack := owners.find_foreign_stack(source, own_stack, user):
            if "{{" not in source and _is_offered(view, service, stack, "volume", source):
                continue
            reason = f"volume {source!r} of service {service.name!r} may belong to stack {stack!r}"
        elif not source.startswith(f"{own_stack}_") and view.named(Volume, source) is None:
            reason = (
                f"volume {source!r} of service {service.name!r} may already contain other users' "
                "data"
            )
        if reason:
            raise denied(
                f"{describe_limits(user)}; {reason}: use a name that starts with '{own_stack}_'"
            )
