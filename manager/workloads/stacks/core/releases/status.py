"""Reports one release to the client that waits for it, whatever the stack's other releases do."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from skep.domain import stackstatus
from skep.domain.base import replace
from skep.domain.messages.control import ServiceView, StackView
from skep.domain.rows.releases import Release, ReleaseKind
from skep.domain.rows.stacks import Stack
from skep.domain.rows.updates import StackUpdate, UpdateState
from skep.manager.database.store.core.tables import View
from skep.manager.workloads.resources.core.stack_revisions import revisions_of
from skep.manager.workloads.stacks.core.releases import records


@dataclass(frozen=True)
class ReleaseReport:
    """The fields of a `StackView` that come from the stack's releases."""

    stack: Stack
    latest_release: int
    revision: int = 0
    excluded: tuple[str, ...] = ()

    def evaluate(self, services: Sequence[ServiceView]) -> StackView:
        """Return the stack's view, without its services."""
        included = [item for item in services if item.service.name not in self.excluded]
        return replace(
            stackstatus.evaluate(self.stack, included),
            services=(),
            revision=self.revision,
            excluded=self.excluded,
            latest_release=self.latest_release,
        )


def read_report(view: View, stack: Stack, revision: int = 0) -> ReleaseReport:
    """Report the release of a revision, or the whole stack if it is 0 or has been superseded."""
    releases = records.list_releases(view, stack.id)
    latest = next((row.number for row in releases if row.predecessor), 0)
    if not revision:
        return ReleaseReport(stack, latest)
    unfinished = [row for row in releases if row.is_open or row.status.state.is_paused]
    awaited = [row for row in unfinished if _is_awaited(view, stack, row, revision)]
    shown = [row for row in awaited if row.kind is not ReleaseKind.UPDATE]
    update = records.merge_statuses(shown) if shown else _find_ending(view, stack, revision)
    if update is None:
        return ReleaseReport(stack, latest)
    others = {name for row in unfinished for name in row.list_names()}
    others -= {name for row in awaited for name in row.list_names()}
    return ReleaseReport(replace(stack, update=update), latest, revision, tuple(sorted(others)))


def _is_awaited(view: View, stack: Stack, release: Release, revision: int) -> bool:
    """Return whether the result of a revision depends on an unfinished release."""
    deploy = stack.last_deploy
    if revision in (release.number, release.status.revision):
        return True
    if deploy is None or deploy.revision != revision:
        return False
    # A deploy of the whole stack also asks for the specs that earlier releases are rolling out.
    rows = (records.find_service(view, stack.id, name) for name in release.list_names())
    is_independent = deploy.is_partial or any(row and row.canary for row in rows)
    return release.id == deploy.release_id or not is_independent


def _find_ending(view: View, stack: Stack, revision: int) -> StackUpdate | None:
    """Return the status of a release that has ended, or None if a request has superseded it."""
    last = stack.update
    if last is None or last.revision == revision:
        return last
    history, deploy = revisions_of(view, stack), stack.last_deploy
    row = next((row for row in history if row.number == revision), None)
    is_latest = deploy is not None and deploy.revision == revision
    if row is None or (row.is_automatic and not is_latest):
        return None
    if rollback := next((r for r in history if r.is_automatic and revision in r.undoes), None):
        # A failure starts with the name of its service.
        names = (spec.name for spec in row.spec.services if str(row.failure).startswith(spec.name))
        message = f"rolled back to revision {rollback.restores}: " + row.failure
        return StackUpdate(
            state=UpdateState.ROLLBACK_COMPLETED,
            revision=revision,
            base_revision=rollback.restores,
            failed=max(names, key=len, default=""),
            reason=row.failure or message,
            message=(deploy.rollback_message if deploy and is_latest else "") or message,
            partial=rollback.partial,
        )
    if deploy and is_latest and deploy.rollback_message and last.state.is_rollback:
        return last
    # The history does not record whether a fix has interrupted a rollback.
    is_cut_short = row.outcome or row.abandoned_at_ns or row.restores
    if is_cut_short and not (is_latest or stack.complete_revision == revision):
        return None
    return StackUpdate(state=UpdateState.COMPLETED, revision=revision, message="completed")
