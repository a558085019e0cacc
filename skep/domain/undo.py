"""Undoes deploys in a stack's history. Every rollback without an explicit target starts here.

A deploy's changes are the differences between its revision and the previous one. Where it replaced
a version that had not been fully released, its revision records the version that had
(`StackRevision.released`). Undoing a deploy reverts only its own changes, and those of the
unfinished deploys that it replaced (`StackRevision.replaces`).
"""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from skep.domain.base import replace
from skep.domain.releases import is_same_version, with_preserved_fields
from skep.domain.reverts import (
    by_name,
    find_invalidity,
    revert_service,
    revert_stack,
    with_services,
)
from skep.domain.revisions import is_same_definition
from skep.domain.rows.stacks import ReleasedService, StackRevision
from skep.domain.spec.service import ServiceSpec, StackSpec
from skep.domain.stackhistory import with_outcomes
from skep.domain.storage import has_writable_storage, write_same_storage

_Specs = Mapping[str, ServiceSpec]


@dataclass(frozen=True)
class Undo:
    """The result of undoing some deploys of a stack."""

    spec: StackSpec
    base: StackRevision
    """The revision that has `spec`, or else the revision before the earliest undone deploy."""
    deploys: tuple[int, ...] = ()
    """The revisions that are undone."""
    conflicts: Mapping[str, str] = field(default_factory=dict)
    """Why services cannot be reverted without undoing a later change, by name."""
    is_checked: bool = True
    """Whether all revisions that `spec` is composed of were authorized."""
    steps: tuple[tuple[_Specs, _Specs], ...] = ()
    """The changed services before and after each undone deploy, in the order of undoing."""

    def revert(self, spec: ServiceSpec) -> ServiceSpec | None:
        """Undo the deploys in the spec of a running service. Return None on a conflict."""
        for before, after in self.steps:
            if spec.name in before and spec.name in after:
                reverted = revert_service(before[spec.name], after[spec.name], spec)
                if reverted is None:
                    return None
                spec = reverted
        return spec

    def list_kept(self, running: Iterable[ServiceSpec]) -> tuple[str, ...]:
        """Return the services that differ from `base` in `spec`, or in their `running` specs."""
        base, specs = by_name(self.base.spec.services), by_name((*self.spec.services, *running))
        changed = (n for n in base.keys() & specs if not is_same_definition(base[n], specs[n]))
        return tuple(sorted((*changed, *base.keys() ^ specs.keys())))


def undo_deploy(revisions: Sequence[StackRevision], number: int) -> Undo | None:
    """Undo one deploy, which may be followed by others. Return None if it is not retained.

    Args:
        revisions: The retained revisions, latest first.
        number: The deploy's revision.
    """
    rows = {row.number: row for row in revisions}
    undone = {undone for row in revisions for undone in row.undoes}
    later = (row for row in revisions if row.number > number and row.number not in undone)
    # A later deploy may have introduced the very version that this one did.
    introduced = {n for row in later if not row.undoes for n in _list_new_versions(rows, row)}
    start = Undo(revisions[0].spec, revisions[0], is_checked=revisions[0].is_checked)
    undo = _extend(start, rows, number, undone, introduced)
    since = {undone for row in revisions if row.number > number for undone in row.undoes}
    return undo and _with_base(_undo_again(undo, rows, number, since), revisions)


def undo_latest(revisions: Sequence[StackRevision]) -> Undo | None:
    """Plan the default manual rollback, or return None if there is nothing to roll back to.

    It undoes the latest deploy that is still in effect, and continues with earlier deploys while
    the result is a release that has failed or been rolled back. Repeated rollbacks therefore go
    further back. After a partial rollback, it undoes the rest of the failed deploy.

    Args:
        revisions: The retained revisions, latest first.
    """
    if not revisions:
        return None
    history, rows = with_outcomes(revisions), {row.number: row for row in revisions}
    undo = Undo(history[0].spec, history[0], is_checked=history[0].is_checked)
    undone: set[int] = set()
    for number in _list_in_effect(rows, history[0], undone):
        extended = _extend(undo, rows, number, undone)
        if extended is None:
            return None
        undo = _undo_again(extended, rows, number, undone)
        undone.update(undo.deploys)
        same = next((row for row in history if is_same_stack(row.spec, undo.spec)), None)
        if undo.conflicts or same is None or (same is not history[0] and not _has_failed(same)):
            return _with_base(undo, history)
    return None


def default_rollback_target(revisions: Sequence[StackRevision]) -> int | None:
    """Return the revision that `undo_latest` returns to, apart from the changes that it keeps."""
    undo = undo_latest(revisions)
    return None if undo is None else undo.base.number


