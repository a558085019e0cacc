"""Decides what each mount from a stack's project directory becomes.

This is the only place that makes this decision. In order of precedence, a path is:

1. Stored where it or its nearest ancestor was stored before (see `project_layout`).
2. A bind mount, if it is used in place or a link leads out of the checkout.
3. A new volume, if a service writes to it.
4. A read-only copy.

The only exception is a volume that is no longer needed; see `_ReadOnlyPaths`.
"""

from __future__ import annotations

import posixpath
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from skep.domain.base import VolumeId, replace
from skep.domain.bundles import EMPTY_DIGEST
from skep.domain.checks.container import file_target
from skep.domain.checks.project import check_choices
from skep.domain.checks.service import check_stack
from skep.domain.messages.control import DeployStackRequest, MountOutcome
from skep.domain.messages.paths import FileVerdict
from skep.domain.options.option import with_value
from skep.domain.project import below, contains, display, lineage, volume_name
from skep.domain.rows.objects import Config, Secret, Service, Volume
from skep.domain.rows.stacks import Stack
from skep.domain.rows.users import User, UserRole, is_stack_account
from skep.domain.secret_variables import mounted_secrets
from skep.domain.spec.service import ServiceSpec, StackSpec
from skep.domain.spec.storage import BIND, LocalPath, LocalPathState, Mount, MountKind, ProjectMount
from skep.domain.storage import normalize_path, storage_of
from skep.explain.shipping import describe_wal_database
from skep.manager.database.rpc.errors import failed_precondition, missing_content
from skep.manager.database.store.core import rejections
from skep.manager.database.store.core.authors import is_limited
from skep.manager.database.store.core.tables import KINDS, View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.workloads.authorization.core.permissions import is_admin_service
from skep.manager.workloads.mounts.core import stored_content
from skep.manager.workloads.mounts.core.file_reports import (
    Delivery,
    Report,
    check_chosen_paths,
    read_report,
)
from skep.manager.workloads.mounts.core.path_survey import NO_SURVEY, PathSurvey
from skep.manager.workloads.mounts.core.project_files import Contents, VolumeFiles, check_support
from skep.manager.workloads.mounts.core.project_layout import Layout, Root, locate
from skep.manager.workloads.resources.core.stack_revisions import revisions_of

_EMPTY = {LocalPathState.MISSING: "does not exist", LocalPathState.EMPTY: "is empty"}


def find_undecided(view: View, spec: StackSpec) -> list[Mount]:
    """Return the mounts of project paths that have not been deployed as any kind."""
    if not spec.local_paths:
        return []
    layout = Layout(view, spec)
    return [
        mount
        for path, mounts in layout.requested.items()
        if path not in layout.shipped and layout.find_root(path) is None
        for mount in mounts
    ]


class Resolution(NamedTuple):
    """The result of `resolve_mounts`."""

    spec: StackSpec
    """The spec to store."""
    outcomes: tuple[MountOutcome, ...]
    deliveries: Mapping[tuple[str, str], Delivery]
    """The files to ship, by volume and subpath."""


def resolve_mounts(
    view: View,
    request: DeployStackRequest,
    survey: PathSurvey = NO_SURVEY,
    *,
    in_place: Collection[str] = (),
    is_plan: bool = False,
) -> Resolution:
    """Give each project mount of a stack its kind and its files.

    Args:
        view: The cluster state.
        request: The request, with a spec that has been validated.
        survey: Provides the nodes' comparisons, and the bundles that have already been verified.
        in_place: The client's absolute paths that stay bind mounts, unless they already have
            another kind.
        is_plan: Accept content that has not been uploaded yet.

    Raises:
        CallError: A read-only file is missing, content that is needed cannot be shipped, files
            need a choice, or no node can provide a mount.
    """
    spec = request.spec
    check_choices(request.choices)
    if not spec.local_paths:
        check_chosen_paths(request.choices, spec.services)
        return Resolution(spec, (), {})
    resolver = _Resolver(view, request, survey, in_place, is_plan=is_plan)
    spec = replace(spec, services=tuple(map(resolver.resolve, spec.services)), local_paths=())
    check_stack(spec)
    check_support(view, spec)
    check_chosen_paths(request.choices, spec.services)
    outcomes = () if rejections.count(view) else tuple(resolver.describe())
    return Resolution(spec, outcomes, resolver.files.list_deliveries())


