"""Protects the storage of a single writer from further replicas and from other services.

`skep.domain.writers` has the rule for replicas. The same file under another project name, or a copy
of a service, would start a second server on the same files as well. Skep rejects what is evidently
a second instance. It only warns about other new writers, which may be helpers that belong there.
"""

from __future__ import annotations

import enum
import posixpath
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass
from functools import cached_property
from itertools import islice
from pathlib import PurePosixPath

from skep.domain.base import NodeId, lookup, replace
from skep.domain.filesystems import is_network_path
from skep.domain.members import SLOT
from skep.domain.options.constraints import are_met
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Service, Volume, WriterRecord
from skep.domain.rows.stacks import Stack
from skep.domain.spec.imagename import parse_image
from skep.domain.spec.service import DOCKER, ServiceSpec
from skep.domain.storage import (
    Storage,
    StorageKind,
    may_retain_anonymous_volumes,
    normalize_path,
    retained_targets,
    writable_storage_of,
)
from skep.domain.writers import (
    CONCURRENT_WRITERS,
    allows_concurrent_writers,
    count_writers,
    describe_contention,
    find_contested_storage,
    is_single_writer,
    list_common_storage,
    record_writers,
)
from skep.explain.storage import may_have_notes, placement_notes
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core import rejections
from skep.manager.database.store.core.authors import is_limited
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.services.revisions import stack_name
from skep.manager.orchestration.volumes.anonymous import volumes_of_service

# The notes are computed in a transaction, so their effort is limited: the pairs of mounts that are
# compared with other services, and the volumes that are inspected.
_PAIRS_LIMIT, _VOLUMES_LIMIT = 2000, 200

# The check runs in a transaction, so it limits the warnings, and the slots that it tells apart.
_NOTES_LIMIT, _SLOTS_LIMIT = 20, 16

_Key = tuple[str, str]


def check_writers(view: View, service: Service, spec: ServiceSpec, field: str) -> None:
    """Raise CallError if `spec` would give single-writer storage a second writer.

    `service` is the current row, or the row of a new service that has not been written yet.
    """
    if problem := find_writer_problem(view, service, spec):
        key = "autoscale.max_replicas" if spec.autoscale else "replicas"
        rejections.reject(
            view, failed_precondition(problem, f"{field}.{key if spec.mode.is_counted else 'mode'}")
        )


def find_writer_problem(view: View, service: Service, spec: ServiceSpec) -> str:
    """Return the message of `check_writers`, or "" if the spec is safe."""
    if count_writers(spec) <= 1:
        return ""
    volumes = view.all(Volume) if may_retain_anonymous_volumes(spec) else ()
    anonymous = volumes_of_service(view, service, volumes)
    retained, common = retained_targets(spec, anonymous), list_common_storage(spec)
    if not (retained or common):
        return ""
    records: list[WriterRecord] = []
    if view.get(Service, service.id) is not None:
        records += record_writers(service).writers
        if service.spec.autoscale is not None and count_writers(service.spec) > 1:
            # An automatic rollback can lead to this state, which must not block further changes.
            retained -= retained_targets(service.spec, anonymous)
    records += _list_other_writers(view, service, {storage.name for storage in common})
    for volume in (*anonymous, *(view.named(Volume, storage.name) for storage in common)):
        records += () if volume is None else volume.writers
    storage = find_contested_storage(spec, records, retained)
    if storage is None:
        return ""
    row = view.named(Volume, storage.name)
    writer = None if row is None else row.last_writer
    had_members = service.spec.has_members or (writer is not None and writer.has_members)
    return describe_contention(spec, storage, had_members=had_members)


def with_storage_notes(view: View, service: Service) -> Service:
    """Return the response to a change, with notes on where the service's data is placed."""
    spec = service.spec
    if not may_have_notes(spec):
        return service
    others = (row for row in view.all(Service) if row.id != service.id and not row.is_removing)
    peers = [row.spec for row in others if row.stack_id == service.stack_id]
    if len(spec.task.run.mounts) * sum(len(p.task.run.mounts) for p in peers) > _PAIRS_LIMIT:
        peers = []
    names = {spec.name, *(peer.name for peer in peers if peer.task.run.mounts)}
    used = (v for v in view.all(Volume) if names & v.ledger.services)
    volumes, nodes = list(islice(used, _VOLUMES_LIMIT)), tuple(view.all(Node))
    notes = placement_notes([spec] if spec.replicas else [], [spec, *peers], volumes, nodes)
    return replace(service, notes=(*service.notes, *notes))


