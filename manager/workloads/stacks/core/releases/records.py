"""Stores the releases of a stack, and summarizes them in `Stack.update` and `Stack.watch`.

Every write here may change the stack's row, so callers must read that row again before writing it.
"""

from __future__ import annotations

from collections.abc import Container, Sequence, Set
from dataclasses import dataclass

from skep.domain import stackstatus
from skep.domain.base import replace
from skep.domain.messages.control import ServiceView, StackView
from skep.domain.revisions import is_same_definition
from skep.domain.rows.objects import Service
from skep.domain.rows.releases import Release, ReleaseKind
from skep.domain.rows.stacks import ReleaseWatch, Stack
from skep.domain.rows.updates import StackUpdate, UpdateState, as_paused
from skep.domain.tasktext import Text
from skep.manager.database.store.core.features import check_converted
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.services.revisions import REVISION_HISTORY_LIMIT
from skep.manager.workloads.resources.core.stack_revisions import revisions_of

# A Docker client's deploy has a row for each service, and one command must be able to delete all.
HISTORY_ROWS_LIMIT = 250


def list_releases(view: View, stack_id: str) -> list[Release]:
    """Return a stack's releases, starting with the one that was last opened or committed."""
    return sorted(view.releases_of(stack_id), key=lambda row: (-row.position, row.id))


def list_open(view: View, stack_id: str) -> list[Release]:
    """Return a stack's open releases, latest first."""
    return [release for release in list_releases(view, stack_id) if release.is_open]


def list_other_names(view: View, release: Release) -> set[str]:
    """Return the services of the stack's other open deploys and rollbacks."""
    others = (row for row in list_open(view, release.stack_id) if row.id != release.id)
    return {name for row in others if _is_shown(row) for name in row.list_names()}


def get_stack(view: View, stack_id: str) -> Stack:
    """Return the current row of a stack that is known to exist."""
    stack = view.get(Stack, stack_id)
    assert stack is not None, stack_id
    return stack


def find_service(view: View, stack_id: str, name: str) -> Service | None:
    """Return a service of a stack, unless it is being removed."""
    row = view.named(Service, name)
    return row if row is not None and row.stack_id == stack_id and not row.is_removing else None


def list_services(view: View, stack_id: str) -> list[Service]:
    """Return the services of a stack that are not being removed."""
    return [row for row in view.all(Service) if row.stack_id == stack_id and not row.is_removing]


def save_as_latest(tx: Transaction, release: Release) -> Release:
    """Store a release as the first to be undone, and return it. A new one has an empty ID."""
    position = 1 + max((row.position for row in tx.releases_of(release.stack_id)), default=0)
    release = replace(release, id=release.id or f"{release.stack_id}.{position}", position=position)
    save(tx, release)
    numbers = set[int]()
    for index, row in enumerate(list_releases(tx, release.stack_id)):
        # Undoing the oldest release needs the revision before it.
        if len(numbers) < REVISION_HISTORY_LIMIT - 1 and index < HISTORY_ROWS_LIMIT:
            numbers.add(row.number)
        if row.number not in numbers and not (row.is_open or row.is_watched or _is_shown(row)):
            discard(tx, row)
    return release


def save(tx: Transaction, release: Release) -> None:
    """Store a release, or delete it if it has ended and cannot be undone."""
    check_converted(get_stack(tx, release.stack_id))
    old = tx.get(Release, release.id)
    if release == old:
        return
    if release.is_open or release.is_watched or release.predecessor:
        (tx.create if old is None else tx.update)(release)
    elif old is not None:
        tx.remove(Release, release.id)
    if release.kind is not ReleaseKind.UPDATE:
        _summarize(tx, release, was_shown=old is not None and _is_shown(old))


def discard(tx: Transaction, release: Release) -> None:
    """Delete a release that has been replaced or undone."""
    save(tx, replace(as_committed(release, tx.now_ns), predecessor=0))


def delete_stack(tx: Transaction, stack: Stack) -> None:
    """Delete a stack's row, with its revisions and releases."""
    for row in (*revisions_of(tx, stack), *tx.releases_of(stack.id), stack):
        tx.remove(type(row), row.id)


def pause(tx: Transaction, release: Release, message: Text) -> None:
    """Stop advancing a release until a user acts. The rollouts that it has started continue."""
    status = replace(as_paused(release.status, message, tx.now_ns), awaiting_promotion=())
    save(tx, replace(release, status=status, watch=_end_watch(release)))


def with_status(release: Release, **changes: object) -> Release:
    """Return a release with other values in its status."""
    return replace(release, status=replace(release.status, **changes))


def as_committed(release: Release, now_ns: int) -> Release:
    """Return a release that has ended, and is not watched."""
    is_rollback = release.status.state.is_rollback
    return with_status(
        replace(release, watch=_end_watch(release)),
        state=UpdateState.ROLLBACK_COMPLETED if is_rollback else UpdateState.COMPLETED,
        message=release.status.message if is_rollback else "completed",
        finished_at_ns=now_ns,
        awaiting_promotion=(),
    )


def without(release: Release, names: Container[str]) -> Release:
    """Return a release without some of its services."""
    status, watch = release.status, release.watch
    if watch is not None:
        watched = tuple(name for name in watch.services if name not in names)
        watch = replace(watch, services=watched, is_active=watch.is_active and bool(watched))
    changes = tuple(change for change in release.changes if change.name not in names)
    return with_status(
        replace(release, changes=changes, watch=watch),
        services=tuple(change for change in status.services if change.name not in names),
        removed=tuple(name for name in status.removed if name not in names),
    )


