"""Checks each stack revision that an automatic image update creates."""

from __future__ import annotations

from collections.abc import Callable

from skep.domain.base import Pairs, replace
from skep.domain.rows.auto_updates import IMAGE_UPDATE
from skep.domain.rows.stacks import Stack, StackRevision
from skep.domain.spec.service import RunSpec, ServiceSpec, with_digest_of
from skep.manager.database.store.core.tables import View
from skep.manager.workloads.resources.core.stack_revisions import revisions_of


class AutoUpdateChecker:
    """An update changes only digests, follows a decided release, and never repeats a failure."""

    def __init__(self, report: Callable[[str], None]) -> None:
        self._report = report
        self._seen: set[str] = set()
        self._watched_until_ns: dict[int, int] = {}
        self._decided: set[int] = set()
        self._rolled_back: set[str] = set()

    def check(self, view: View, stack: Stack) -> None:
        """Check the new revisions of a stack. Call this at least once per revision."""
        if stack.update is None or not stack.update.state.is_active:
            self._decided.add(stack.revision)
        self._decided.add(stack.complete_revision)
        if stack.watch is not None:
            self._watched_until_ns[stack.watch.revision] = stack.watch.ends_at_ns
        if f"{stack.id}.{stack.revision}" in self._seen:
            return
        rows = {row.number: row for row in reversed(revisions_of(view, stack))}
        for row in (row for row in rows.values() if row.id not in self._seen):
            self._seen.add(row.id)
            if row.restores:
                self._rolled_back |= _list_images(rows[row.predecessor]) - _list_images(row)
            elif IMAGE_UPDATE in row.author:
                self._check_update(rows[row.predecessor], row)

    def _check_update(self, old: StackRevision, new: StackRevision) -> None:
        subject = f"the image update in revision {new.number}"
        if _without_digests(old) != _without_digests(new):
            self._report(f"{subject} changes more than digests")
        if old.number not in self._decided or new.created_at_ns < self._watched_until_ns.get(
            old.number, 0
        ):
            self._report(f"{subject} interrupts an undecided release")
        if _list_images(new) & self._rolled_back:
            self._report(f"{subject} repeats an image that was rolled back")
        if len(_list_images(new)) > 1:
            self._report(f"{subject} leaves a service behind")


def _list_images(row: StackRevision) -> set[str]:
    platforms: list[Pairs] = [spec.task.run.image_platforms for spec in row.spec.services]
    return {dict(entries)[""] for entries in platforms if entries}


def _without_digests(row: StackRevision) -> list[ServiceSpec]:
    # A revision records the counts that services have been scaled to.
    return [replace(with_digest_of(spec, RunSpec()), replicas=0) for spec in row.spec.services]