def _list_other_writers(view: View, service: Service, names: set[str]) -> Iterator[WriterRecord]:
    """Yield the records of other services that say something about how `names` can be used.

    Services that exist side by side may share storage, so a single writer counts only if it leaves.
    """
    for other in view.all(Service):
        if other.id == service.id or not other.writers:
            continue
        if service.name in other.heirs:
            yield from other.writers
        elif relevant := [record for record in other.writers if record.storage in names]:
            mounted = () if other.is_removing else list_common_storage(other.spec)
            kept = {storage.name for storage in mounted}
            yield from (r for r in relevant if not r.is_single or r.storage not in kept)


class _Risk(enum.IntEnum):
    """What a service means for the storage of a single writer."""

    NONE = 0
    WRITER = 1
    INSTANCE = 2


@dataclass(frozen=True)
class _Overlap:
    """The `storage` of a service that the single writer `other` has too."""

    risk: _Risk
    storage: Storage
    other: Service
    is_rejected: bool = False


def check_other_writers(
    tx: Transaction,
    before: Mapping[str, ServiceSpec | None],
    authorize: Callable[[Transaction], None],
    *,
    removed: Collection[str] = (),
    is_rollback: bool = False,
) -> tuple[str, ...]:
    """Check the services that a request has written, and return the warnings.

    Args:
        tx: The transaction with the request's writes.
        before: The previous spec of each service by name, or None if the service is new.
        authorize: Denies a caller who may not mount the storage, before an error reveals its use.
        removed: Names of the services that the request removes.
        is_rollback: Whether the specs have run before.

    Raises:
        CallError: A service would be a second instance of a single writer outside its stack.
    """
    finder, notes = _Finder(tx, removed), dict[frozenset[str], str]()
    is_named = not is_limited(tx.caller)
    for name, old in before.items():
        service = tx.named(Service, name)
        if service is None or service.spec == old:
            continue
        for overlap in finder.find_new(service, old, is_rollback=is_rollback):
            if overlap.is_rejected:
                with rejections.attempt(tx):
                    authorize(tx)
                    raise failed_precondition(
                        _describe_rejection(service, overlap, is_named=is_named)
                    )
                break
            if len(notes) < _NOTES_LIMIT:
                pair = frozenset((name, overlap.other.name))
                notes.setdefault(pair, _describe_warning(service, overlap, is_named=is_named))
    return tuple(dict.fromkeys(notes.values()))


def find_second_instance(view: View, service: Service, old: ServiceSpec | None) -> str:
    """Return why a deferred change to `service` has become unsafe, or "" if it has not.

    Deployers can read the text, so it does not name a service outside the stack.
    """
    for overlap in _Finder(view, ()).find_new(service, old, is_rollback=True):
        if overlap.is_rejected:
            return _describe_rejection(service, overlap, is_named=False)
        if old is None and _is_leftover(view, service, overlap):
            return _describe_rejection(service, overlap, is_named=True)
    return ""


def _is_leftover(view: View, service: Service, overlap: _Overlap) -> bool:
    """Return whether the other writer is in the service's stack, but no longer declared there.

    This catches a rollback plan that has left an earlier name running. It does not see anonymous
    volumes, and `_Finder` reports only one twin per stack, which may be a declared one.
    """
    stack, other = view.get(Stack, service.stack_id or ""), overlap.other
    if stack is None or other.stack_id != stack.id or allows_concurrent_writers(service.spec):
        return False
    return other.name not in (*(spec.name for spec in stack.spec.services), *stack.spec.omitted)