def as_unreleased(release: Release, names: Container[str]) -> Release:
    """Return a release that does not commit the new specs of services, which were cut short."""
    changes = (replace(c, after=c.before) if c.name in names else c for c in release.changes)
    return replace(release, changes=tuple(changes))


def list_deleted(view: View, release: Release) -> set[str]:
    """Return the services of an open release that have been removed in spite of it."""
    names = (change.name for change in release.changes if change.after and release.is_open)
    return {name for name in names if find_service(view, release.stack_id, name) is None}


def commit_separately(tx: Transaction, release: Release, names: Set[str]) -> None:
    """Store some services of a release as a committed release. The caller updates the rest."""
    part = without(release, (release.list_names() | release.status.list_names()) - names)
    if part.changes:
        # The rest only shrinks, so its size is unique.
        part = replace(part, id=f"{release.id}.{len(release.changes)}", watch=None)
        save(tx, as_committed(part, tx.now_ns))


def forget(tx: Transaction, service: Service, restored: int) -> bool:
    """Drop the changes that a service has undone by returning to an earlier revision.

    An open deploy keeps the service, because its other services may depend on the change.

    Returns:
        Whether any change was dropped.
    """
    rows = list_releases(tx, service.stack_id or "")
    own = [release for release in rows if service.name in release.list_names()]
    undone = [
        release
        for release in own
        # A restart has a higher number than a deploy that was still waiting to change the service.
        if release.number > restored
        or (release is own[0] and _is_reversed(tx, release, service, restored))
        if release.kind is ReleaseKind.UPDATE or not release.is_open
    ]
    for release in undone:
        rest = without(release, (service.name,))
        [change] = (change for change in release.changes if change.name == service.name)
        is_older = (change.revision or 0) < restored and change.before != service.spec
        if is_older and not release.is_open:
            # It has replaced the release of the restored revision, which can still be undone.
            rest = replace(rest, changes=(*rest.changes, replace(change, after=service.spec)))
            if release.status.failed == service.name:
                rest = with_status(rest, failed="")  # Only the undone version has failed.
        (save if rest.changes else discard)(tx, rest)
    return bool(undone)


def _is_reversed(view: View, release: Release, service: Service, restored: int) -> bool:
    """Return whether a release has replaced the service's version only after `restored`."""
    [change] = (change for change in release.changes if change.name == service.name)
    first, spec = change.revision or 0, service.spec
    rows = view.revisions_of(service.id)
    kept = {row.number: row.spec for row in rows if first <= row.number <= restored}
    is_kept = first in kept and all(is_same_definition(item, spec) for item in kept.values())
    return is_kept and not (change.after and is_same_definition(change.after, spec))


def _end_watch(release: Release) -> ReleaseWatch | None:
    return release.watch and replace(release.watch, is_active=False, suspect="", confirms_at_ns=0)


def _is_shown(release: Release) -> bool:
    """Return whether a release determines the status of the stack as a whole."""
    is_unfinished = release.is_open or release.status.state.is_paused
    return is_unfinished and release.kind is not ReleaseKind.UPDATE


def _summarize(tx: Transaction, changed: Release, *, was_shown: bool) -> None:
    stack = get_stack(tx, changed.stack_id)
    releases, update, deploy = list_releases(tx, stack.id), stack.update, stack.last_deploy
    if shown := list(filter(_is_shown, releases)):
        # The scheduler and the admission checks expect waiting changes only of an active update.
        update = _merge_statuses(shown, [row for row in shown if row.status.state.is_active])
    elif was_shown:
        update = changed.status
        if update.state.is_rollback and deploy and deploy.revision > changed.number:
            # The failure behind this rollback does not concern the deploy that has followed it.
            update = replace(update, state=UpdateState.COMPLETED, message="completed", partial=None)
        if not update.state.is_rollback:
            update = replace(update, revision=stack.revision, failed="", reason="")
    watches = [row.watch for row in releases if row.watch and row.is_watched]
    watch = (changed.watch if stack.active_watch else None) or stack.watch
    if watches:
        watch = replace(watches[0], services=tuple(n for item in watches for n in item.services))
    if (update, watch) != (stack.update, stack.watch):
        tx.update(replace(stack, update=update, watch=watch))


def _merge_statuses(releases: Sequence[Release], preferred: Sequence[Release] = ()) -> StackUpdate:
    """Return the status of the release that needs the most attention, with the changes of all."""
    statuses = [release.status for release in preferred or releases]
    lead = min(statuses, key=lambda item: (bool(item.awaiting_promotion), item.state.is_paused))
    awaiting = (name for status in statuses for name in status.awaiting_promotion)
    unfinished = [release.status for release in reversed(releases) if release.is_open]
    changes = {change.name: change for status in unfinished for change in status.services}
    return replace(
        lead,
        services=tuple(changes.values()),
        removed=tuple(name for status in unfinished for name in status.removed),
        awaiting_promotion=tuple(dict.fromkeys(awaiting)) if lead.awaiting_promotion else (),
    )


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
    releases = list_releases(view, stack.id)
    latest = next((row.number for row in releases if row.predecessor), 0)
    if shown := list(filter(_is_shown, releases)):
        stack = replace(stack, update=_merge_statuses(shown))
    if not revision:
        return ReleaseReport(stack, latest)
    unfinished = [row for row in releases if row.is_open or row.status.state.is_paused]
    awaited = [row for row in unfinished if _is_awaited(view, stack, row, revision)]
    shown = [row for row in awaited if row.kind is not ReleaseKind.UPDATE]
    update = _merge_statuses(shown) if shown else _find_ending(view, stack, revision)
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
    rows = (find_service(view, stack.id, name) for name in release.list_names())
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
