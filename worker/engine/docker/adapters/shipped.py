"""Seeds, compares and updates the project files in a volume; see `skep.domain.three_way`.

All functions block, and raise OSError on failure. Each can be repeated after a crash at any point.
"""

from __future__ import annotations

import contextlib
import functools
import os
import stat
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path

from skep.domain import three_way
from skep.domain.bundles import Entry
from skep.domain.messages.paths import (
    NAMES_LIMIT,
    FileComparison,
    FileGroup,
    FileQuery,
    FileVerdict,
    MountState,
)
from skep.domain.rows.shipments import Shipment
from skep.domain.shipping import (
    Manifest,
    ShippedFile,
    build_manifest,
    covers,
    join,
    list_parents,
    select_files,
    split_absent,
    unpack_manifest,
)
from skep.domain.three_way import DIRECTORY, MISSING, Differences, Rules
from skep.worker.engine.docker.adapters import trees
from skep.worker.engine.docker.adapters.mount_tree import MountTree
from skep.worker.engine.docker.adapters.mount_writer import (
    MountWriter,
    set_staged_attributes,
    stage,
)
from skep.worker.engine.docker.adapters.shipped_record import Record, open_record, resolve

ListEntries = Callable[[], Sequence[Entry]]
"""Returns the entries of a mount. It is called only if they are needed."""


class _ReadOnce(MountTree):
    """The files for one comparison, which has a deadline and looks at each file several times."""

    def __init__(self, data: Path, subpath: bytes) -> None:
        super().__init__(data, subpath)
        self._digests: dict[bytes, bytes] = {}

    def read(self, path: bytes) -> bytes:
        if path not in self._digests:
            self._digests[path] = super().read(path)
        return self._digests[path]


def _classify(data: Path, record: Record, subpath: bytes) -> MountState:
    if subpath in record.seeding:
        return MountState.NEW
    if subpath in record.mounts:
        return MountState.RECORDED
    is_restored = trees.is_restored(data, os.fsdecode(subpath))
    if not is_restored and MountTree(data).stat(subpath) is None:
        return MountState.NEW
    if not record.mounts.keys().isdisjoint(list_parents(subpath)):
        return MountState.RECORDED
    return MountState.NEW if record.is_fresh and not is_restored else MountState.UNRECORDED


def _adopt(record: Record, subpath: bytes, files: Manifest, at_ns: int) -> None:
    """Assume that a mount without a record has received these files."""
    known = record.list_below(subpath)
    record.update(subpath, {path: file for path, file in files.items() if path not in known})
    record.mounts[subpath] = at_ns


# ---------------------------------------------------------------------------------- seeding


def seed(data: Path, name: str, list_entries: ListEntries, at_ns: int, *, is_file: bool) -> None:
    """Give a new mount its first files, without overwriting any, and record them.

    Args:
        data: The volume's data directory.
        name: The mount's subpath.
        list_entries: Returns the files.
        at_ns: The `Shipment.at_ns` of the files, or 0 if the volume should have others.
        is_file: Whether the mount is a file. A task cannot start without it, so it is seeded again.
    """
    with open_record(data) as record:
        subpath = resolve(data, name)
        state, tree = _classify(data, record, subpath), MountTree(data, subpath)
        if state is MountState.NEW or (is_file and tree.stat(b"") is None):
            if record.is_fresh and not (record.mounts or record.seeding):
                trees.start_seeding(data)
            entries = list_entries()
            record.seeding.add(subpath)
            record.save(data)
            _write_seed(data, record, subpath, entries)
            record.seeding.remove(subpath)
            record.mounts[subpath] = at_ns
        elif state is MountState.UNRECORDED:
            _adopt(record, subpath, build_manifest(list_entries()), at_ns)
        elif subpath in record.mounts:
            return
        else:
            record.mounts[subpath] = 0
        record.save(data)