class _Finder:
    """Finds the single writers whose storage a service writes to."""

    def __init__(self, view: View, removed: Collection[str]) -> None:
        self._view = view
        self._removed = removed

    def find_new(
        self, service: Service, old: ServiceSpec | None, *, is_rollback: bool
    ) -> Iterator[_Overlap]:
        """Yield the overlaps that the service did not have, or had at less risk, with `old`."""
        current = self._find(service)
        previous = self._find(replace(service, spec=old)) if old and current else {}
        for name, overlap in current.items():
            risk = previous[name].risk if name in previous else _Risk.NONE
            if overlap.risk > risk:
                is_allowed = (
                    overlap.risk is not _Risk.INSTANCE
                    or (is_rollback and risk is not _Risk.NONE)
                    or allows_concurrent_writers(service.spec)
                    or self._are_peers(service, overlap.other)
                    # A preview reaches the storage of others only with an explicit allowance.
                    or any(map(self._is_preview, (service, overlap.other)))
                )
                yield _Overlap(overlap.risk, overlap.storage, overlap.other, not is_allowed)

    def _find(self, service: Service) -> dict[str, _Overlap]:
        overlaps: dict[str, _Overlap] = {}
        for mine in _list_storage(service.spec):
            places, parents = _locate(mine)
            keys = [("at", path) for path in (*places, *parents)] + [("below", places[0])]
            has_peer = False
            for other, theirs in (pair for key in keys for pair in self._index.get(key, ())):
                if other.name == service.name or service.name in other.heirs:
                    continue
                is_peer = self._are_peers(service, other)
                if is_peer and (has_peer or not _are_twins(service.spec, other.spec)):
                    continue
                risk = self._assess(service.spec, mine, other, theirs)
                known = overlaps[other.name].risk if other.name in overlaps else _Risk.NONE
                if risk > known and (risk is _Risk.INSTANCE or not is_peer):
                    overlaps[other.name] = _Overlap(risk, mine, other)
                    has_peer |= is_peer
        return overlaps

    def _assess(self, spec: ServiceSpec, mine: Storage, other: Service, theirs: Storage) -> _Risk:
        if not (mine.overlaps(theirs) and self._may_meet(spec, mine, other, theirs)):
            return _Risk.NONE
        is_instance = (
            _has_same_target(mine, theirs)
            and _has_same_program(spec, other.spec)
            and not theirs.mount.is_movable
        )
        return _Risk.INSTANCE if is_instance else _Risk.WRITER

    def _may_meet(self, spec: ServiceSpec, mine: Storage, other: Service, theirs: Storage) -> bool:
        """Return whether two services can get the same copy of their storage."""
        if StorageKind.SHARED in (mine.kind, theirs.kind):
            return True
        if mine.kind is StorageKind.LOCAL and spec.task.engine != other.spec.task.engine:
            return False
        pins = self._pins.get((other.name, theirs.name)) if theirs.is_local else None
        return any(
            are_met(spec.task.placement.constraints, node)
            and (node.id in pins if pins else are_met(other.spec.task.placement.constraints, node))
            for node in self._view.all(Node)
        ) or (mine.kind is StorageKind.BIND and is_network_path(self._view.all(Node), theirs.name))

    def _are_peers(self, service: Service, other: Service) -> bool:
        stack = stack_name(self._view, service)
        return bool(stack) and stack == stack_name(self._view, other)

    def _is_preview(self, service: Service) -> bool:
        stack = self._view.get(Stack, service.stack_id or "")
        return stack is not None and stack.preview is not None

    @cached_property
    def _pins(self) -> dict[_Key, set[NodeId]]:
        """The nodes that have the data of each service and volume or host path."""
        pins: dict[_Key, set[NodeId]] = {}
        for volume in self._view.all(Volume):
            for place in (at for at in volume.ledger.bound if at.node_id):
                pins.setdefault((place.service_name, volume.name), set()).add(place.node_id)
        return pins

    @cached_property
    def _index(self) -> dict[_Key, list[tuple[Service, Storage]]]:
        """The storage of the single writers, by the places that it is at or below."""
        index: dict[_Key, list[tuple[Service, Storage]]] = {}
        for other in self._view.all(Service):
            if not other.spec.task.run.mounts or other.name in self._removed or _is_leaving(other):
                continue
            for storage in _list_storage(other.spec, other):
                places, parents = _locate(storage)
                for key in (*(("at", p) for p in places), *(("below", p) for p in parents)):
                    index.setdefault(key, []).append((other, storage))
        return index