def released_spec(previous: StackSpec, released: Iterable[ReleasedService]) -> StackSpec:
    """Return what had been fully released before a deploy. `previous` is the spec it replaced."""
    specs = {**by_name(previous.services), **{entry.name: entry.spec for entry in released}}
    services = tuple(spec for spec in specs.values() if spec is not None)
    return previous if services == previous.services else with_services(previous, services)


def list_effective(
    rows: Mapping[int, StackRevision], numbers: Iterable[int], spec: StackSpec
) -> Iterator[int]:
    """Yield the retained deploys that make a difference when all of them are undone in `spec`.

    Each is compared with the result of undoing the later ones. For example, undoing the return to
    a service's former name removes the service, and only undoing the first rename restores it.
    """
    for number in sorted(numbers, reverse=True):
        if (before := _find_spec_before(rows, number)) is not None:
            reverted, conflicts = revert_stack(before, rows[number].spec, spec)
            if conflicts or not is_same_stack(reverted, spec):
                yield number
            spec = spec if conflicts else reverted


def is_same_stack(first: StackSpec, second: StackSpec) -> bool:
    """Return whether two specs differ only in order, or in what a deploy takes from services."""
    others, kept = by_name(second.services), first.preserve_replicas
    if others.keys() != {spec.name for spec in first.services}:
        return False
    return _describe_rest(first) == _describe_rest(second) and all(
        with_preserved_fields(spec, others[spec.name], kept)
        == with_preserved_fields(with_preserved_fields(others[spec.name], spec), others[spec.name])
        for spec in first.services
    )


def _describe_rest(spec: StackSpec) -> object:
    lists = ("networks", "preserve_replicas", "dependencies", "external_volumes", "omitted")
    rest = replace(spec, services=(), **dict.fromkeys(lists, ()))
    return rest, [set(getattr(spec, name)) for name in lists]


def _has_failed(row: StackRevision) -> bool:
    return row.abandoned_at_ns is not None or bool(row.partial and row.partial.failed)


def _list_in_effect(
    rows: Mapping[int, StackRevision], latest: StackRevision, undone: set[int]
) -> Iterator[int]:
    """Yield the deploys that the stack's spec consists of, latest first, and update `undone`."""
    if latest.partial is not None:
        yield from latest.undoes[:1]
    row: StackRevision | None = latest
    while row is not None:
        if row.undoes and row.partial is None:
            undone.update(row.undoes)
        elif not row.restores and row.number not in undone:
            yield row.number
        is_explicit = row.restores and not (row.undoes or row.is_automatic)
        earlier = (number for number in rows if number < row.number)
        row = rows.get(row.restores if is_explicit else max(earlier, default=0))


def _extend(
    undo: Undo,
    rows: Mapping[int, StackRevision],
    number: int,
    undone: Collection[int],
    introduced: Collection[str] = (),
) -> Undo | None:
    """Also undo a deploy, and the deploys that it replaced unless that causes a conflict.

    An unfinished rename is undone in spite of a conflict, and even if it has been undone while this
    deploy hid it. Otherwise, neither name would remain.
    """
    result = _add_step(undo, rows, number, introduced)
    for replaced in () if result is None else rows[number].replaces:
        assert result is not None, number
        has_removed = replaced in rows and rows[replaced].removed
        is_rename = has_removed and any(not e.spec for e in rows[number].released)
        if replaced in undone and not is_rename:
            continue
        if (extended := _add_step(result, rows, replaced, introduced)) is None:
            continue
        if is_rename or extended.conflicts.keys() <= result.conflicts.keys():
            result = extended
    return result


def _undo_again(
    undo: Undo, rows: Mapping[int, StackRevision], number: int, undone: Collection[int]
) -> Undo:
    """Revert the changes of `undone` deploys that deploy `number` had overwritten until now.

    Their rollback left those services as they were, so undoing `number` would bring them back.
    """
    names = {name for _, after in undo.steps for name in after}
    for earlier in sorted((n for n in rows if n < number), reverse=True):
        row, before = rows[earlier], _find_spec_before(rows, earlier)
        if earlier not in undone and earlier not in undo.deploys:
            names -= set(_list_new_versions(rows, row))
        if earlier not in undone or before is None:
            continue
        old, new, current = map(by_name, (before.services, row.spec.services, undo.spec.services))
        reverted = {
            name: spec
            for name in sorted(names.intersection(old, new, current))
            if not has_writable_storage(new[name])
            and (spec := revert_service(old[name], new[name], current[name]))
            and spec != current[name]
        }
        if reverted:
            undo = dataclasses.replace(
                undo,
                spec=with_services(undo.spec, (current | reverted).values()),
                base=min(undo.base, rows[row.predecessor], key=lambda base: base.number),
                is_checked=undo.is_checked and rows[row.predecessor].is_checked,
                steps=(*undo.steps, ({n: old[n] for n in reverted}, {n: new[n] for n in reverted})),
            )
    return undo