def _write_seed(data: Path, record: Record, subpath: bytes, entries: Sequence[Entry]) -> None:
    tree, offset = MountTree(data, subpath), trees.read_offset(data)
    # A mount below this one has already got its files, and its tasks may have changed them.
    nested = [at for at in record.mounts if at != subpath and covers(subpath, at)]
    nested = [at for at in nested if MountTree(data).stat(at) is not None]
    entries = [e for e in entries if not any(covers(at, join(subpath, e.path)) for at in nested)]
    if entries and (parent := os.fsdecode(os.path.dirname(subpath))):
        trees.record_created(data, parent)
        with trees.open_subpath(data, parent):
            pass
    with stage(data, entries) as staged:
        known = {entry.path for entry in entries}
        for entry in entries:
            if os.path.dirname(entry.path) not in known:
                tree.create_parents(entry.path, {})
            owner = entry.uid + offset, entry.gid + offset
            if stat.S_ISDIR(entry.mode):
                with contextlib.suppress(FileExistsError, NotADirectoryError):
                    tree.create_directory(entry.path, entry)
                    tree.set_attributes(entry.path, entry.mode, owner)
            elif tree.stat(entry.path) is None:
                set_staged_attributes(staged[entry.path], entry.mode, owner)
                with contextlib.suppress(NotADirectoryError):
                    tree.install(staged[entry.path], entry.path)
    tree.sync()
    record.update(subpath, build_manifest(entries))


def record_mount_points(data: Path, name: str, paths: Iterable[str]) -> None:
    """Record the files in a mount at which other mounts attach, which are not data."""
    with open_record(data) as record:
        points = {join(resolve(data, name), os.fsencode(path)) for path in paths}
        if not points <= record.mount_points:
            record.mount_points |= points
            record.save(data)


# -------------------------------------------------------------------------------- comparing


def compare(data: Path, query: FileQuery) -> FileComparison:
    """Respond to a deploy's probe. This changes no files.

    Raises:
        Rejected: A manifest is corrupt.
    """
    local, absent = split_absent(unpack_manifest(query.manifest))
    with open_record(data) as record:
        subpath = resolve(data, query.subpath)
        state, tree = _classify(data, record, subpath), _ReadOnce(data, subpath)
        if state is MountState.UNRECORDED and query.record is None:
            return FileComparison(state=state)
        if state is MountState.UNRECORDED:
            _adopt(record, subpath, unpack_manifest(query.record or b""), query.recorded_at_ns)
            record.save(data)
            state = MountState.RECORDED
        shipped = record.list_below(subpath)
        is_pristine = state is MountState.RECORDED and _is_pristine(record, subpath, tree)
        rules = Rules(query.scopes, query.choices, absent=absent)
        if query.is_outside_git:
            may_edit = is_pristine and not any(file.is_adopted for file in shipped.values())
            rules = Rules(("",), query.choices, may_edit=may_edit, may_add=False)
            local = {path: file._replace(is_tracked=False) for path, file in local.items()}
        elif query.is_tracked_only:
            shipped = _select_shipped(record, subpath, query.scopes, local)
        differences = three_way.compare(shipped, local, tree, rules)
    changed = {path for path, file in differences.records.items() if file != shipped.get(path)}
    written = (local.get(path) or shipped[path] for path in changed.union(differences.writes))
    return FileComparison(
        state=state,
        is_pristine=is_pristine,
        written_at_ns=record.mounts.get(subpath, 0),
        groups=tuple(_summarize(differences)),
        writes_untracked=not all(file.is_tracked for file in written),
    )


def _is_pristine(record: Record, subpath: bytes, tree: MountTree) -> bool:
    shipped = record.list_below(subpath)

    def is_mount_point(path: bytes) -> bool:
        status = tree.stat(path) if join(subpath, path) in record.mount_points else None
        return status is not None and not status.st_size

    if not all(path in shipped or is_mount_point(path) for path in tree.list_files(b"")):
        return False
    if tree.read(b"") not in (DIRECTORY, MISSING) and b"" not in shipped:
        return False
    return all(tree.read(path) == file.digest for path, file in shipped.items())


