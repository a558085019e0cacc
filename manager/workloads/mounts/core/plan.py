"""Plans and applies what a change does to storage.

Deploys, service updates and manual rollbacks describe themselves as a `StorageChange`, and write
their services within `apply_storage`. For removals, see `teardown`.

The plan decides whether a change separates a service from its data. It reads the specs before and
after, the volumes' bindings and the survey, but no history. A binding counts in every condition, so
a lost copy is guarded like a healthy one.
"""

from __future__ import annotations

import contextlib
import posixpath
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property

from skep.domain.base import lookup, replace
from skep.domain.members import SLOT
from skep.domain.messages.control import DeployStackRequest, MountOutcome
from skep.domain.project import display
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Service, Volume
from skep.domain.rows.shipments import NO_CHOICES, FileChoices
from skep.domain.rows.stacks import Stack
from skep.domain.spec.service import ServiceSpec
from skep.domain.spec.storage import SHARED, LocalPath, Mount, MountKind, ProjectMount
from skep.domain.storage import (
    Storage,
    StorageKind,
    export_of,
    may_be_named,
    named_targets,
    normalize_path,
    retained_targets,
    storage_of,
    writable_storage_of,
    write_same_storage,
)
from skep.errors import NEW_STORAGE, NEW_STORAGE_ADVICE, CallError, Code
from skep.explain.text import join_names
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core import rejections
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.services.revisions import stack_name
from skep.manager.workloads.mounts.core import adoption, file_reports, project_mounts
from skep.manager.workloads.mounts.core.file_reports import read_report
from skep.manager.workloads.mounts.core.host_paths import HostPathChecker
from skep.manager.workloads.mounts.core.path_survey import PathSurvey
from skep.manager.workloads.mounts.core.project_mounts import is_as_shipped, reject_emptied
from skep.manager.workloads.resources.core.writers import check_other_writers, has_same_image

NewId = Callable[[], str]

_MEMBER_SUFFIX = f"-{SLOT}"
# Nobody reads hundreds of warnings, and an error must fit into a call's trailers.
_NOTICES_LIMIT, _ERROR_NOTICES_LIMIT = 50, 5


@dataclass(frozen=True)
class Project:
    """The mounts of a deploy, with each path of the project directory given its storage."""

    files: project_mounts.Resolution
    local_paths: Sequence[LocalPath]
    host_paths: HostPathChecker


@dataclass(frozen=True, kw_only=True)
class StorageChange:
    """The new specs of some services."""

    stack: str
    """The name of their stack, or ""."""
    specs: Mapping[str, ServiceSpec]
    """The specs, by their field path in the request."""
    survey: PathSurvey
    is_confirmed: bool = False
    """Whether the user has accepted `StoragePlan.confirmations`."""
    is_creation: bool = False
    """A request that creates one service cannot confirm, so only the data of members stops it."""
    removed: Collection[str] = ()
    """The services that leave the stack, including those that are down."""
    shipping: Sequence[ServiceSpec] = ()
    """The specs whose project files the volumes should have."""
    choices: FileChoices = NO_CHOICES
    project: Project | None = None
    """Set for a deploy or a rollback of a stack."""
    is_rollback: bool = False
    is_dry_run: bool = False
    added_targets: Collection[tuple[str, str]] = ()
    """For a run, the service and normalized target of each mount that the service does not get."""


@dataclass
class StoragePlan:
    """What a change does to storage. `apply_storage` adds what depends on the written services."""

    change: StorageChange
    confirmations: list[str]
    """The effects that the user must confirm."""
    warnings: list[str]
    """Other lines about data that is left behind, or gets another writer."""
    path_notes: tuple[str, ...] = ()
    """Lines about which volumes and host paths exist, and which are created."""
    outcomes: tuple[MountOutcome, ...] = ()

    @property
    def data_notes(self) -> tuple[str, ...]:
        """All warnings about data, starting with those that need a confirmation."""
        return (*(f"warning: {text}" for text in self.confirmations), *self.warnings)


def resolve_project(
    tx: Transaction, request: DeployStackRequest, survey: PathSurvey, *, is_plan: bool
) -> Project:
    """Resolve the mounts of a validated deploy. Raises the errors of `resolve_mounts`."""
    host_paths = HostPathChecker(tx, request, survey)
    request = replace(request, spec=replace(request.spec, created_paths=(), implied=()))
    files = project_mounts.resolve_mounts(
        tx, request, survey, in_place=host_paths.in_place, is_plan=is_plan
    )
    return Project(files, request.spec.local_paths, host_paths)


