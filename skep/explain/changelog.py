"""Lists the releases of a stack in one sequence, with what each of them changed.

The changes come from the revisions of the services, because a stack's spec states only what was
requested. A deploy may never reach a service, or may undo a `service update`. The summaries name
fields, but no confidential values.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence

from skep.domain.base import Struct, replace
from skep.domain.messages.planning import PlannedChange, PlanStackResponse
from skep.domain.revisions import is_same_definition, is_service_number
from skep.domain.rows.objects import Revision
from skep.domain.rows.stacks import StackRevision
from skep.domain.rows.updates import RevisionOutcome
from skep.domain.spec.service import ServiceSpec
from skep.explain import diff
from skep.explain.stacks import partial_note, with_reason
from skep.explain.text import join_names, pluralize

# The number of fields that the plan of a rollback names for each service.
FIELDS_LIMIT = 8


class Release(Struct, frozen=True, kw_only=True):
    """An entry in a stack's history: a deploy, a rollback, or a change to individual services."""

    number: int
    created_at_ns: int
    author: str
    outcome: RevisionOutcome | None
    """Absent if the outcome is no longer known."""
    changes: str
    """A summary, such as "shop_web: image; shop_db removed"."""
    revision: StackRevision | None = None
    """The stack's revision. Absent for a change outside a deploy, such as `service update`."""


def list_releases(
    revisions: Sequence[StackRevision], services: Sequence[Revision]
) -> list[Release]:
    """Combine the revisions of a stack and of its services, latest first.

    Read `services` first, so that a deploy in between does not look like a `service update`.
    """
    stack_rows = {row.number: row for row in revisions}
    histories: dict[str, dict[int, Revision]] = defaultdict(dict)
    by_number: dict[int, list[Revision]] = defaultdict(list)
    for own in services:
        histories[own.spec.name][own.number] = own
        by_number[own.number].append(own)
    releases = [
        Release(
            number=row.number,
            created_at_ns=row.created_at_ns,
            author=row.author,
            outcome=row.outcome,
            changes=_describe_deploy(row, stack_rows.get(row.predecessor), histories),
            revision=row,
        )
        for row in revisions
    ]
    releases += (
        _build_service_release(rows, histories, is_followed=number < max(stack_rows, default=0))
        for number, rows in by_number.items()
        if is_service_number(revisions, number)
    )
    return sorted(releases, key=lambda release: -release.number)


def describe_revisions(revisions: Sequence[Revision]) -> dict[int, str]:
    """Summarize the origin and the changes of each of a service's revisions."""
    rows = {row.number: row for row in revisions}
    summaries = {}
    for row in revisions:
        before = rows.get(row.predecessor)
        changes = "" if before is None else _summarize_change(before.spec, row.spec)
        summaries[row.number] = "; ".join(filter(None, (row.note, changes))) or "updated"
    return summaries


def describe_rollback_goal(name: str, plan: PlanStackResponse, target: int | None) -> str:
    """Say which revisions a rollback undoes. `target` is the revision that the user has chosen."""
    numbers = [str(number) for number in plan.rollback.undoes]
    undone = f"revision{'s' if len(numbers) > 1 else ''} {', '.join(numbers)}"
    goals = [f"restore revision {target}"] * bool(target) + [f"undo {undone}"] * bool(numbers)
    return f"the rollback of {name} will {' and '.join(goals) or 'undo its latest deploy'}"


def describe_restored_services(plan: PlanStackResponse) -> Iterator[str]:
    """Yield a line for each service that a rollback changes."""
    for item in (item for item in plan.services if item.change is not PlannedChange.NONE):
        if item.new is None:
            effect = "will be removed"
        elif item.old is None:
            effect = f"will be recreated from revision {item.restores}"
        elif item.change is PlannedChange.RESTART:
            effect = "will be restarted"
        else:
            fields = join_names(
                [*map(_name_change, diff.changes(item.old, item.new))], FIELDS_LIMIT
            )
            move = f"will go from revision {item.revision} to {item.restores}"
            effect = with_reason(
                "will be scaled" if item.revision == item.restores else move, fields
            )
        yield f"{item.name} {effect}"


def _name_change(change: diff.Change) -> str:
    if change.old is None or change.new is None:
        return f"{change.field} {'added' if change.old is None else 'removed'}"
    # Other values may be confidential, and the output of a rollback often ends up in a CI log.
    is_shown = change.field in ("image", "deploy.replicas")
    return f"{change.field} {change.old} -> {change.new}" if is_shown else change.field