def _summarize(differences: Differences) -> Iterator[FileGroup]:
    for verdict in FileVerdict:
        if paths := sorted(differences.select(verdict)):
            names = tuple(path.decode(errors="replace")[:1024] for path in paths[:NAMES_LIMIT])
            yield FileGroup(verdict=verdict, count=len(paths), names=names)


def _select_shipped(
    record: Record, subpath: bytes, scopes: Sequence[str], local: Manifest
) -> dict[bytes, ShippedFile]:
    """Return the shipped files that a release replaces, or deletes because it lacks them."""
    included = [scope.encode() for scope in scopes]
    # A mount that was added later has brought files of which this one knows nothing.
    nested = [at for at in record.mounts if at != subpath and covers(subpath, at)]

    def is_selected(path: bytes, file: ShippedFile) -> bool:
        if path in local:
            return True
        is_nested = any(covers(at, join(subpath, path)) for at in nested)
        is_included = not is_nested and any(covers(scope, path) for scope in included)
        # A mounted file is never deleted.
        return bool(path) and (file.is_tracked or is_included)

    files = record.list_below(subpath)
    return {path: file for path, file in files.items() if is_selected(path, file)}


# ---------------------------------------------------------------------------------- writing


def write(
    data: Path,
    shipment: Shipment,
    list_entries: ListEntries,
    retain: Callable[[Sequence[bytes]], None],
) -> list[bytes]:
    """Write a shipment, unless it or a later one has been written.

    Args:
        data: The volume's data directory.
        shipment: The shipment.
        list_entries: Returns its files.
        retain: Saves the volume before these of its files are overwritten. If it has done so
            already, it saves only these files again.

    Returns:
        The files that conflict. If there are any, only a rollback has written the others.

    Raises:
        Retryable: A file has changed while others were being written.
    """
    list_entries = functools.cache(list_entries)
    if shipment.retained_id:
        with open_record(data) as record:
            _, overwritten = _compare_shipment(data, record, shipment, list_entries)
        if overwritten:
            # This can take long, and other tasks need the record in the meantime.
            retain(overwritten)
    with open_record(data) as record:
        differences, overwritten = _compare_shipment(data, record, shipment, list_entries)
        if differences is None:
            return []
        conflicts = differences.select(FileVerdict.CONFLICT)
        if conflicts and not shipment.is_rollback:
            return conflicts
        if overwritten:
            retain(overwritten)
        subpath = resolve(data, shipment.subpath)
        MountWriter(data, record, subpath, list_entries(), differences).run()
        record.update(subpath, differences.records)
        record.mounts[subpath], record.pending, record.rewriting = shipment.at_ns, {}, None
        record.save(data)
    return conflicts


def _compare_shipment(
    data: Path, record: Record, shipment: Shipment, list_entries: ListEntries
) -> tuple[Differences | None, list[bytes]]:
    """Return a shipment's differences, or None if it is not due, and the data to overwrite."""
    subpath = resolve(data, shipment.subpath)
    if record.mounts.get(subpath, 0) >= shipment.at_ns:
        return None, []
    local = select_files(list_entries(), shipment.scopes)
    shipped = _select_shipped(record, subpath, shipment.scopes, local)
    later = [at for at, at_ns in record.mounts.items() if at_ns > shipment.at_ns]
    for path in shipped.keys() | local.keys() if later else ():
        if any(covers(at, join(subpath, path)) for at in later):
            shipped.pop(path, None)
            local.pop(path, None)
    rules = Rules(("",), shipment.choices)
    differences = three_way.compare(shipped, local, _ReadOnce(data, subpath), rules)
    for path in () if shipment.retained_id else differences.select(FileVerdict.OVERWRITTEN):
        differences.verdicts[path] = FileVerdict.CONFLICT
        del differences.records[path]
    return differences, [join(subpath, at) for at in differences.select(FileVerdict.OVERWRITTEN)]