class _Resolver:
    """Resolves the mounts of one deploy request."""

    def __init__(
        self,
        view: View,
        request: DeployStackRequest,
        survey: PathSurvey,
        in_place: Collection[str],
        *,
        is_plan: bool,
    ) -> None:
        self._view, spec = view, request.spec
        self._layout = layout = Layout(view, spec)
        self._contents = Contents(view, spec, layout, survey, is_plan=is_plan)
        self.files = VolumeFiles(view, layout, self._contents, survey, request)
        self._wal_databases = self._check_databases(survey)
        # Ancestors come first, so that their descendants join them.
        for path in sorted(layout.requested, key=lambda path: len(list(lineage(path)))):
            local, source = layout.local_paths[path], layout.requested[path][0].source
            is_undecided = path not in layout.shipped and layout.find_root(path) is None
            if is_undecided and (source in in_place or local.state is LocalPathState.OUTSIDE):
                layout.roots[path] = Root(path, MountKind.BIND, source)
            elif layout.is_writable(path) and layout.find_root(path) is None:
                name = volume_name(spec.name, path)
                is_read = local.state in (LocalPathState.CONTENT, LocalPathState.EMPTY)
                is_file = local.is_file if is_read else self._contents.is_file(path)
                layout.roots[path] = Root(path, MountKind.VOLUME, name, is_file)
        self._read_only = _ReadOnlyPaths(view, spec, layout, survey)
        layout.released = self._read_only.list_copies()

    def _check_databases(self, survey: PathSurvey) -> set[str]:
        """Reject new writable mounts of a SQLite file in WAL mode, and return the deployed ones."""
        layout = self._layout
        paths = {path for (_, _, path), item in survey.comparisons.items() if item.is_wal_database}
        paths |= {path for path in layout.requested if layout.local_paths[path].is_wal_database}
        paths -= {path for path in layout.requested if not layout.is_writable(path)}
        mounts = (mount for mount in layout.iter_history() if not mount.is_read_only)
        deployed = {m.project.path for m in mounts if m.project} if paths else set()
        for path in sorted(paths & layout.requested.keys() - deployed - layout.roots.keys()):
            problem = describe_wal_database(is_deployed=False)
            rejections.reject(self._view, self._contents.error(path, problem))
        return paths

    def resolve(self, spec: ServiceSpec) -> ServiceSpec:
        """Return a service's spec with its project mounts resolved."""
        run = spec.task.run
        if not any(map(self._layout.unresolved_path, run.mounts)):
            return spec
        targets = {normalize_path(mount.target) for mount in run.mounts}
        targets |= {file_target(use, is_secret=False) for use in run.configs}
        targets |= {file_target(use, is_secret=True) for use in mounted_secrets(run)}
        mounts: list[Mount] = []
        for mount in run.mounts:
            path = self._layout.unresolved_path(mount)
            if not path:
                mounts.append(mount)
            else:
                with rejections.attempt(self._view):
                    mounts.append(resolved := self._resolve_mount(mount, path))
                    mounts += self._imply_mounts(resolved, path, targets)
        return with_value(spec, "task.run.mounts", tuple(mounts))

    def _resolve_mount(self, mount: Mount, path: str) -> Mount:
        root = self._layout.find_root(path)
        if root is not None:
            return self._mount_root(mount, root, path)
        is_file, content = self._contents.ship(path)
        project = ProjectMount(path=path, is_file=is_file, content=content)
        return Mount(kind=MountKind.TMPFS, target=mount.target, is_read_only=True, project=project)

    def _mount_root(self, mount: Mount, root: Root, path: str) -> Mount:
        if root.kind is MountKind.BIND:
            # Adding the path to an existing bind mount would replace its tasks.
            project = None if root.is_adopted else ProjectMount(path=path)
            return replace(mount, source=locate(root, path), project=project)
        is_file = root.is_file if path == root.path else self._contents.is_file(path)
        project = self.files.select(root, path, is_file=is_file)
        return Mount(
            kind=MountKind.VOLUME,
            target=mount.target,
            source=root.source,
            subpath=locate(root, path),
            is_read_only=mount.is_read_only,
            is_movable=mount.is_movable,
            # A bind mount hides the image's files.
            is_no_copy=True,
            project=project,
        )

    def _imply_mounts(self, parent: Mount, path: str, targets: set[str]) -> Iterator[Mount]:
        """Yield a mount for each root below `path`, where the service expects to find its data."""
        base = normalize_path(parent.target)
        covered = [target for target in targets if target.startswith(f"{base}/")]
        for root in sorted(self._layout.roots.values(), key=lambda root: root.path):
            if (
                root.path == path
                or not contains(path, root.path)
                or self._layout.is_copy(root.path)
            ):
                continue
            rest = below(path, root.path)
            target = posixpath.join(base, rest)
            is_included = parent.kind is MountKind.BIND and root.source == f"{parent.source}/{rest}"
            if is_included or any(f"{target}/".startswith(f"{other}/") for other in covered):
                continue
            mount = Mount(kind=MountKind.BIND, target=target, is_read_only=parent.is_read_only)
            mount = self._mount_root(mount, root, root.path)
            project = mount.project or ProjectMount(path=root.path)
            yield replace(mount, project=replace(project, is_implied=True))

    def describe(self) -> Iterator[MountOutcome]:
        """Yield the outcome for each path, after all services have been resolved."""
        requested = self._layout.requested
        for path in sorted(requested):
            outcome = self._contents.describe(path, self.files.describe)
            # An implied mount has no outcome of its own.
            warnings = [
                f"{display(database)} {describe_wal_database(is_deployed=True)}"
                for database in sorted(self._wal_databases)
                if path == next((at for at in lineage(database) if at in requested), "")
            ]
            warnings += (*self._read_only.list_warnings(outcome), outcome.warning)
            selection = self.files.selections.get(path)
            yield replace(
                outcome,
                summary=outcome.summary + self._read_only.describe(outcome),
                warning="; ".join(filter(None, warnings)),
                has_restored_files=bool(selection and selection.report.restored),
            )