def _is_leaving(service: Service) -> bool:
    """Return whether a service starts no further tasks by itself. A stopped one is expected to."""
    job = service.job
    is_finished = job is not None and service.spec.schedule is None and not job.active
    return service.is_removing or service.one_off is not None or is_finished


def _list_storage(spec: ServiceSpec, writer: Service | None = None) -> Iterator[Storage]:
    """Yield what each slot writes to. With `writer`, only what that service is alone to write."""
    for storage in writable_storage_of(spec):
        source = f"{storage.display_name}/{storage.mount.subpath}"
        if storage.name in ("", "/") or any(word in source for word in (".Stack.", ".Service.")):
            continue
        if writer is None or is_single_writer(writer, storage):
            count = min(count_writers(spec), _SLOTS_LIMIT) if SLOT in storage.name else 1
            for slot in range(1, max(count, 1) + 1):
                yield replace(storage, name=storage.name.replace(SLOT, str(slot)))


def _locate(storage: Storage) -> tuple[list[str], list[str]]:
    """Return the names of some storage, and the host paths that contain it."""
    if storage.kind is StorageKind.BIND:
        return [storage.name], [str(path) for path in PurePosixPath(storage.name).parents]
    device = lookup(storage.mount.driver_options, "device")
    is_export = device and storage.kind is StorageKind.SHARED
    return [storage.name, *([f"export {device}"] if is_export else [])], []


def _has_same_target(first: Storage, second: Storage) -> bool:
    """Return whether the files that two overlapping mounts share have the same path in both."""
    sources = (
        normalize_path(item.name if item.kind is StorageKind.BIND else item.mount.subpath)
        for item in (first, second)
    )
    targets = (normalize_path(item.mount.target) for item in (first, second))
    return posixpath.relpath(*sources) == posixpath.relpath(*targets)


def _has_same_program(first: ServiceSpec, second: ServiceSpec) -> bool:
    if first.mode.is_job is not second.mode.is_job:
        # A job often uses the tools in the image of a server.
        return _command_of(first) == _command_of(second) and has_same_image(first, second)
    is_same_command = bool(_command_of(first)) and _command_of(first) == _command_of(second)
    return is_same_command or has_same_image(first, second)


def _are_twins(first: ServiceSpec, second: ServiceSpec) -> bool:
    """Return whether services of one stack are alike. A site and its worker share only an image."""
    return _command_of(first) == _command_of(second) and not (
        first.mode.is_job or second.mode.is_job
    )


def _command_of(spec: ServiceSpec) -> tuple[str, ...]:
    return (*spec.task.run.command, *spec.task.run.args)


def has_same_image(first: ServiceSpec, second: ServiceSpec) -> bool:
    """Return whether services have the same image repository or, without images, command."""
    images = first.task.run.image, second.task.run.image
    if first.task.engine == second.task.engine == DOCKER and all(images):
        return parse_image(images[0]).name == parse_image(images[1]).name
    return not any(images) and _command_of(first) == _command_of(second)


def _name_writer(overlap: _Overlap, *, is_named: bool) -> str:
    return f"service {overlap.other.name!r}" if is_named else "another service"


def _describe_rejection(service: Service, overlap: _Overlap, *, is_named: bool) -> str:
    spec, storage = service.spec, overlap.storage
    writer = _name_writer(overlap, is_named=is_named)
    remedies = ["use another volume or path", "mount it read-only", "remove that service first"]
    if not (spec.mode.is_job or spec.has_members):
        remedies.append(CONCURRENT_WRITERS)
    return (
        f"service {spec.name!r} would be a second instance of {writer}, because "
        f"{storage.mount.target[:80]} is that service's single-writer storage "
        f"({storage.display_name[:200]}): a second writer would corrupt a database; "
        f"{', or '.join(remedies)}"
    )


def _describe_warning(service: Service, overlap: _Overlap, *, is_named: bool) -> str:
    risk = (
        "two instances on the same files corrupt a database"
        if overlap.risk is _Risk.INSTANCE
        else "this is safe only if both expect another writer"
    )
    return (
        f"warning: {service.name} writes to {overlap.storage.display_name[:200]}, and so does "
        f"{_name_writer(overlap, is_named=is_named)}; {risk}; mount it read-only if it only reads"
    )
