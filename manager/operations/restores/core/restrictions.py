"""Passes the restriction of a backup on to the volume that it is restored into, and that of the
previous files on to their retained copy.
"""

from __future__ import annotations

from skep.domain.base import NodeId, replace
from skep.domain.principal import DataRestriction, merge_restrictions
from skep.domain.rows.backups import Backup
from skep.domain.rows.objects import Volume
from skep.domain.rows.restores import Restore, RestorePart, RestoreTarget
from skep.domain.spec.preview import READ_ONLY
from skep.domain.tasktext import join_text
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.tables import View
from skep.manager.operations.core.step import Step
from skep.manager.operations.restores.core import runs
from skep.manager.operations.restores.core.mounts import find_service
from skep.manager.operations.restores.core.placement import get_volume
from skep.manager.orchestration.services.previews import is_offered
from skep.manager.orchestration.services.principals import is_in_preview
from skep.manager.workloads.authorization.core import data


def _find_inherited(view: View, part: RestorePart) -> DataRestriction | None:
    """Return a backup's restriction, unless the target's users may mount its source anyway."""
    backup = view.get(Backup, part.backup_id)
    if backup is None or backup.home_volume_id == part.volume_id:
        return None
    source = view.get(Volume, backup.home_volume_id)
    if source is not None and data.restriction_of_volume(view, source) is None:
        offer = f"volume:{source.name}{READ_ONLY}"
        if is_offered(view, get_volume(view, part).stack, source.stack, offer):
            return None
    return backup.restriction


def check_readers(view: View, restore: Restore, part: RestorePart) -> None:
    """Raise CallError if a part would hand restricted data to a service that may not have it.

    This applies to admins too: such a service could print the data as soon as it starts.
    """
    if (restriction := _find_inherited(view, part)) is None:
        return
    indexes = range(len(part.dumps) or runs.needs_run(restore, part))
    loaders = [find_service(view, part, index) for index in indexes]
    for service in (*loaders, *data.list_readers(view, get_volume(view, part))):
        if data.may_receive(view, service, restriction):
            continue
        if is_in_preview(view, service):
            problem = "belongs to a preview; to share the data anyway, export and import it"
        elif service in loaders:
            problem = "has a deployer's spec; roll it back to an admin's revision first"
        else:
            problem = "has a deployer's spec; restore into a new volume with --to"
        raise failed_precondition(
            f"only {restriction.audience} may read {part.source}, but service {service.name} would "
            f"receive its data, and {problem}"
        )


def restrict_previous(step: Step[Restore], node_id: NodeId) -> None:
    """Record the restriction of the files that a restore will set aside on a node."""

    def restrict(part: RestorePart) -> RestorePart:
        restriction = data.restriction_of_files(step.tx, get_volume(step.tx, part), node_id)
        return replace(part, previous_restriction=restriction)

    step.update(parts=tuple(map(restrict, step.state.parts)))


def restrict_target(step: Step[Restore], part: RestorePart) -> None:
    """Restrict a part's volume, and the restore's output, before they receive any data."""
    volume = get_volume(step.tx, part)
    source = step.tx.get(Backup, part.backup_id) or part.retained
    step.restrict(
        data.restriction_of_volume(step.tx, volume), source.restriction if source else None
    )
    restriction = merge_restrictions(volume.restriction, _find_inherited(step.tx, part))
    if restriction is None or restriction == volume.restriction:
        return
    step.tx.update(replace(volume, restriction=restriction))
    if step.state.target is not RestoreTarget.SCRATCH:
        warning = (
            f"like {part.source}, volume {volume.display_name} is only for {restriction.audience}"
        )
        step.write(warning=join_text("\n", filter(None, (step.operation.warning, warning))))
