"""Builds releases from what `database.conversions.stacks` has kept of the rows of 0.4.0.

That release held the changes of all unfinished deploys in one update, and derived its rollbacks
from the history. Each unfinished or watched deploy becomes a release, and so do the last completed
deploy and the latest update of each service. Earlier revisions can only be restored by number.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import msgspec

from skep.domain.base import Struct, replace
from skep.domain.principal import UNKNOWN_PRINCIPAL, Principal
from skep.domain.revisions import by_name, is_same_definition
from skep.domain.rows.objects import Revision, Service, revision_id
from skep.domain.rows.releases import Release, ReleaseKind, SpecChange
from skep.domain.rows.stacks import Stack, StackRevision
from skep.domain.rows.updates import RevisionOutcome, StackUpdate, UpdateState
from skep.domain.spec.modes import with_replicas
from skep.domain.spec.service import ServiceSpec
from skep.manager.database.store.core.command import is_too_big, wire_size
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.workloads.resources.core.stack_revisions import list_service_history, revisions_of
from skep.manager.workloads.stacks.core.handover.plan import find_unfinished
from skep.manager.workloads.stacks.core.releases import records
from skep.manager.workloads.stacks.core.releases.dependencies import DependencyChecker

Fields = Mapping[str, Any]

_INTERRUPTED = "paused because Skep was upgraded; deploy the stack again, or roll it back"


class _Released(Struct, frozen=True, kw_only=True):
    """The spec of a service before a deploy, where the previous revision lists another one."""

    name: str
    spec: ServiceSpec | None = None
    principal: Principal = UNKNOWN_PRINCIPAL


class _Lineage(Struct, frozen=True, kw_only=True):
    """The content of `StackRevision.unconverted`."""

    released: tuple[_Released, ...] = ()
    replaces: tuple[int, ...] = ()
    is_unfinished: bool = False


def list_unconverted(view: View) -> list[Stack | StackRevision]:
    """Return the rows to convert, in order. Each needs the old fields of the rows that follow."""
    revisions = sorted(view.all(StackRevision), key=lambda row: row.number)
    rows: list[Stack | StackRevision] = [*view.all(Stack), *revisions]
    return [row for row in rows if row.unconverted]


def convert(tx: Transaction, listed: Stack | StackRevision) -> None:
    """Convert a row, unless that has been done. A command may have no room for a second one."""
    row = tx.get(type(listed), listed.id)
    if isinstance(row, Stack) and row.unconverted:
        _convert_stack(tx, row)
    elif isinstance(row, StackRevision) and row.unconverted:
        tx.update(replace(row if row.outcome else _with_outcome(tx, row), unconverted=b""))


def _read_lineage(row: StackRevision) -> _Lineage:
    return msgspec.msgpack.decode(row.unconverted, type=_Lineage) if row.unconverted else _Lineage()


def _with_outcome(view: View, row: StackRevision) -> StackRevision:
    """Store the outcome of a revision that has been undone or replaced."""
    history = (other for other in view.all(StackRevision) if other.stack_id == row.stack_id)
    later = sorted((new for new in history if new.number > row.number), key=lambda new: new.number)
    for new in later:
        is_left = new.predecessor == row.number and new.restores < (row.restores or row.number)
        if row.number in new.undoes or (_has_explicit_target(new) and is_left):
            outcome = RevisionOutcome.ROLLED_BACK
            return replace(
                row,
                outcome=RevisionOutcome.PARTIALLY_ROLLED_BACK if new.partial else outcome,
                abandoned_at_ns=row.abandoned_at_ns or new.created_at_ns,
            )
    if not _read_lineage(row).is_unfinished or row.abandoned_at_ns is not None:
        return row
    if any(row.number in _read_lineage(new).replaces for new in later):
        return replace(row, outcome=RevisionOutcome.REPLACED)
    return replace(row, skipped=())  # It has continued alongside the later deploys.


def _has_explicit_target(row: StackRevision) -> bool:
    return bool(row.restores) and not (row.undoes or row.is_automatic)


def _convert_stack(tx: Transaction, stack: Stack) -> None:
    releases = [] if stack.is_removing else _StackReader(tx, stack).list_releases()
    # An active watch returns with its release.
    tx.update(replace(stack, unconverted=b"", watch=None if stack.active_watch else stack.watch))
    # Nothing else would keep the heir of an abandoned rename from starting on the storage.
    heirs = {name for row in tx.all(Service) if row.stack_id == stack.id for name in row.heirs}
    for name in sorted(heirs - by_name(stack.spec.services).keys()):
        if heir := records.find_service(tx, stack.id, name):
            tx.update(replace(heir, is_stopped=True))
    while releases:
        attempt = Transaction(tx, tx.now_ns)
        for release in sorted(releases, key=lambda row: row.number):
            records.save_as_latest(attempt, replace(release, owner=stack.owner))
        changes = {(item.kind, item.id): item for item in (*tx.changes(), *attempt.changes())}
        if not is_too_big(len(changes), sum(map(wire_size, changes.values()))):
            tx.merge(attempt)
            return
        releases.remove(min(releases, key=lambda row: (row.is_open, row.number)))


class _StackReader:
    """Reads the releases of one stack."""

    def __init__(self, tx: Transaction, stack: Stack) -> None:
        self._tx, self._stack, self._specs = tx, stack, by_name(stack.spec.services)
        self._rows = {row.number: row for row in revisions_of(tx, stack)}
        self._lineages = {number: _read_lineage(row) for number, row in self._rows.items()}

    def list_releases(self) -> list[Release]:
        """Return the releases, without their IDs and positions."""
        releases = [] if self._stack.is_down else list(self._read_deploys())
        held = {name for release in releases if release.is_open for name in release.list_names()}
        rows = (row for row in self._tx.all(Service) if row.stack_id == self._stack.id)
        releases += filter(None, (self._read_update(row) for row in rows if row.name not in held))
        return [*self._read_history(releases), *releases]

    def _read_deploys(self) -> Iterator[Release]:
        """Yield the deploys and the automatic rollback that are unfinished or watched."""
        stack, old = self._stack, msgspec.msgpack.decode(self._stack.unconverted)
        update, watch = stack.update, stack.watch
        if watch and watch.revision == stack.revision and "release" in old["watch"]:
            for release in self._split(old["watch"]["release"]):
                names = tuple(name for name in watch.services if name in release.list_names())
                can_act = release.status.base_revision is not None
                own = replace(watch, revision=release.number, services=names, can_act=can_act)
                if update and update.failed in names and not watch.is_active:
                    release, update = replace(release, status=update), None
                yield replace(release, watch=own if names else None)
        if update is None or not (update.state.is_active or update.state.is_paused):
            return
        if update.state.is_rollback:
            yield self._read_rollback(update)
        elif not old["update"].get("is_restart"):
            handing_over = find_unfinished(self._tx, stack, (update,))
            yield from self._resume(old["update"], pause=bool(handing_over))
        elif update.state.is_active:
            yield self._build(ReleaseKind.RESTART, stack.revision, update)
        if "suspended_update" in old:
            yield from self._resume(old["suspended_update"], pause=True)

    def _resume(self, old: Fields, *, pause: bool) -> Iterator[Release]:
        """Yield the deploys of an unfinished update. Those that have finished are committed."""
        releases, now_ns = list(self._split(old)), self._tx.now_ns
        unfinished = [row for row in releases if not self._is_finished(row.status)] or releases[-1:]
        for release in releases:
            if release not in unfinished:
                yield records.as_committed(release, now_ns)
            elif pause and release.status.state is UpdateState.UPDATING:
                release = records.with_status(release, finished_at_ns=now_ns, awaiting_promotion=())
                yield records.with_status(release, state=UpdateState.PAUSED, message=_INTERRUPTED)
            else:
                # The time that it has waited for the other managers does not count.
                yield records.with_status(release, resumed_at_ns=now_ns)

    def _is_finished(self, status: StackUpdate) -> bool:
        checker = DependencyChecker(self._tx, self._stack, status, self._tx.now_ns)
        rows = (self._find_service(change.name) for change in status.services)
        has_failed = status.failed in status.list_names() or any(
            r.is_rolled_back for r in rows if r
        )
        return not (has_failed or status.removed) and all(map(checker.is_released, status.services))

    def _split(self, old: Fields) -> Iterator[Release]:
        """Yield a release for each deploy in an update, together with those that it replaced."""
        update = msgspec.convert(old, StackUpdate)
        numbers = {c.name: c.revision for c in update.services if c.name in self._specs}
        for name in update.removed:
            numbers[name] = next((n for n, row in self._rows.items() if name in row.removed), 0)
        for number in sorted(self._rows.keys() & {*numbers.values(), update.revision}):
            replaced = self._lineages[number].replaces
            numbers = {name: number if n in replaced else n for name, n in numbers.items()}
        kept = {item["name"] for item in old.get("services", ()) if item.get("keep_on_failure")}
        for number in sorted({*numbers.values()} or {0}):
            names = {name for name in numbers if numbers[name] == number}
            status = replace(
                update,
                revision=number or update.revision,
                services=tuple(c for c in update.services if c.name in names & self._specs.keys()),
                removed=tuple(name for name in update.removed if name in names),
                awaiting_promotion=tuple(n for n in update.awaiting_promotion if n in names),
                keep_on_failure=bool(kept & names),
            )
            chain = self._list_chain(number)
            names -= {c.name for c in status.services if c.is_restarted}
            changes = (self._read_pending(old, chain, name) for name in sorted(names))
            yield replace(self._build_deploy(chain, status), changes=tuple(changes))

    def _read_pending(self, old: Fields, chain: Sequence[StackRevision], name: str) -> SpecChange:
        """Return a change that an automatic rollback may still undo."""
        spec, service = self._specs.get(name), self._find_service(name)
        row = next((row for row in reversed(chain) if name in self._list_changed(row)), None)
        change = self._read_listed(row, name) if row else SpecChange(name=name, before=spec)
        own = next((item for item in old.get("services", ()) if item["name"] == name), None)
        if service and row and own and row.number < own.get("revision", 0):
            # A replaced deploy may have finished the service, but is undone as well.
            first = self._read_completed(row, name)
            if first.revision or not first.before:
                return replace(first, after=spec)
        if service is not None:
            change = self._since(change, own.get("before") if own else service.released_revision)
        elif row is not None and name in old.get("restorable", ()):
            writers = by_name(msgspec.convert(old.get("removed_writers", ()), list[ServiceSpec]))
            before = writers.get(name, change.before)
            change = replace(change, before=before, revision=row.predecessor)
        if change.before and own and "replicas_before" in own:
            change = replace(change, before=with_replicas(change.before, own["replicas_before"]))
        return replace(change, after=spec)

    def _read_rollback(self, update: StackUpdate) -> Release:
        services = tuple(change for change in update.services if change.name in self._specs)
        # These jobs were added by the failed deploy, and are finishing their runs.
        added = (c.name for c in update.services if c not in services and c.before is None)
        status = replace(
            update,
            services=services,
            removed=tuple(added),
            keep_on_failure=True,
            prune=True,
            resumed_at_ns=self._tx.now_ns,
        )
        changes = [SpecChange(name=name) for name in status.removed]
        for item in (item for item in services if not item.is_retained):
            spec = self._specs[item.name]
            changes.append(SpecChange(name=item.name, after=spec, revision=item.before))
        release = self._build(ReleaseKind.ROLLBACK, self._stack.revision, status)
        return replace(release, changes=tuple(changes))

    def _read_update(self, service: Service) -> Release | None:
        """Return a service's own update, if it is unfinished or has followed the last deploy."""
        update, stack = service.update, self._stack
        if update is None or update.state.is_rollback or service.is_removing:
            return None
        if service.released_revision == service.revision and update.revision <= stack.revision:
            return None
        count = self._specs.get(service.name, service.spec).replicas
        change = SpecChange(name=service.name, after=service.spec, declared_replicas=count)
        change = self._since(change, update.base_revision)
        row = self._tx.get(Revision, revision_id(service.id, service.revision))
        if row is None or change.before is None or is_same_definition(change.before, service.spec):
            return None
        status = StackUpdate(state=update.state, revision=update.revision, author=row.author)
        release = self._build(ReleaseKind.UPDATE, update.revision, status)
        predecessor = next((number for number in self._rows if number < release.number), 0)
        return replace(release, changes=(change,), predecessor=predecessor)

    def _read_history(self, known: Sequence[Release]) -> Iterator[Release]:
        """Yield the rest of the deploys in effect, back to the one before all open releases."""
        specs: dict[str, ServiceSpec | None] = {**self._specs}
        numbers, seen = {row.number for row in known if row.is_open}, set[int]()
        for number in (number for number in self._list_in_effect() if number not in seen):
            chain = self._list_chain(number)
            # A rollback never returns to a revision that has failed.
            while (base := self._rows.get(chain[-1].predecessor)) and base.abandoned_at_ns:
                if numbers & {number, base.number}:
                    break
                chain += self._list_chain(base.number)
            if base is None:
                return
            seen.update(row.number for row in chain)
            changes: dict[str, SpecChange] = {}
            for row in chain:
                for name in self._list_changed(row):
                    # Otherwise, the rollback of another deploy has reverted the change.
                    if _is_same(by_name(row.spec.services).get(name), specs.get(name)):
                        after = changes[name].after if name in changes else specs.get(name)
                        changes[name] = replace(self._read_completed(row, name), after=after)
                        specs[name] = self._list_previous(row).get(name)
            taken = {name for row in known if row.number <= number for name in row.list_names()}
            rest = tuple(change for change in changes.values() if change.name not in taken)
            if rest or all(row.number != number for row in known):
                status = StackUpdate(state=UpdateState.COMPLETED, revision=number)
                yield replace(self._build_deploy(chain, status), changes=rest)
            if changes and all(number < other for other in numbers):
                return

    def _list_in_effect(self) -> Iterator[int]:
        """Yield the deploys that no rollback has undone completely, latest first."""
        undone, limit = set[int](), self._stack.revision
        for number, row in self._rows.items():
            if number > limit or number in undone:
                continue
            if not row.restores:
                yield number
            elif _has_explicit_target(row):
                limit = row.restores
            elif row.partial is None:
                undone.update(row.undoes)

    def _read_completed(self, row: StackRevision, name: str) -> SpecChange:
        """Return a change from what a service had last rolled out before a revision."""
        change, service = self._read_listed(row, name), self._find_service(name)
        for own in list_service_history(self._tx, service) if service and change.before else ():
            if own.number < row.number and own.outcome is RevisionOutcome.SUPERSEDED:
                return self._since(change, own.number)
            if own.number < row.number and own.outcome in (RevisionOutcome.CURRENT, None):
                break
        return change

    def _read_listed(self, row: StackRevision, name: str) -> SpecChange:
        """Return a change from the spec that the stack's history has before a revision."""
        spec, previous = self._list_previous(row).get(name), self._rows.get(row.predecessor)
        principals = {p.service: p.principal for p in previous.principals} if previous else {}
        for entry in self._lineages[row.number].released:
            if entry.name == name:
                spec, principals[name] = entry.spec, entry.principal
        change = SpecChange(name=name, before=spec, principal=principals.get(name))
        return replace(change, declared_replicas=spec and spec.replicas)

    def _since(self, change: SpecChange, number: int | None) -> SpecChange:
        """Return a change that starts from a revision of its service."""
        service = self._find_service(change.name)
        row = self._tx.get(Revision, revision_id(service.id, number or 0)) if service else None
        change = replace(change, revision=number)
        return change if row is None else replace(change, before=row.spec, principal=row.principal)

    def _list_changed(self, row: StackRevision) -> Iterator[str]:
        """Yield the services that a revision has added, changed, scaled or removed."""
        previous, specs = self._list_previous(row), by_name(row.spec.services)
        overwritten = {entry.name for entry in self._lineages[row.number].released}
        for name in {**previous, **specs}:
            old, new = previous.get(name), specs.get(name)
            if new is None:
                is_changed = name in row.removed or row.is_from_docker_api
            elif old is None or name in overwritten or old.autoscale != new.autoscale:
                is_changed = True
            else:
                is_counted = name not in row.spec.preserve_replicas and not new.autoscale
                is_changed = not _is_same(old, new) or (is_counted and old.replicas != new.replicas)
            if is_changed:
                yield name

    def _list_previous(self, row: StackRevision) -> dict[str, ServiceSpec]:
        previous = self._rows.get(row.predecessor)
        return {} if previous is None else by_name(previous.spec.services)

    def _list_chain(self, number: int) -> list[StackRevision]:
        """Return a deploy and the unfinished deploys that it has replaced, latest first."""
        numbers = {number, *self._lineages.get(number, _Lineage()).replaces}
        return [row for row in self._rows.values() if row.number in numbers]

    def _build_deploy(self, chain: Sequence[StackRevision], status: StackUpdate) -> Release:
        if chain and chain[0].restores:
            status = replace(status, keep_on_failure=True)
            return self._build(ReleaseKind.ROLLBACK, status.revision, status)
        release = self._build(ReleaseKind.DEPLOY, status.revision, status)
        if not chain or (base := self._rows.get(chain[-1].predecessor)) is None:
            return release
        declared = {*by_name(chain[0].spec.services), *(n for row in chain for n in row.removed)}
        orphans = tuple(spec for spec in base.spec.services if spec.name not in declared)
        return replace(
            release,
            settings=replace(base.spec, services=orphans),
            predecessor=base.number,
            opened_at_ns=chain[-1].created_at_ns,
        )

    def _build(self, kind: ReleaseKind, number: int, status: StackUpdate) -> Release:
        release = Release(id="", stack_id=self._stack.id, kind=kind, number=number, status=status)
        return replace(release, opened_at_ns=status.started_at_ns)

    def _find_service(self, name: str) -> Service | None:
        return records.find_service(self._tx, self._stack.id, name)


def _is_same(first: ServiceSpec | None, second: ServiceSpec | None) -> bool:
    return is_same_definition(first, second) if first and second else first is second
