"""Messages for restoring and verifying backups, and for recovering services."""

from __future__ import annotations

from skep.domain.base import Struct
from skep.domain.confidential import Confidential
from skep.domain.rows.backups import Backup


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


class RecoverServiceRequest(Struct, frozen=True, kw_only=True):
    """Replaces the volumes in the `RecoveryPlan` of the service `ref` on another node."""

    request_id: str
    ref: str
    backups: tuple[str, ...] = ()
    """IDs of backups, at most one for each volume."""
    empty: tuple[str, ...] = ()
    """Names of the remaining volumes, which start empty."""
    node: str = ""
    no_retain: bool = False
    """Delete any files that the node has under the volumes' names, instead of retaining them."""


class RecoveryChoice(Struct, frozen=True, kw_only=True):
    """A set of backups from which a service can be recovered."""

    backups: tuple[Backup, ...] = ()
    empty: tuple[str, ...] = ()
    """The volumes that have no backup in this set, and lose all of their data."""
    loss: str = ""
    """A description of the data that this choice loses."""


class RecoveryPlan(Struct, frozen=True, kw_only=True):
    """The ways to recover the data that a service had on one node."""

    service: str
    volumes: tuple[str, ...]
    """The volumes and host paths, which must be recovered together."""
    services: tuple[str, ...]
    """All services that use them."""
    old_node: str = ""
    """The name of the node that had the data, or "" for a shared volume."""
    surviving_node: str = ""
    """The node that has reported the old files, which may have rejoined under another name."""
    old_files: str = ""
    """How to continue with the old files, which loses nothing."""
    can_use_old_files: bool = False
    """Whether a ready node may have the old files."""
    choices: tuple[RecoveryChoice, ...] = ()
    """The latest backups come first. The last choice has no backups."""
    notes: tuple[str, ...] = ()
    """Why other backups cannot be used."""
    remaining: int = 0
    """The number of further recoveries that the service needs, such as for other replicas."""