def plan_storage(tx: Transaction, change: StorageChange) -> StoragePlan:
    """Plan a change whose stack and services have not been written yet. This writes nothing.

    Raises:
        CallError: A deploy would replace shipped content with nothing.
    """
    stack, specs = tx.named(Stack, change.stack), change.specs.values()
    if change.project is not None and not change.is_rollback:
        reject_emptied(tx, stack, change.specs, change.project.local_paths)
    previous = find_previous(tx, change.stack, specs, change.removed)
    comparer = _MountComparer(tx, specs, change.survey)
    mounts = (item for spec in specs for item in comparer.compare(previous.get(spec.name), spec))
    mounts = (item for item in mounts if (item.spec.name, item.target) not in change.added_targets)
    plan = StoragePlan(change, [], [])
    for item in sorted(mounts, key=lambda item: not item.is_needed)[:_NOTICES_LIMIT]:
        of_members = any(item.spec.has_members or _had_members(row) for row in item.volumes)
        is_guarded = item.is_needed and (of_members or not change.is_creation)
        # A preview's data is deleted with it.
        if is_guarded and (stack is None or stack.expires_at_ns is None):
            plan.confirmations.append(item.describe(tx))
        else:
            plan.warnings.append(f"warning: {item.describe(tx)}")
    return plan


@contextlib.contextmanager
def apply_storage(tx: Transaction, plan: StoragePlan, new_id: NewId) -> Iterator[None]:
    """Apply a plan around the block that writes its services.

    Files are shipped first, because writing a service would ship them without the user's choices.
    Everything that can reveal what nodes have comes last, because the written rows authorize the
    caller.

    Raises:
        CallError: Storage cannot be used as specified, or the change needs a confirmation.
    """
    change = plan.change
    rows = {spec.name: tx.named(Service, spec.name) for spec in change.specs.values()}
    plan.outcomes = _ship_files(tx, change, new_id)
    yield
    _claim_storage(
        tx, plan, {name: row.spec if row else None for name, row in rows.items()}, new_id
    )
    if plan.confirmations and not (change.is_confirmed or change.is_dry_run):
        require_confirmation(tx, plan)


def require_confirmation(tx: Transaction, plan: StoragePlan) -> None:
    """Raise the CallError that asks the user to confirm the effects of a plan."""
    adoption.authorize(tx)
    if len(texts := plan.confirmations) > _ERROR_NOTICES_LIMIT:
        texts = [*texts[:_ERROR_NOTICES_LIMIT], "more mounts are affected"]
    if plan.change.is_creation:
        raise failed_precondition(f"{'; '.join(texts)}; if this is intended, remove those volumes")
    message = "; ".join(texts) + NEW_STORAGE_ADVICE
    raise CallError(Code.FAILED_PRECONDITION, message, {NEW_STORAGE: "unconfirmed"})


def _ship_files(tx: Transaction, change: StorageChange, new_id: NewId) -> tuple[MountOutcome, ...]:
    """Record the files that the volumes should have, and return the outcome for each path."""
    specs, files = change.shipping, change.project.files if change.project else None
    outcomes, deliveries = (files.outcomes, files.deliveries) if files else ((), {})
    if files and (stack := tx.named(Stack, change.stack)):
        project_mounts.record_roots(tx, stack.spec, new_id)
    else:
        file_reports.check_chosen_paths(change.choices, specs)
    if change.is_rollback and not deliveries:
        deliveries = file_reports.check_rollback(tx, specs, change.choices, change.survey)
        outcomes += file_reports.describe_rollback(specs, deliveries)
    retained_ids = file_reports.deliver(tx, specs, deliveries, new_id)
    return file_reports.with_retained_notes(tx, outcomes, retained_ids, is_plan=change.is_dry_run)


def _claim_storage(
    tx: Transaction, plan: StoragePlan, before: Mapping[str, ServiceSpec | None], new_id: NewId
) -> None:
    """Check the storage of the written services, and record where it exists."""
    change = plan.change
    specs, project, stack = change.specs, change.project, tx.named(Stack, change.stack)
    if rejections.count(tx):
        specs = {at: spec for at, spec in specs.items() if _is_written(tx, change.stack, spec)}
    if project and stack:
        project_mounts.check_read_only_paths(tx, stack, specs.values(), project.local_paths)
    plan.warnings += check_other_writers(
        tx, before, adoption.authorize, removed=change.removed, is_rollback=change.is_rollback
    )
    external = project.files.spec.external_volumes if project and not change.is_rollback else ()
    claims = adoption.Change(
        change.stack, specs, frozenset(external), change.is_rollback, change.added_targets
    )
    plan.path_notes = adoption.adopt_volumes(tx, claims, change.survey, new_id)
    if project and stack:
        plan.path_notes += project.host_paths.apply(stack)
        plan.confirmations += project.host_paths.accepted


