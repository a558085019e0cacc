"""Checks what a service's spec asks for: admin-only options, host names, and the secrets, configs,
networks, images and volumes that it uses."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

from skep.domain.claims import ALL_HOSTS, hosts_of
from skep.domain.options.confinement import find_unsafe_process_target
from skep.domain.options.service import for_admins
from skep.domain.options.templates import may_become
from skep.domain.rows.images import Image, image_id, own_images
from skep.domain.rows.objects import (
    Cluster,
    Config,
    Network,
    Object,
    ProcessUse,
    Service,
    Volume,
)
from skep.domain.rows.people import User
from skep.domain.spec.preview import READ_ONLY
from skep.domain.spec.service import PROCESS, ServiceSpec
from skep.manager.authorization.core.ownership import (
    Owners,
    admin_volumes,
    denied,
    describe_limits,
    describe_row,
    describe_user,
    engine_volumes,
    named_volumes,
)
from skep.manager.authorization.core.previews.boundary import can_write
from skep.manager.services import revisions
from skep.manager.services.previews import is_offered
from skep.manager.services.revisions import same_tasks
from skep.manager.store.core.tables import KINDS, View


def check_spec(
    view: View, user: User, before: Object | None, after: Service, owners: Owners
) -> None:
    """Refuse a spec that uses more than the user has. What the service has already may stay as long
    as its tasks don't change."""
    old = before.spec if isinstance(before, Service) else None
    kept = set(_for_admins(view, old)) if old is not None and same_tasks(old, after.spec) else None
    allowed = (kept or set()) | _find_former_targets(view, before, after.spec)
    for field, what in _for_admins(view, after.spec):
        if (field, what) not in allowed:
            raise denied(
                f"spec.{field}: service {after.name!r} asks for {what}, which only admins may give "
                f"it, and not {describe_user(user)}"
            )
    if kept is not None:
        return
    _check_volume_names(view, user, after, owners)
    _check_reused_volumes(user, before, after, owners)
    for row in _used(view, user, after, owners):
        stack = owners.of(row)
        is_shared = stack == "" and isinstance(row, Config | Image | Network)
        if stack and _is_offered(view, after, stack, KINDS[type(row)], getattr(row, "name", "")):
            continue
        if not is_shared and (stack is None or not user.covers(stack)):
            raise denied(
                f"{describe_limits(user)}; service {after.name!r} uses {describe_row(row, stack)}"
            )


def check_hosts(user: User, before: Object | None, after: Service, owners: Owners) -> None:
    """Refuse host names that others' stacks have. Those that the service has already may stay: an
    admin may have let it share them."""
    if user.covers(""):
        return
    new = hosts_of(after.spec) - (hosts_of(before.spec) if isinstance(before, Service) else set())
    if ALL_HOSTS in new:
        raise denied(
            f"{describe_limits(user)}; service {after.name!r} asks for requests of all hosts"
        )
    for host in sorted(new):
        for other in owners.services_by_host.get(host, ()):
            stack = owners.of(other)
            if stack is None or not user.covers(stack):
                raise denied(
                    f"{describe_limits(user)}; service {after.name!r} asks for the host {host}, "
                    f"which {describe_row(other, stack)} has: use another name, or ask an admin"
                )


def given_by_admins(view: View, service_id: str, task_revision: int) -> str:
    """What only admins may give a task revision's tasks; "" if they have nothing of it."""
    spec = revisions.spec_of(view, service_id, task_revision)
    found = () if spec is None else _for_admins(view, spec)
    return next((what for field, what in found if field.startswith("task.")), "")


def process_use(view: View) -> ProcessUse:
    """Return who may run processes without a container in this cluster."""
    return next((row.processes for row in view.all(Cluster)), ProcessUse.DEPLOYERS)


def _for_admins(view: View, spec: ServiceSpec) -> Iterator[tuple[str, str]]:
    """The settings of a service that only admins may use: paths and descriptions."""
    yield from for_admins(spec)
    if spec.task.engine == PROCESS and process_use(view) is not ProcessUse.DEPLOYERS:
        yield "task.engine", "a process without a container"
    yield from _find_unsafe_targets(spec)


def _find_unsafe_targets(spec: ServiceSpec) -> Iterator[tuple[str, str]]:
    if spec.task.engine == PROCESS:
        for mount in spec.task.run.mounts:
            if what := find_unsafe_process_target(mount.target):
                yield "task.run.mounts", what


def _find_former_targets(
    view: View, before: Object | None, spec: ServiceSpec
) -> set[tuple[str, str]]:
    """The admin-only targets of a spec's volumes, if it returns the service to a revision that an
    admin or release 0.2.0 has stored. Nodes accept those."""
    targets = set(_find_unsafe_targets(spec))
    if not targets or not isinstance(before, Service):
        return set()
    rows = (row for row in view.revisions_of(before.id) if row.number <= before.revision)
    is_former = any(not row.is_confined and same_tasks(row.spec, spec) for row in rows)
    return targets if is_former else set()


def _is_offered(view: View, service: Service, owner: str, kind: str, name: str) -> bool:
    """Whether stack `owner` offers an object to the preview that `service` belongs to."""
    mounts = service.spec.task.run.mounts
    is_written = any(can_write(mount) and may_become(mount.source, name) for mount in mounts)
    suffix = READ_ONLY if kind == "volume" and not is_written else ""
    return is_offered(view, service, owner, f"{kind}:{name}{suffix}")


def _used(view: View, user: User, of: Service, owners: Owners) -> Iterator[Object]:
    """The configs, secrets, networks, images and volumes that a service's tasks use. Templates
    are compared only with volumes that are not the user's, of which few have the same prefix."""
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
    for source in _volumes(of, owners.of(of)):
        if "{{" in source:
            start = source.partition("{{")[0].rstrip()
            yield from (
                volume
                for volume in owners.list_foreign_volumes(user)
                if volume.name.startswith(start) and may_become(source, volume.name)
            )
        elif (named := view.named(Volume, source)) is not None:
            yield named


def _volumes(of: Service, stack: str | None) -> list[str]:
    """The names of a service's volumes, which may contain templates whose values aren't known
    here."""
    return [name for name, _ in named_volumes(of, stack)]


def _check_reused_volumes(
    user: User, before: Object | None, after: Service, owners: Owners
) -> None:
    """Reject the name of a volume that a service defines with options for admins: a container
    engine reuses the existing volume. Agents have the last word, since only they know all."""
    names = [name for name, _ in engine_volumes(after, owners.of(after))]
    if not names:
        return
    former = dict(admin_volumes(before, owners.of(before))) if isinstance(before, Service) else {}
    for name in names:
        if what := former.get(name) or owners.admin_volumes.get(name):
            raise denied(
                f"spec.task.run.mounts: volume {name!r} of service {after.name!r} was defined with "
                f"{what}, which only admins may use, and not {describe_user(user)}; use a volume "
                "with another name"
            )


def _check_volume_names(view: View, user: User, of: Service, owners: Owners) -> None:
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
            raise denied(f"{describe_limits(user)}; {why}: begin its name with '{own}_'")
