"""Messages for planning a stack's deploy or teardown without applying it."""

from __future__ import annotations

import enum

from skep.domain.base import Pairs, Struct
from skep.domain.messages.control import DeployStackRequest, MountOutcome, PlanApproval
from skep.domain.rows.handovers import PlannedHandover
from skep.domain.rows.objects import Volume
from skep.domain.spec.service import ServiceSpec
from skep.domain.spec.storage import ConfigSpec, SecretSpec


class PlanStackRequest(Struct, frozen=True, kw_only=True):
    """Requests the plan for a deploy, given the configs and secrets that it would create."""

    deploy: DeployStackRequest
    configs: tuple[ConfigSpec, ...] = ()
    secrets: tuple[SecretSpec, ...] = ()
    all_errors: bool = False
    """Continue after a failed check, and return the errors in the response instead of failing."""
    unknown_secrets: tuple[str, ...] = ()
    """The `secrets` that have a placeholder as their content. They are assumed to be unchanged."""


class PlanError(Struct, frozen=True, kw_only=True):
    """An error with which a deploy would fail. `code` is a gRPC status name, like "NOT_FOUND"."""

    code: str
    message: str = ""
    details: Pairs = ()


class PlannedChange(enum.Enum):
    """The effect of a deploy on a service.

    CREATE and REPLACE create or replace its tasks. RESTART replaces them only because another
    service's tasks are replaced. ADJUST changes settings but keeps the tasks. RUN starts a job run.
    Clients replace NONE with UNKNOWN if the service uses something that they have not compared.
    """

    NONE = "none"
    CREATE = "create"
    REPLACE = "replace"
    RESTART = "restart"
    ADJUST = "adjust"
    RUN = "run"
    REMOVE = "remove"
    UNKNOWN = "unknown"


class PlannedService(Struct, frozen=True, kw_only=True):
    """One service in a deploy plan."""

    name: str
    change: PlannedChange
    old: ServiceSpec | None = None
    """The current spec, if the service exists."""
    new: ServiceSpec | None = None
    waits_for: tuple[str, ...] = ()
    """Services that are updated before this one."""
    is_interrupted: bool = False
    """Whether the change causes downtime."""
    tasks: int = 0
    unplaced: int = 0
    """The number of `tasks` that cannot be scheduled."""
    problem: str = ""
    """The reason why these tasks cannot be scheduled."""
    is_retained_on_failure: bool = False
    """Whether the service is exempt from automatic rollback once a new task has started."""
    was_retained: bool = False
    """Whether the service was skipped by the stack's last automatic rollback."""
    budget_wait: str = ""
    """Why the disruption budget would currently keep the update waiting, or "" if it would not."""
    is_canary: bool = False
    """Whether the change is a canary or blue-green release."""
    revision: int = 0
    """In the plan of a rollback, the revision that has `old`, or 0 if there is none."""
    restores: int = 0
    """In the plan of a rollback, the revision that `new` comes from."""


class PlannedRollback(Struct, frozen=True, kw_only=True):
    """What a manual rollback undoes."""

    undoes: tuple[int, ...] = ()
    """The revisions that it undoes, starting with the one that was last opened or committed."""
    downgrades: tuple[str, ...] = ()
    """The services that it starts on data that a later version may have changed."""
    token: str = ""
    """Pass it as `DeployStackRequest.rollback_token` to apply only this plan."""


class PlanStackResponse(Struct, frozen=True, kw_only=True):
    """The plan for a deploy."""

    services: tuple[PlannedService, ...] = ()
    """The services, in the order in which they are updated."""
    networks_created: tuple[str, ...] = ()
    files_created: tuple[str, ...] = ()
    """Names of the configs and secrets to be created."""
    retained: tuple[str, ...] = ()
    """Services that are no longer in the stack's spec."""
    is_changed: bool = False
    handovers: tuple[PlannedHandover, ...] = ()
    """The storage, published ports, routes and aliases that move to other services."""
    path_notes: tuple[str, ...] = ()
    """See `DeployStackResponse.path_notes`."""
    mounts: tuple[MountOutcome, ...] = ()
    """What each of the request's `local_paths` would become."""
    backup_notes: tuple[str, ...] = ()
    """Warnings about the backups of the stack's volumes."""
    data_notes: tuple[str, ...] = ()
    """Warnings about data that the services no longer mount."""
    evidence_notes: tuple[str, ...] = ()
    """Warnings about automatic releases that will pause because they can have no evidence."""
    spec_notes: tuple[str, ...] = ()
    """Warnings and notes about settings that work differently than on a single machine."""
    image_notes: tuple[str, ...] = ()
    """Warnings about newer images that would not be deployed."""
    errors: tuple[PlanError, ...] = ()
    """With `all_errors`, the errors in the order of the checks. Only `spec_notes` is then set."""
    has_new_storage: bool = False
    """Whether the deploy needs `accept_new_storage`. The warnings have the reason."""
    rollback: PlannedRollback = PlannedRollback()
    """Empty unless the deploy is a rollback."""
    approval: PlanApproval | None = None
    """Pass it as `DeployStackRequest.approval` to apply only this plan."""
    uncompared: tuple[str, ...] = ()
    """What the client could not compare without running a command, such as "secret db"."""
    opens_database: bool = False
    """Whether the deploy needs `accept_public_ports`. `spec_notes` has the reason."""


class SelectedService(Struct, frozen=True, kw_only=True):
    """A service by its full name, with the volumes that the stack files create for it."""

    name: str
    volumes: tuple[str, ...] = ()


class DownSelection(Struct, frozen=True, kw_only=True):
    """The services that are taken down, as by `docker compose down --volumes`."""

    removed: tuple[str, ...] = ()
    """The full names of all services that go down, including orphans and dependents."""
    selected: tuple[SelectedService, ...] = ()
    """The services whose volumes may be deleted."""
    has_files: bool = False
    """Whether their `volumes` are known. Otherwise, the volumes of their deployed specs apply."""
    is_all: bool = False
    """Whether the whole stack goes down, with the runs of services that are not deployed."""


class PlanTeardownRequest(Struct, frozen=True, kw_only=True):
    """Requests the volumes that are deleted with some stacks. Nothing is changed."""

    stacks: tuple[str, ...] = ()
    """The exact names. A stack that has been removed may still have volumes."""
    down: DownSelection | None = None
    """Unless this is set, the stacks are removed for good."""


class KeptVolume(Struct, frozen=True, kw_only=True):
    """A volume that outlives the services that are removed."""

    name: str
    reason: str
    """A clause that follows the volume's name, such as "which is external"."""
    is_removable: bool = False
    """Whether it is unused afterward, and does not belong to another stack."""


class PlanTeardownResponse(Struct, frozen=True, kw_only=True):
    """The volumes of services that are removed."""

    deleted: tuple[Volume, ...] = ()
    """Pass their IDs to RemoveVolume once the services are gone."""
    kept: tuple[KeptVolume, ...] = ()