def _is_written(tx: Transaction, stack: str, spec: ServiceSpec) -> bool:
    """Return whether a service has the mounts of a spec. A dry run continues after rejecting it."""
    row = tx.named(Service, spec.name)
    if row is None or stack_name(tx, row) != stack:
        return False
    return row.spec.task.run.mounts == spec.task.run.mounts


@dataclass(frozen=True)
class _MountChange:
    """Data that a service's next spec does not have at the same path."""

    spec: ServiceSpec
    target: str
    """The path in the task, or "" if only the bindings of a removed service are known."""
    previous: Storage
    next: Storage | None
    is_needed: bool
    """Whether the service is expected to need the data, which is never deleted."""
    volumes: Sequence[Volume]
    """The rows of `previous`. Storage on an external server may have none."""

    def describe(self, view: View) -> str:
        """Say where the data stays, and how to get it back."""
        mount = self.previous.mount
        place = join_names(sorted(row.name for row in self.volumes) or [self.previous.name])
        if self.previous.kind is not StorageKind.BIND:
            place = _name_source(mount) if mount.project else f"volume {place}"
        if nodes := {name for row in self.volumes for name in _list_nodes(view, row)}:
            place += f" on {join_names(sorted(nodes))}"
        data = f"its data at {self.target}, which stays"
        if not self.target:
            data = "the data that an earlier service left"
        remedy = self._advise()
        return f"{self.spec.name} will start without {data} in {place}; to get it back, {remedy}"

    def _advise(self) -> str:
        old, new, mount = self.previous, self.next, self.previous.mount
        if self.target not in ("", normalize_path(mount.target)):
            return f"remove the mount at {self.target}"
        if new and new.name != old.name and StorageKind.BIND not in (old.kind, new.kind):
            # `x-members` changes the default name of a volume, and not the mount in the file.
            is_joined = may_be_named(new.name + _MEMBER_SUFFIX, old.name)
            is_split = self.spec.has_members and new.name.endswith(_MEMBER_SUFFIX)
            if is_split and new.kind is StorageKind.SHARED and SLOT not in old.name:
                return self._advise_copying(new)
            if is_joined or (is_split and not mount.subpath):
                name = new.name + _MEMBER_SUFFIX if is_joined else old.name
                return f"set 'name: \"{name}\"' on the volume that is mounted at {new.mount.target}"
        source = _name_source(mount)
        if not self.target:
            return f"mount {source} again"
        if mount.subpath and not mount.project:
            source += f" with the subpath {mount.subpath}"
        elif mount.driver_options:
            source += " with its previous options"
        instead = f", instead of {_name_source(new.mount)}" if new and new.name != old.name else ""
        return f"mount {source} at {self.target} again{instead}"

    def _advise_copying(self, new: Storage) -> str:
        """Explain how the first member gets shared data. Under its old name, all would share it."""
        name, first = self.previous.name, new.name.replace(SLOT, "1")
        if not self.volumes or new.mount.driver != SHARED:
            return f"move it to {first} while the service is removed"
        return (
            f"run 'skep service rm {self.spec.name}' if it exists, 'skep volume export {name} "
            f"data.tar', 'skep volume create --driver shared {first}', 'skep volume import {first} "
            f"data.tar' and 'skep volume rm {name}', and deploy again"
        )


def find_previous(
    view: View, stack: str, specs: Collection[ServiceSpec], removed: Collection[str] = ()
) -> dict[str, ServiceSpec]:
    """Return the spec that each of `specs` replaces, by the new name.

    A service that is down has its spec in the stack. A new service replaces one that is `removed`
    or down if it has the same storage or, because a file can rename a service and its volume at
    once, the same image and targets.
    """
    row, names = view.named(Stack, stack), {spec.name for spec in specs}
    known = {spec.name: spec for spec in (row.spec.services if row else ())}
    live = {name: item for name in (*names, *removed) if (item := view.named(Service, name))}
    known |= {name: service.spec for name, service in live.items()}
    previous = {name: known[name] for name in names & known.keys()}
    added = [spec for spec in specs if spec.name not in known]
    for old in (known[name] for name in removed if name in known):
        heirs = live[old.name].heirs if old.name in live else ()
        peers = [new for new in added if new.mode.is_job is old.mode.is_job]
        if successors := [n for n in peers if n.name in heirs or write_same_storage(old, n)]:
            previous |= {new.name: old for new in successors}
            continue
        for new in peers:
            is_alike = has_same_image(old, new) and named_targets(old) <= named_targets(new)
            if is_alike or _list_volume_keys(old) & _list_volume_keys(new):
                previous.setdefault(new.name, old)
    return previous