def check_read_only_paths(
    tx: Transaction, stack: Stack, specs: Iterable[ServiceSpec], paths: Iterable[LocalPath]
) -> None:
    """Raise CallError if an admin's service would get a deployer's files in place of local files.

    A path stays in a volume once any deploy has mounted it writable, which the author of a file
    that only reads the path does not expect. Call this after `specs` have been written.
    """
    shipped = {local.path for local in paths if local.state is LocalPathState.CONTENT}
    if not shipped or is_limited(tx.caller):
        return
    mounts = [(spec.name, mount) for spec in specs for mount in spec.task.run.mounts]
    written = {mount.source for _, mount in mounts if not mount.is_read_only}
    has_deployers = any(
        user.role is UserRole.DEPLOYER and not is_stack_account(user.id) and user.covers(stack.name)
        for user in tx.all(User)
    )
    for name, mount in mounts:
        if mount.project is None or mount.kind is not MountKind.VOLUME or mount.source in written:
            continue
        row, old = tx.base.named(Volume, mount.source), tx.base.named(Service, name)
        is_shared = has_deployers or (row is not None and bool(row.owner))
        if not (is_shared and (mount.project.path in shipped or mount.project.is_implied)):
            continue
        is_kept = old is not None and any(
            m.source == mount.source for m in old.spec.task.run.mounts
        )
        if old is not None and is_kept and is_admin_service(tx.base, old):
            continue
        if (service := tx.named(Service, name)) is not None and is_admin_service(tx, service):
            rejections.reject(
                tx,
                failed_precondition(
                    f"service {name!r} has privileges that only admins can grant, but would read "
                    f"{display(mount.project.path)} from its volume, which "
                    "deployers can write to, instead of the local files; rename the path, remove "
                    "that volume or, to use its data, deploy a service that mounts the path "
                    "without ':ro'"
                ),
            )


def record_roots(tx: Transaction, spec: StackSpec, new_id: Callable[[], str]) -> None:
    """Create or mark the rows of the volumes and writable host paths that stand for project paths.

    This applies to every deploy, because a rollback may follow the removal of a volume.

    Raises:
        CallError: A volume with the same name holds other data.
    """
    stack = spec.name
    users = (item for item in spec.services if any(m.project for m in item.task.run.mounts))
    for storage in (storage for service in users for storage in storage_of(service)):
        mount, project = storage.mount, storage.mount.project
        is_bind = mount.kind is MountKind.BIND
        if project is None or (is_bind and mount.is_read_only):
            continue
        path = project.path if is_bind else project.root
        is_file = project.is_file and project.path == project.root
        row = tx.named(Volume, storage.name)
        if row is None:
            row = Volume(id=VolumeId(new_id()), name=storage.name, driver=BIND if is_bind else "")
            tx.create(replace(row, stack=stack, project_path=path, is_file=is_file))
        elif not is_bind and (row.driver or row.driver_options or row.stack not in ("", stack)):
            rejections.reject(
                tx,
                failed_precondition(
                    f"{display(path)} needs the volume name {row.name!r}, which is used for other "
                    "data; remove that volume, or rename the path"
                ),
            )
        elif not row.project_path and (row.stack == stack or not is_bind):
            tx.update(replace(row, stack=stack, project_path=path, is_file=is_file))


