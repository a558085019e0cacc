"""The state of a restore or verification, which is part of its `Operation`."""

from __future__ import annotations

import enum

from skep.domain.base import NodeId, Struct, VolumeId
from skep.domain.confidential import Confidential
from skep.domain.principal import DataRestriction
from skep.domain.project import display_volume
from skep.domain.rows.backups import SavedDump
from skep.domain.rows.copies import RetainedCopy
from skep.domain.tasktext import Text


class RestoreTarget(enum.Enum):
    """The kind of volume that receives the data."""

    EXISTING = "existing"
    """A volume with data, which is put back if the restore fails."""
    LOST = "lost"
    """A volume that was lost with its node. It remains lost if the restore fails."""
    NEW = "new"
    """A volume that the restore creates, and removes if it fails."""
    SCRATCH = "scratch"
    """A temporary volume in which a backup is verified."""


class RestorePart(Struct, frozen=True, kw_only=True):
    """One volume of a restore."""

    volume: str
    """Name of the volume that receives the data."""
    volume_id: VolumeId
    """Its ID. Another volume may take the name while the restore is queued."""
    backup_id: str = ""
    """The backup, or "" if a lost volume starts empty or the data has another source."""
    retained: RetainedCopy | None = None
    """The retained copy to restore."""
    is_archive: bool = False
    """Whether the client uploads a tar archive."""
    size_bytes: int = 0
    """The size of the data, or 0 if it is unknown."""
    taken_at_ns: int = 0
    is_dump: bool = False
    """Whether there is any dump to load."""
    dumps: tuple[SavedDump, ...] = ()
    """For a mixed backup, the dumps that are loaded after its files are in place."""
    is_possibly_inconsistent: bool = False
    anomaly: str = ""
    """Why the backup may be missing data, and which backup may have it."""
    engine: str = ""
    service: str = ""
    """The service from which the one-off run for a dump or a check is derived."""
    slot: int = 0
    replaces: str = ""
    """The volume of `service` in place of which the run mounts `volume`."""
    lost_node: str = ""
    """For a lost volume, the name of the node that had this copy."""
    is_emptied: bool = False
    """For a lost volume that starts empty, whether the node has files to set aside first."""
    was_partial: bool = False
    """Whether an earlier, interrupted restore had left the previous files incomplete."""
    previous_restriction: DataRestriction | None = None
    """That of the previous files, which their retained copy takes over."""
    discards_previous: bool = False
    """Whether the data fits only after the previous files are deleted, as `no_retain` allows."""
    project_path: str = ""
    """The path in the project directory, if the volume holds a relative mount."""

    @property
    def display_name(self) -> str:
        """See `Volume.display_name`."""
        return display_volume(self.volume, self.project_path)

    @property
    def has_data(self) -> bool:
        """Whether the node has files to restore or to set aside, or a dump to load."""
        has_files = bool(self.backup_id or self.retained) or self.is_archive
        return has_files or self.is_dump or self.is_emptied

    @property
    def is_dump_only(self) -> bool:
        """Whether one dump stands for all files of the volume."""
        return self.is_dump and not self.dumps

    @property
    def source(self) -> str:
        """A name for the origin of the data, for messages."""
        if self.retained is not None:
            return "the retained copy"
        return f"backup {self.backup_id}" if self.backup_id else "the imported file"


class Restore(Struct, frozen=True, kw_only=True):
    """A restore, verification or import on one node. Either all parts succeed, or none does."""

    target: RestoreTarget
    parts: tuple[RestorePart, ...]
    node_id: NodeId | None = None
    """The node that receives the data. It may change while the restore is queued."""
    requested_node_id: NodeId | None = None
    """The node that the user has selected, if any."""
    check: Confidential[str] = ""
    """For a verification, the shell command that checks the restored data."""
    ignore_budget: bool = False
    no_retain: bool = False
    """Whether the user has waived the retained copy of the previous data."""
    part_index: int = 0
    """The part that the current phase is working on."""
    dump_index: int = 0
    """The dump of that part that the current run loads."""
    is_swapped: bool = False
    """Whether the node may have started to replace files."""
    is_activated: bool = False
    """Whether services may have written to the restored data."""
    run_id: str = ""
    """The ID of the current one-off run."""
    load_command: Confidential[str] = ""
    """The shell command that loads the dump in the current run."""
    is_load_started: bool = False
    """Whether part of the dump, or all of the archive, was sent. Neither can be sent again."""
    services: tuple[str, ...] = ()
    """Names of the services that are stopped or waiting because of the restore."""
    output: Text = ""
    """The end of the check's output."""
    unconfirmed: tuple[str, ...] = ()
    """The volume's services that were stopped, and have not been healthy with the restored data.

    If any remain at the end, the previous files never expire.
    """
    is_load_checked: bool = False
    """Whether the node has found data in the mount of the current dump, after its run exited."""

    @property
    def discards_previous(self) -> bool:
        """Whether previous files are deleted before the new data is written."""
        return any(part.discards_previous for part in self.parts)

    @property
    def has_dumps_left(self) -> bool:
        """Whether the current part has another dump after the current one."""
        return self.dump_index + 1 < len(self.parts[self.part_index].dumps)

    @property
    def loader(self) -> str:
        """The name of the service behind the current run, for messages."""
        part = self.parts[self.part_index]
        return part.dumps[self.dump_index].service if self.has_dumps_left else part.service

    @property
    def has_displaced_data(self) -> bool:
        """Whether the node must revert the restore before the previous data is usable again."""
        return self.is_swapped and self.target is RestoreTarget.EXISTING