def _summarize_change(old: ServiceSpec, new: ServiceSpec) -> str:
    """Summarize the change from one revision of a service to the next, without replica counts."""
    changes = diff.release_changes(old, new)
    is_hidden = bool(diff.list_caveats((old, new)))
    if [change.field for change in changes] == ["force"]:
        return "restarted"
    return diff.summary(changes) or ("hidden values" if is_hidden else "updated")


def _build_service_release(
    rows: Sequence[Revision], histories: Mapping[str, Mapping[int, Revision]], *, is_followed: bool
) -> Release:
    """Describe a change outside a deploy. If `is_followed`, the stack has been deployed since."""
    parts = []
    for row in rows:
        before = histories[row.spec.name].get(row.predecessor)
        summary = "updated" if before is None else _summarize_change(before.spec, row.spec)
        parts.append(f"{row.spec.name}: {summary}{f' ({row.note})' if row.note else ''}")
    settled = (RevisionOutcome.CURRENT, RevisionOutcome.SUPERSEDED, None)
    outcomes = [row.outcome for row in rows]
    # Several services share a number if they were restarted together.
    outcome = min(outcomes, key=lambda item: settled.index(item) if item in settled else -1)
    if is_followed and outcome is RevisionOutcome.CURRENT:
        outcome = RevisionOutcome.SUPERSEDED
    return Release(
        number=rows[0].number,
        created_at_ns=rows[0].created_at_ns,
        author=rows[0].author,
        outcome=outcome,
        changes="; ".join(parts),
    )


def _describe_deploy(
    row: StackRevision,
    before: StackRevision | None,
    histories: Mapping[str, Mapping[int, Revision]],
) -> str:
    if not row.predecessor:
        skipped = f"not applied to {join_names(row.skipped)}" if row.skipped else ""
        parts = [f"created with {pluralize(len(row.spec.services), 'service')}", skipped]
    else:
        parts = [*_describe_services(row, before, histories), *_describe_removals(row, before)]
    if not parts and before is not None:
        is_same = replace(before.spec, services=row.spec.services) == row.spec
        parts = ["no changes" if is_same else "stack settings"]
    return "; ".join(filter(None, (row.note, partial_note(row), *parts)))


def _describe_services(
    row: StackRevision,
    before: StackRevision | None,
    histories: Mapping[str, Mapping[int, Revision]],
) -> Iterator[str]:
    """Yield what a stack revision changed in each of its services."""
    requested = {} if before is None else {spec.name: spec for spec in before.spec.services}
    for spec in row.spec.services:
        history, old = histories.get(spec.name, {}), requested.get(spec.name)
        own = history.get(row.number)
        running = _find_running(history, row.number)
        is_counted = not spec.autoscale and spec.name not in row.spec.preserve_replicas
        scaled = ["replicas"] if old and is_counted and old.replicas != spec.replicas else []
        suffix = " (not applied)" if spec.name in row.skipped and own is None else ""
        if running is not None:
            is_changed = own is not None or bool(suffix and running.spec != spec)
            old, new = running.spec, spec if own is None else own.spec
        else:
            # The service's revisions are gone, so only the stack's specs can be compared.
            is_skipped = before is not None and spec.name in before.skipped
            is_new = not own.predecessor if own else before is not None and old is None
            if is_new or (is_skipped and suffix and not history):
                yield f"{spec.name} added{suffix}"
                continue
            is_changed, new = bool(own) or bool(old and not is_same_definition(old, spec)), spec
        summary = [_summarize_change(old, new) if old else "updated"] if is_changed else []
        if summary or scaled:
            yield f"{spec.name}: {', '.join((*summary, *scaled))}{suffix}"


def _find_running(history: Mapping[int, Revision], number: int) -> Revision | None:
    """Return the revision that a service had before release `number`, if it is retained."""
    later = [row for row in history.values() if row.number >= number]
    if later:
        return history.get(min(later, key=lambda row: row.number).predecessor)
    return history[max(history)] if history else None


def _describe_removals(row: StackRevision, before: StackRevision | None) -> Iterator[str]:
    names = {spec.name for spec in row.spec.services}
    dropped = [s.name for s in (before.spec.services if before else ()) if s.name not in names]
    for name in dict.fromkeys((*dropped, *row.removed)):
        if name in row.removed:
            yield f"{name} removed{' (not applied)' if name in row.skipped else ''}"
        elif not row.is_automatic and not (before and name in before.skipped):
            yield f"{name} left out (not removed)"
