"""Rejects a deploy that would replace the previous release's content with nothing.

Compose accepts a missing read-only directory and an empty secret, and so does Skep. If there was
content before, the likely cause is an incomplete checkout, a typo, a script that failed, or a
file system that is not mounted, which leaves an empty directory.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

from skep.domain.bundles import EMPTY_DIGEST
from skep.domain.checks.container import file_target
from skep.domain.project import display
from skep.domain.rows.objects import Config, Secret, Service
from skep.domain.rows.stacks import Stack
from skep.domain.spec.service import ServiceSpec
from skep.domain.spec.storage import LocalPath, LocalPathState, Mount, MountKind
from skep.domain.storage import normalize_path
from skep.manager.database.rpc.errors import missing_content
from skep.manager.database.store.core import rejections
from skep.manager.database.store.core.tables import KINDS, View
from skep.manager.workloads.mounts.core import stored_content
from skep.manager.workloads.resources.core.stack_revisions import revisions_of

_EMPTY = {LocalPathState.MISSING: "does not exist", LocalPathState.EMPTY: "is empty"}


def reject_emptied(
    view: View, stack: Stack | None, specs: Mapping[str, ServiceSpec], paths: Sequence[LocalPath]
) -> None:
    """Raise CallError if an empty or missing directory, config or secret would replace content.

    `stack` is None if there is no release to compare with. `specs` is keyed by field path in the
    request. Call this before they are written.
    """
    if stack is None:
        return
    emptied = {local.path: local.state for local in paths if local.state in _EMPTY}
    for field, spec in specs.items():
        for index, mount in enumerate(spec.task.run.mounts):
            path = mount.project.path if mount.project and mount.kind is MountKind.TMPFS else ""
            if emptied.get(path) is LocalPathState.EMPTY and _has_nested_mount(spec, mount):
                continue  # What that mount covers is not shipped, and may be all that there is.
            if path in emptied and _had_content(view, stack, spec.name, mount):
                at = f"{field}.task.run.mounts[{index}]"
                rejections.reject(
                    view,
                    missing_content(
                        f"{at}: {display(path)} {_EMPTY[emptied[path]]}, but the previous release "
                        f"has content at {mount.target}; restore it or, to deploy it without that "
                        "content, make it a directory with an empty file such as .gitkeep",
                        at,
                    ),
                )
        for target, row in _list_files(view, spec):
            if not row.spec.data and _had_data(view, stack, spec.name, target, row):
                rejections.reject(
                    view,
                    missing_content(
                        f"{field}: {KINDS[type(row)]} {row.family!r} is empty, but has content in "
                        "the previous release; restore it or, to deploy it empty, first deploy the "
                        "stack without it",
                        field,
                    ),
                )


def _has_nested_mount(spec: ServiceSpec, mount: Mount) -> bool:
    prefix = f"{normalize_path(mount.target)}/"
    return any(normalize_path(other.target).startswith(prefix) for other in spec.task.run.mounts)


def _list_previous(view: View, stack: Stack) -> Sequence[ServiceSpec]:
    """Return the specs of a stack's services, including those that are down."""
    rows = (row for row in view.all(Service) if row.stack_id == stack.id and not row.is_removing)
    specs = {spec.name: spec for spec in (*stack.spec.services, *(row.spec for row in rows))}
    releases = (row.spec.services for row in revisions_of(view, stack))
    return [*specs.values()] or next(filter(None, releases), ())


def _had_content(view: View, stack: Stack, service: str, mount: Mount) -> bool:
    """Return whether content was shipped from a mount's path, or to its target."""
    assert mount.project is not None
    place = service, normalize_path(mount.target)
    return any(
        stored_content.read_claim(stored_content.find_parts(view, old.project.content[:1]))
        != EMPTY_DIGEST
        for spec in _list_previous(view, stack)
        for old in spec.task.run.mounts
        if old.project is not None and old.project.content
        if old.project.path == mount.project.path
        or (spec.name, normalize_path(old.target)) == place
    )


def _had_data(view: View, stack: Stack, service: str, target: str, row: Config | Secret) -> bool:
    """Return whether an earlier version of a file, or another file at its target, had data."""
    return any(
        (type(old), old.family) == (type(row), row.family) or (spec.name, at) == (service, target)
        for spec in _list_previous(view, stack)
        for at, old in _list_files(view, spec)
        if old.spec.data
    )


def _list_files(view: View, spec: ServiceSpec) -> Iterator[tuple[str, Config | Secret]]:
    """Yield the target and the row of each of a service's configs and secrets."""
    for use in spec.task.run.configs:
        if config := view.get(Config, use.id):
            yield file_target(use, is_secret=False), config
    for use in spec.task.run.secrets:
        if secret := view.get(Secret, use.id):
            yield file_target(use, is_secret=True) if use.is_mounted else use.target, secret