class _ReadOnlyPaths:
    """The paths of one deploy that are in volumes, but have local content to ship as a copy.

    This requires that the nodes report the files as they were shipped. The volume is never removed,
    so whatever a task writes between that report and its exit is not lost.
    """

    def __init__(self, view: View, spec: StackSpec, layout: Layout, survey: PathSurvey) -> None:
        self._layout = layout
        self._reports: dict[str, Report] = {}
        for local in (local for local in spec.local_paths if local.path in layout.requested):
            root = layout.find_root(path := local.path)
            can_ship = local.state is LocalPathState.CONTENT and not local.problem
            if root is not None and root.kind is MountKind.VOLUME and can_ship:
                report = read_report(view, survey, root.source, locate(root, path), path)
                self._reports[path] = report
        self._enclosed = {
            root: read_report(view, survey, root.source, locate(root, root.path), root.path)
            for root in layout.list_enclosed()
        }
        self._has_content = {
            local.path for local in spec.local_paths if local.state is LocalPathState.CONTENT
        }
        names = {service.name for service in spec.services}
        others = (old for name, old in layout.services.items() if name not in names)
        # This includes the mounts that a partial deploy leaves alone.
        self._in_use = {
            mount.project.path
            for service in (*spec.services, *others)
            for mount in service.task.run.mounts
            if mount.project and (mount.kind is MountKind.VOLUME or not mount.is_read_only)
        }

    def _is_in_use(self, path: str) -> bool:
        return any(contains(path, other) or contains(other, path) for other in self._in_use)

    def list_copies(self) -> set[str]:
        """Return the paths that leave their volumes."""
        copies = self._select_unused(self._reports)
        # The volume of `./conf/app.yml` would hide the local file in a copy of `./conf`.
        parents = {p for p in self._has_content if p in copies or not self._layout.find_root(p)}
        return copies | self._select_unused(
            {
                root.path: report
                for root, report in self._enclosed.items()
                if all(at in parents for at in self._layout.requested if contains(at, root.path))
            }
        )

    def _select_unused(self, reports: Mapping[str, Report]) -> set[str]:
        unchanged = (path for path, report in reports.items() if is_as_shipped(report))
        return {path for path in unchanged if not self._is_in_use(path)}

    def list_warnings(self, outcome: MountOutcome) -> Iterator[str]:
        """Name the volumes at or below a path that stay in place of local files."""
        path, report = outcome.path, self._reports.get(outcome.path)
        written = (m.project for m in self._layout.deployed if m.project and not m.is_read_only)
        is_kept = outcome.kind is MountKind.VOLUME and not self._is_in_use(path)
        if report and is_kept and any(project.path == path for project in written):
            reason = report.unknown or "it has data that was not shipped"
            yield f"{display(path)} stays in its volume, because {reason}"
        for root, report in self._enclosed.items() if path in self._has_content else ():
            is_mounted = root.path not in self._layout.released and contains(path, root.path)
            if is_mounted and _has_shipped_files(report):
                yield (
                    f"{display(root.path)} stays in its volume, so local edits to it are not "
                    "deployed; to deploy them, also mount it by itself"
                )

    def describe(self, outcome: MountOutcome) -> str:
        """Return what `:ro` has done for a path, or would do, as the end of its summary."""
        report = self._reports.get(outcome.path)
        if report and outcome.kind is MountKind.TMPFS:
            return ", instead of the unchanged files in its volume, which is kept"
        if report and self._layout.is_writable(outcome.path) and is_as_shipped(report):
            return "; if it is never written to, add ':ro' so that tasks can run on any node"
        return ""


def _has_shipped_files(report: Report) -> bool:
    """Return whether files may have been shipped to a path that was compared with no files."""
    verdicts = (verdict for verdict in FileVerdict if verdict is not FileVerdict.KEPT)
    return bool(report.unknown) or any(map(report.find, verdicts))


def is_as_shipped(report: Report) -> bool:
    """Return whether a path is known to have no files other than the shipped ones."""
    compared = report.comparisons.values()
    return report.is_new or (bool(compared) and all(item.is_pristine for item in compared))


def reject_emptied(
    view: View, stack: Stack | None, specs: Mapping[str, ServiceSpec], paths: Sequence[LocalPath]
) -> None:
    """Raise CallError if an empty or missing directory, config or secret would replace content.

    Compose accepts a missing read-only directory and an empty secret, and so does Skep. If there
    was content before, the likely cause is an incomplete checkout, a typo, a script that failed, or
    a file system that is not mounted, which leaves an empty directory.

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