class _MountComparer:
    """Compares the mounts of the services that one change gives the new `specs`."""

    def __init__(self, tx: Transaction, specs: Collection[ServiceSpec], survey: PathSurvey) -> None:
        self._tx = tx
        self._specs = specs
        self._survey = survey

    def compare(self, old: ServiceSpec | None, new: ServiceSpec) -> Iterator[_MountChange]:
        """Yield the data of a service that `new` does not have. `old` is None if it is unknown."""
        changes = [] if old is None or _is_same(old, new) else [*self._compare_targets(old, new)]
        yield from changes
        if not changes and self._tx.named(Service, new.name) is None:
            yield from self._list_leftovers(new, is_known=old is not None)

    def _compare_targets(self, old: ServiceSpec, new: ServiceSpec) -> Iterator[_MountChange]:
        before, after = self._index_mounts(old), self._index_mounts(new)
        # New storage below a mount hides the data there. Shipped files are meant to.
        added = (at for at, items in after.items() if any(map(_may_start_empty, items)))
        for target in dict.fromkeys((*before, *added)):
            had, has = _resolve(before, target), _resolve(after, target)
            if not had or any(_has_same_files(a, b, target) for a in had for b in has):
                continue
            if (volumes := self._find_data(old, had[0])) is None:
                continue
            is_handed_over = target not in after and self._has_other_writer(new, had[0])
            is_needed = not (is_handed_over or _is_disposable(old, had[0]))
            yield _MountChange(new, target, had[0], next(iter(has), None), is_needed, volumes)

    def _list_leftovers(self, new: ServiceSpec, *, is_known: bool) -> Iterator[_MountChange]:
        """Yield the data of a removed predecessor, for which the targets are unknown."""
        own = [*self._written.get(new.name, ())]
        own += (row for row in self._list_namesakes(new) if row not in own)
        mounted = [item for items in self._index_mounts(new).values() for item in items]
        unused = (
            item for item in mounted if not any(may_be_named(item.name, row.name) for row in own)
        )
        empty = next(
            (s for s in unused if _may_start_empty(s) and not _is_disposable(new, s)), None
        )
        is_needed = not is_known and empty is not None
        for row in own:
            if not (row.is_expired or any(may_be_named(item.name, row.name) for item in mounted)):
                yield _MountChange(new, "", _as_storage(row), empty, is_needed, (row,))

    def _list_namesakes(self, spec: ServiceSpec) -> Iterator[Volume]:
        """Yield the unmounted data that a spec's volumes had with or without `x-members`."""
        for key in sorted(_list_volume_keys(spec)):
            split = (r for r in self._of_members if may_be_named(key + _MEMBER_SUFFIX, r.name))
            for row in [self._tx.base.named(Volume, key)] if spec.has_members else split:
                if row is not None and (row.ledger.current or row.driver == SHARED):
                    mounted = (item.name for other in self._specs for item in storage_of(other))
                    if not any(may_be_named(name, row.name) for name in mounted):
                        yield row

    def _index_mounts(self, spec: ServiceSpec) -> dict[str, list[Storage]]:
        """Map each target to its storage: none, one, or a volume and the host path behind it."""
        index = {normalize_path(mount.target): list[Storage]() for mount in spec.task.run.mounts}
        own = self._written.get(spec.name, ())
        anonymous = (_as_storage(row) for row in own if retained_targets(spec, (row,)))
        for storage in (*storage_of(spec), *anonymous):
            if storage.name:
                index.setdefault(normalize_path(storage.mount.target), []).append(storage)
        return index

    def _find_data(self, spec: ServiceSpec, storage: Storage) -> list[Volume] | None:
        """Return the rows of a service's storage, or None if the service has no data in it."""
        mount = storage.mount
        if storage.kind is StorageKind.SHARED:
            if not storage.is_writable or mount.driver != SHARED:
                return [] if storage.is_writable else None
            # The change itself may have recreated the row of a volume that a user has removed.
            return [
                row for row in self._tx.base.all(Volume) if may_be_named(storage.name, row.name)
            ] or None
        if mount.project and mount.kind is MountKind.VOLUME:
            path = mount.project.path
            if is_as_shipped(
                read_report(self._tx, self._survey, mount.source, mount.subpath, path)
            ):
                return None
        # Files that were imported or adopted have no service until a task is placed with them.
        writers = (spec.name, "") if storage.is_writable else (spec.name,)
        rows = {row.name: row for name in writers for row in self._written.get(name, ())}
        return [row for name, row in rows.items() if may_be_named(storage.name, name)] or None

    def _has_other_writer(self, spec: ServiceSpec, storage: Storage) -> bool:
        """Return whether a service gives up storage that another one continues to write to."""
        return storage.name in self._writable and not any(map(storage.overlaps, storage_of(spec)))

    @cached_property
    def _of_members(self) -> list[Volume]:
        """The volumes of removed members."""
        return list(filter(_had_members, self._tx.base.all(Volume)))

    @cached_property
    def _writable(self) -> set[str]:
        """The storage that the long-running services of the change write to."""
        specs = (spec for spec in self._specs if not spec.mode.is_job)
        return {storage.name for spec in specs for storage in writable_storage_of(spec)}

    @cached_property
    def _written(self) -> dict[str, list[Volume]]:
        """The volumes and host paths that each service is known to have had write access to."""
        written: dict[str, list[Volume]] = {}
        for row in self._tx.all(Volume):
            names = {at.service_name for at in row.ledger.bound if not at.is_read_only}
            if row.driver == SHARED and row.last_writer is not None:
                names.add(row.last_writer.service_name)
            for name in names:
                written.setdefault(name, []).append(row)
        return written


