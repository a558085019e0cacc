"""Messages for restoring and verifying backups, and for recovering volumes."""

from __future__ import annotations

import enum

from skep.domain.base import Struct
from skep.domain.confidential import Confidential
from skep.domain.rows.backups import Backup
from skep.domain.rows.operations import Operation


class RestoreBackupRequest(Struct, frozen=True, kw_only=True):
    """Restores a backup of `volume`, in place unless `to`, `preview` or `verify` is set."""

    request_id: str
    volume: str
    backup: str = ""
    """The ID or a unique ID prefix of a backup. Defaults to the latest usable backup."""
    retained: str = ""
    """A retained copy to restore instead of a backup: its ID or, for an old copy, its node."""
    at_ns: int | None = None
    """Select the latest backup that was taken at or before this time."""
    slot: int | None = None
    """Selects a copy, if the replicas of a service have separate copies of the volume."""
    to: str = ""
    """The name of a volume to create."""
    preview: str = ""
    """The name of a preview of the volume's stack, such as "pr-12"."""
    verify: bool = False
    """Restore into a scratch volume and run `check`, which defaults to `x-backup.verify`."""
    check: Confidential[str] = ""
    node: str = ""
    """The node that receives the data."""
    ignore_budget: bool = False
    no_retain: bool = False
    """Delete the previous data instead of retaining it. If the disk may not have space for both,
    it is deleted first, so that a failed restore cannot put it back.
    """
    dry_run: bool = False
    """Validate the request and return the restore without starting it."""


class RecoveryAction(enum.Enum):
    """How to continue with a copy of a volume that needs a decision."""

    BACKUP = "backup"
    EXISTING = "existing"
    """Use the files that are on a node, or in shared storage."""
    EMPTY = "empty"
    STOP = "stop"
    """Stop the tasks of a diverged copy, so that its live files can be copied."""


class PlanRecoveryRequest(Struct, frozen=True, kw_only=True):
    """Requests the choices for the copies that a `RecoverVolumeRequest` would apply to."""

    ref: str
    allow_stale: bool = False
    action: RecoveryAction | None = None
    source: str = ""
    node: str = ""


class RecoverVolumeRequest(Struct, frozen=True, kw_only=True):
    """Carries out one of the choices of a `RecoveryPlan`."""

    request_id: str
    ref: str
    """A volume or host path, or a service for all volumes that it had on one node."""
    action: RecoveryAction = RecoveryAction.BACKUP
    source: str = ""
    """The name of the node that had the data, if several copies need a decision."""
    backups: tuple[str, ...] = ()
    """IDs of backups, at most one for each volume."""
    empty: tuple[str, ...] = ()
    """Names of the remaining volumes, which start empty."""
    node: str = ""
    """The node that receives the data, or that has the existing files."""
    no_retain: bool = False
    """Delete any files that the node has under the volumes' names, instead of retaining them."""


class RecoveryChoice(Struct, frozen=True, kw_only=True):
    """A way to continue that the managers accept."""

    backups: tuple[Backup, ...] = ()
    empty: tuple[str, ...] = ()
    """The volumes that have no backup in this set, and lose all of their data."""
    loss: str = ""
    """A description of the data that this choice loses."""
    action: RecoveryAction = RecoveryAction.BACKUP
    effect: str = ""
    """A description of the choice, unless it has backups."""
    node: str = ""
    """The node that the choice applies to, if it must be specified."""


class RecoveryPlan(Struct, frozen=True, kw_only=True):
    """The ways to recover the data that a volume or a service had on one node."""

    volumes: tuple[str, ...]
    """The volumes and host paths, which must be recovered together."""
    services: tuple[str, ...]
    """All services that use them."""
    old_node: str = ""
    """The name of the node that had the data, or "" for a shared volume."""
    choices: tuple[RecoveryChoice, ...] = ()
    """The latest backups come first."""
    notes: tuple[str, ...] = ()
    """Warnings, such as why other backups cannot be used."""
    remaining: int = 0
    """The number of further recoveries that are needed, such as for other replicas."""
    problems: tuple[str, ...] = ()
    """What has happened to each copy, and all ways to continue with it."""
    steps: tuple[str, ...] = ()
    """For a diverged copy, the lines of the instructions that keep its latest writes."""


class RecoveryResult(Struct, frozen=True, kw_only=True):
    """The outcome of a `RecoverVolumeRequest`."""

    volumes: tuple[str, ...] = ()
    operation: Operation | None = None
    """The restore, if the choice needs one."""
    starting: tuple[str, ...] = ()
    """The services that can start once the restore, if any, has completed."""
    notes: tuple[str, ...] = ()
    problems: tuple[str, ...] = ()
    """The other copies that the volumes' services still wait for."""
