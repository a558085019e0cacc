"""Records who may read a backup."""

from __future__ import annotations

from typing import NamedTuple

from skep.domain.base import replace
from skep.domain.principal import ADMIN_ONLY, DataRestriction, merge_restrictions
from skep.domain.rows.backups import Backup
from skep.domain.rows.objects import Service, Volume
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.operations.backups.core import sources
from skep.manager.operations.backups.core.coverage import VolumeCopy
from skep.manager.workloads.authorization.core import data
from skep.restic.errors import Failure


class SourceRestrictions(NamedTuple):
    """The restrictions of the sources of a backup."""

    volume_id: str = ""
    of_volume: DataRestriction | None = None
    of_services: DataRestriction | None = None
    is_admin_volume: bool = False
    """Whether a node has reported that only admins may mount the volume."""

    @property
    def combined(self) -> DataRestriction | None:
        """The restriction of data from all of the sources."""
        return merge_restrictions(self.of_volume, self.of_services)

    def merge(self, other: SourceRestrictions) -> SourceRestrictions:
        """Return the restrictions of a backup that has the data of both."""
        return SourceRestrictions(
            self.volume_id or other.volume_id,
            merge_restrictions(self.of_volume, other.of_volume),
            merge_restrictions(self.of_services, other.of_services),
            self.is_admin_volume or other.is_admin_volume,
        )


UNRESTRICTED = SourceRestrictions()


def of_copy(view: View, copy: VolumeCopy) -> SourceRestrictions:
    """Return the restrictions of a copy, of its service, and of the tasks that run commands."""
    services = [copy.service]
    for name, running in sources.find_running(view, copy).items():
        spec = running.revision.spec
        provides_data = name == copy.service.name or spec.backup or running.get_hook("before")
        if provides_data and (service := view.named(Service, name)):
            services.append(replace(service, spec=spec))
    return SourceRestrictions(
        copy.volume.id,
        data.restriction_of_volume(view, copy.volume),
        data.restriction_of_services(view, copy.volume.stack, services),
    )


def of_report(*, is_admin_volume: bool, is_admin_task: bool) -> SourceRestrictions:
    """Return the restrictions that only the node knows; see `BackupResult`."""
    return SourceRestrictions(
        of_volume=ADMIN_ONLY if is_admin_volume else None,
        of_services=ADMIN_ONLY if is_admin_task else None,
        is_admin_volume=is_admin_volume,
    )


def of_failure(failure: Failure | None) -> DataRestriction | None:
    """Return who may read restic's output. Unless it is about files, it names the destination."""
    return None if failure in (None, Failure.INCOMPLETE) else ADMIN_ONLY


def of_backup(backup: Backup, volume_id: str) -> SourceRestrictions:
    """Return the restrictions of an earlier backup, for a backup of `volume_id` that reuses it."""
    if backup.home_volume_id == volume_id:
        return SourceRestrictions(of_services=backup.restriction)
    return SourceRestrictions(of_volume=backup.restriction)


def apply(tx: Transaction, backup: Backup, restrictions: SourceRestrictions) -> Backup:
    """Return a new backup with its restriction, and remember what a node has reported."""
    volume = tx.get(Volume, restrictions.volume_id)
    if restrictions.is_admin_volume and volume is not None and volume.restriction != ADMIN_ONLY:
        # Otherwise, deployers could mount it once it is recovered on a node without that backing.
        tx.update(replace(volume, restriction=ADMIN_ONLY))
    restriction = restrictions.combined
    # An admin-only backing does not come back with the data, and may be all that has kept a
    # deployer's service from reading it.
    recorded = None if volume is None or volume.restriction == ADMIN_ONLY else volume.restriction
    has_home = restriction is not None and restrictions.of_volume in (None, recorded)
    home_volume_id = restrictions.volume_id if has_home else ""
    return replace(backup, restriction=restriction, home_volume_id=home_volume_id)