def _add_step(
    undo: Undo, rows: Mapping[int, StackRevision], number: int, introduced: Collection[str]
) -> Undo | None:
    before = _find_spec_before(rows, number)
    if before is None:
        return None
    row, previous = rows[number], rows[rows[number].predecessor]
    old, new, current = map(by_name, (before.services, row.spec.services, undo.spec.services))
    same = (name for name in introduced if name in new and name in current)
    pinned = {name for name in same if is_same_version(new[name], current[name])}
    pinned &= set(_list_new_versions(rows, row))
    spec, conflicts = revert_stack(before, row.spec, undo.spec, pinned)
    changed = [n for n in old.keys() | new if old.get(n) != new.get(n) and n not in pinned]
    return Undo(
        spec=spec,
        base=min(undo.base, previous, key=lambda row: row.number),
        deploys=(*undo.deploys, number),
        conflicts={**undo.conflicts, **conflicts},
        is_checked=undo.is_checked and previous.is_checked,
        steps=(
            *undo.steps,
            ({n: old[n] for n in changed if n in old}, {n: new[n] for n in changed if n in new}),
        ),
    )


def _with_base(undo: Undo, revisions: Sequence[StackRevision]) -> Undo:
    """Refer to the revision that has the resulting spec, if there is one."""
    for row in (undo.base, *(row for row in revisions[1:] if not _has_failed(row))):
        if not undo.conflicts and is_same_stack(row.spec, undo.spec):
            return Undo(row.spec, row, undo.deploys, {}, row.is_checked, undo.steps)
    conflicts = dict((*_find_second_writers(undo.spec, revisions), *_find_dropped(undo, revisions)))
    conflicts |= find_invalidity(undo.spec) | dict(undo.conflicts)
    return dataclasses.replace(undo, conflicts=conflicts)


def _find_dropped(undo: Undo, revisions: Sequence[StackRevision]) -> Iterator[tuple[str, str]]:
    """Yield the services that the result lacks, although no completed deploy has dropped them."""
    kept = (
        row
        for row in revisions
        if row.number > undo.base.number and not (row.number in undo.deploys or row.is_unfinished)
    )
    names = by_name(undo.base.spec.services).keys() & by_name(revisions[0].spec.services)
    names = names.intersection(*(by_name(row.spec.services) for row in kept))
    for name in sorted(names - by_name(undo.spec.services).keys()):
        yield name, f"{name} would be removed"


def _find_second_writers(
    spec: StackSpec, revisions: Sequence[StackRevision]
) -> Iterator[tuple[str, str]]:
    """Yield each service that would get back storage that no deploy has shared with its writer.

    The reason comes with the service's name, because there is no conflict if it is retained.
    """
    deployed = [by_name(row.spec.services) for row in revisions]
    writers = [
        item for item in spec.services if has_writable_storage(item) and not item.mode.is_job
    ]
    for restored in writers:
        current = deployed[0].get(restored.name)
        if current is not None and current.task.run.mounts == restored.task.run.mounts:
            continue
        for other in (item for item in writers if write_same_storage(restored, item)):
            pairs = ((specs.get(restored.name), specs.get(other.name)) for specs in deployed)
            if other is not restored and not any(
                a and b and write_same_storage(a, b) for a, b in pairs
            ):
                names = f"{restored.name} and {other.name}"
                yield restored.name, f"{names} would write to the same storage"
                break


def _find_spec_before(rows: Mapping[int, StackRevision], number: int) -> StackSpec | None:
    row = rows.get(number)
    previous = None if row is None else rows.get(row.predecessor)
    return None if row is None or previous is None else released_spec(previous.spec, row.released)


def _list_new_versions(rows: Mapping[int, StackRevision], row: StackRevision) -> Iterator[str]:
    """Yield the services that a revision has added or given another version."""
    before = _find_spec_before(rows, row.number)
    old = {} if before is None else by_name(before.services)
    for spec in () if before is None else row.spec.services:
        if spec.name not in old or not is_same_version(old[spec.name], spec):
            yield spec.name
