"""Plans and applies what a change does to storage.

Deploys, service updates and manual rollbacks describe themselves as a `StorageChange`, and write
their services within `apply_storage`. For removals, see `teardown`.
"""

from __future__ import annotations

import contextlib
import enum
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass

from skep.domain.base import replace
from skep.domain.messages.control import DeployStackRequest, MountOutcome
from skep.domain.rows.objects import Service
from skep.domain.rows.shipments import NO_CHOICES, FileChoices
from skep.domain.rows.stacks import Stack
from skep.domain.spec.service import ServiceSpec
from skep.domain.spec.storage import LocalPath
from skep.errors import NEW_STORAGE, NEW_STORAGE_ADVICE, CallError, Code
from skep.manager.database.store.core import rejections
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.services.revisions import stack_name
from skep.manager.workloads.mounts.core import adoption, file_reports, project_mounts
from skep.manager.workloads.mounts.core.changes import (
    Action,
    MountChange,
    MountComparer,
    find_previous,
)
from skep.manager.workloads.mounts.core.emptied import reject_emptied
from skep.manager.workloads.mounts.core.host_paths import HostPathChecker
from skep.manager.workloads.mounts.core.path_survey import PathSurvey
from skep.manager.workloads.resources.core.other_writers import check_other_writers

NewId = Callable[[], str]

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
    is_confirmed: bool
    """Whether the user has accepted the notices that need a confirmation."""
    removed: Collection[str] = ()
    """The services that leave the stack, including those that are down."""
    shipping: Sequence[ServiceSpec] = ()
    """The specs whose project files the volumes should have."""
    choices: FileChoices = NO_CHOICES
    project: Project | None = None
    """Set for a deploy or a rollback of a stack."""
    is_rollback: bool = False
    is_dry_run: bool = False


class Topic(enum.Enum):
    """What a notice is about."""

    DATA = "data"
    """Data that is left behind, or gets another writer."""
    PATH = "path"
    """Which volumes and host paths exist, and which are created."""


@dataclass(frozen=True)
class Notice:
    """A line for the user, which starts with "note: " or "warning: "."""

    topic: Topic
    text: str
    needs_confirmation: bool = False


@dataclass(frozen=True)
class StoragePlan:
    """What a change does to the data that its services have."""

    change: StorageChange
    mounts: tuple[MountChange, ...]
    """The mounts that do not keep their data."""
    notices: tuple[Notice, ...]


@dataclass
class StorageResult:
    """The outcome of a plan, which is complete after the block of `apply_storage`."""

    outcomes: tuple[MountOutcome, ...]
    notices: list[Notice]

    @property
    def needs_confirmation(self) -> bool:
        """Whether the change is only made with a confirmation."""
        return any(notice.needs_confirmation for notice in self.notices)

    def list_notes(self, topic: Topic | None = None) -> tuple[str, ...]:
        """Return the texts of the notices on one topic, or on all."""
        return tuple(notice.text for notice in self.notices if topic in (None, notice.topic))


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
    comparer = MountComparer(tx, specs, change.survey)
    found = (item for spec in specs for item in comparer.compare(previous.get(spec.name), spec))
    mounts = sorted(found, key=lambda item: item.action is not Action.REPLACE)
    # A preview's data is deleted with it.
    is_durable = stack is None or stack.expires_at_ns is None
    notices = (
        Notice(
            Topic.DATA,
            f"warning: {item.describe(tx)}",
            is_durable and item.action is Action.REPLACE,
        )
        for item in mounts[:_NOTICES_LIMIT]
    )
    return StoragePlan(change, tuple(mounts), tuple(notices))


@contextlib.contextmanager
def apply_storage(tx: Transaction, plan: StoragePlan, new_id: NewId) -> Iterator[StorageResult]:
    """Apply a plan around the block that writes its services.

    Files are shipped first, because writing a service would ship them without the user's choices.
    Everything that can reveal what nodes have comes last, because the written rows authorize the
    caller.

    Raises:
        CallError: Storage cannot be used as specified, or the change needs a confirmation.
    """
    change = plan.change
    rows = {spec.name: tx.named(Service, spec.name) for spec in change.specs.values()}
    result = StorageResult(_ship_files(tx, change, new_id), list(plan.notices))
    yield result
    before = {name: row.spec if row else None for name, row in rows.items()}
    result.notices += _claim_storage(tx, change, before, new_id)
    if not (change.is_confirmed or change.is_dry_run):
        require_confirmation(tx, result.notices)


def require_confirmation(tx: Transaction, notices: Sequence[Notice]) -> None:
    """Raise CallError if one of the notices needs a confirmation."""
    texts = [item.text.removeprefix("warning: ") for item in notices if item.needs_confirmation]
    if not texts:
        return
    adoption.authorize(tx)
    if len(texts) > _ERROR_NOTICES_LIMIT:
        texts[_ERROR_NOTICES_LIMIT:] = ["more mounts are affected"]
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
    tx: Transaction, change: StorageChange, before: Mapping[str, ServiceSpec | None], new_id: NewId
) -> list[Notice]:
    """Check the storage of the written services, and record where it exists."""
    specs, project, stack = change.specs, change.project, tx.named(Stack, change.stack)
    if rejections.count(tx):
        specs = {at: spec for at, spec in specs.items() if _is_written(tx, change.stack, spec)}
    if project and stack:
        project_mounts.check_read_only_paths(tx, stack, specs.values(), project.local_paths)
    writers = check_other_writers(
        tx, before, adoption.authorize, removed=change.removed, is_rollback=change.is_rollback
    )
    external = project.files.spec.external_volumes if project and not change.is_rollback else ()
    claims = adoption.Change(change.stack, specs, frozenset(external), change.is_rollback)
    paths = adoption.adopt_volumes(tx, claims, change.survey, new_id)
    if project and stack:
        paths += project.host_paths.apply(stack)
    accepted = project.host_paths.accepted if project else ()
    return [
        *(Notice(Topic.DATA, text, needs_confirmation=True) for text in accepted),
        *(Notice(Topic.DATA, text) for text in writers),
        *(Notice(Topic.PATH, text) for text in paths),
    ]


def _is_written(tx: Transaction, stack: str, spec: ServiceSpec) -> bool:
    """Return whether a service has the mounts of a spec. A dry run continues after rejecting it."""
    row = tx.named(Service, spec.name)
    if row is None or stack_name(tx, row) != stack:
        return False
    return row.spec.task.run.mounts == spec.task.run.mounts