def _had_members(volume: Volume) -> bool:
    return volume.last_writer is not None and volume.last_writer.has_members


def _list_nodes(view: View, volume: Volume) -> Iterator[str]:
    yield from (node.name for at in volume.ledger.usable if (node := view.get(Node, at.node_id)))
    yield from (at.node_name for at in volume.ledger.losses if at.node_name)


def _name_source(mount: Mount) -> str:
    return display(mount.project.path) if mount.project else mount.source


def _list_volume_keys(spec: ServiceSpec) -> set[str]:
    """Return the names that a service's writable volumes have without `x-members`."""
    items = (item for item in writable_storage_of(spec) if item.kind is not StorageKind.BIND)
    return {
        item.name.removesuffix(_MEMBER_SUFFIX)
        for item in items
        if item.name and not item.mount.subpath
    }


def _is_same(old: ServiceSpec, new: ServiceSpec) -> bool:
    def identify(spec: ServiceSpec) -> object:
        task = spec.task
        return spec.name, spec.mode, task.run.mounts, task.scratch_volumes, task.engine

    return identify(old) == identify(new)


def _as_storage(row: Volume) -> Storage:
    if row.is_bind:
        mount = Mount(kind=MountKind.BIND, source=row.name, target="")
        return Storage(StorageKind.BIND, row.name, mount)
    target = row.anonymous.target if row.anonymous else ""
    project = ProjectMount(path=row.project_path) if row.project_path else None
    mount = Mount(kind=MountKind.VOLUME, source=row.name, target=target, project=project)
    return Storage(StorageKind.LOCAL, row.name, mount)


def _resolve(index: dict[str, list[Storage]], path: str) -> list[Storage]:
    """Return the storage of the innermost mount that contains a path."""
    while path not in index and path != "/":
        path = posixpath.dirname(path)
    return index.get(path, [])


def _has_same_files(old: Storage, new: Storage, path: str) -> bool:
    """Return whether two mounts have the same files at a path, in at least one slot."""
    if old.kind is not new.kind:
        return False
    if old.kind is StorageKind.BIND:
        return may_be_named(_locate(new, path), _locate(old, path))
    exports = export_of(old.mount), export_of(new.mount)
    is_same = exports[0] == exports[1] if any(exports) else may_be_named(new.name, old.name)
    return is_same and _locate(old, path) == _locate(new, path)


def _locate(storage: Storage, path: str) -> str:
    """Translate a path in a task to the path on the host, or in the volume."""
    root = storage.name if storage.kind is StorageKind.BIND else storage.mount.subpath
    return normalize_path(f"{root}/{posixpath.relpath(path, normalize_path(storage.mount.target))}")


def _may_start_empty(storage: Storage) -> bool:
    project = storage.mount.project
    return storage.is_writable and not (project and (project.content or project.tracked_content))


def _is_disposable(spec: ServiceSpec, storage: Storage) -> bool:
    """Return whether storage starts empty by design."""
    if storage.kind is StorageKind.SHARED:
        return False
    is_memory = lookup(storage.mount.driver_options, "type") == "tmpfs"
    return is_memory or storage.mount.is_movable or not spec.mode.is_counted
