"""Limits how much content of relative mounts a stack keeps for rollbacks.

Every revision of a large directory is a full copy, so ten of them could exceed a deployer's quota
and block the next deploy.
"""

from __future__ import annotations

from skep.domain.bundles import BUNDLE_LIMIT_BYTES
from skep.domain.rows.objects import Secret
from skep.domain.rows.stacks import Stack
from skep.domain.spec.storage import content_of
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.services.revisions import files_of
from skep.manager.workloads.resources.core.checks import list_needed_specs
from skep.manager.workloads.resources.core.stack_revisions import revisions_of

HISTORY_LIMIT_BYTES = 3 * BUNDLE_LIMIT_BYTES
"""Maximum size of a stack's content, including the current revision. With one more upload, this is
half of the default quota.
"""


def find_expired_content(view: View, stack: Stack) -> set[str]:
    """Return the IDs of the secrets with content that only revisions beyond the limit use.

    The latest two complete revisions, and content that a service needs, are kept at any size.
    """
    kept: set[str] = set()
    expired: set[str] = set()
    size_bytes = complete = 0
    for revision in revisions_of(view, stack):
        mounts = (mount for spec in revision.list_specs() for mount in spec.task.run.mounts)
        ids = {use.id for use in content_of(mounts)} - kept - expired
        size_bytes += sum(len(row.spec.data) for id_ in ids if (row := view.get(Secret, id_)))
        is_kept = complete < 2 or size_bytes <= HISTORY_LIMIT_BYTES
        (kept if is_kept else expired).update(ids)
        complete += revision.number <= stack.complete_revision and not revision.failure
    specs = (*list_needed_specs(view), *stack.spec.services) if expired else ()
    return expired - {use.id for spec in specs for _, use in files_of(spec)}
