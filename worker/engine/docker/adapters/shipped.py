"""Seeds, compares and updates the project files in a volume; see `skep.domain.three_way`.

All functions block, and raise OSError on failure. Each can be repeated after a crash at any point.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import os
import stat
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path

from skep.domain import sqlite, three_way
from skep.domain.bundles import Entry
from skep.domain.messages.paths import (
    NAMES_LIMIT,
    FileComparison,
    FileGroup,
    FileQuery,
    FileVerdict,
    MountState,
)
from skep.domain.rows.shipments import ALL_FILES, Shipment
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
from skep.domain.three_way import DIRECTORY, MISSING, OTHER, Differences, Rules
from skep.errors import Retryable
from skep.runtime.space import BLOCK_BYTES, SpaceGuard
from skep.worker.engine.docker.adapters import trees
from skep.worker.engine.docker.adapters.mount_tree import MountTree, without_set_id
from skep.worker.engine.docker.adapters.trees import Record, open_record, resolve
from skep.worker.storage.adapters.directories import delete

ListEntries = Callable[[], Sequence[Entry]]
"""Returns the entries of a mount. It is called only if they are needed."""

_STAGING = "skep-shipping"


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
    if is_restored or not record.is_fresh:
        return MountState.UNRECORDED
    is_nested = not record.mounts.keys().isdisjoint(list_parents(subpath))
    return MountState.RECORDED if is_nested else MountState.NEW


def _adopt(data: Path, record: Record, subpath: bytes, files: Manifest, at_ns: int) -> None:
    """Rebuild the record of a restored mount from its release, and note which files differ."""
    tree, expected = _ReadOnce(data, b""), {join(subpath, at): file for at, file in files.items()}
    for path, file in record.deleted.items():
        if covers(subpath, path) and tree.read(path) == file.digest:
            expected.setdefault(path, file._replace(digest=MISSING))
    for path in expected.keys() - record.files.keys():
        file = record.files[path] = expected[path]
        differs = tree.read(path) not in (file.digest, OTHER)
        # A database is what the restore was for, so a repair of its directory must not replace it.
        if differs and not sqlite.is_database(tree.read_header(sqlite.strip_journal(path))):
            record.restored[path] = tree.read(path)
    record.mounts[subpath] = at_ns


def _list_restored(record: Record, subpath: bytes, tree: MountTree) -> set[bytes]:
    """Return the files of a mount that a restore has changed, and the application has not."""
    digests = ((at, record.restored.get(join(subpath, at))) for at in record.list_below(subpath))
    return {path for path, digest in digests if digest is not None and digest == tree.read(path)}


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
            if not at_ns:
                return  # Otherwise, the latest shipment would be written over the restored files.
            _adopt(data, record, subpath, build_manifest(list_entries()), at_ns)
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
    with _stage(data, entries) as staged:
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
                _set_staged_attributes(staged[entry.path], entry.mode, owner)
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
            _adopt(
                data, record, subpath, unpack_manifest(query.record or b""), query.recorded_at_ns
            )
            record.save(data)
            state = MountState.RECORDED
        shipped = record.list_below(subpath)
        is_pristine = state is MountState.RECORDED and _is_pristine(record, subpath, tree)
        rules = Rules(
            query.choices,
            query.copied_paths,
            is_in_git=query.scopes != ALL_FILES,
            is_rollback=query.is_tracked_only,
            restored=_list_restored(record, subpath, tree),
            absent=absent,
        )
        if query.is_outside_git:
            may_edit = is_pristine and not any(file.is_adopted for file in shipped.values())
            rules = dataclasses.replace(rules, is_in_git=False, may_edit=may_edit, may_add=False)
            local = {path: file._replace(is_tracked=False) for path, file in local.items()}
        elif rules.is_rollback:
            shipped = _select_shipped(record, subpath, local)
        differences = three_way.compare(shipped, local, tree, rules)
    paths = {verdict: differences.select(verdict) for verdict in FileVerdict}
    if rules.is_in_git:
        # The manager keeps these files by name, and a group has only a few names.
        paths[FileVerdict.UNDECIDED] = _find_untracked_roots(paths[FileVerdict.UNDECIDED], local)
    groups = (_summarize(*item) for item in paths.items())
    written = filter(None, map(differences.records.get, differences.writes))
    restored = [path for path in paths[FileVerdict.KEPT] if path in rules.restored]
    return FileComparison(
        state=state,
        is_pristine=is_pristine,
        written_at_ns=record.mounts.get(subpath, 0),
        groups=tuple(filter(None, groups)),
        writes_untracked=not all(file.is_tracked for file in written),
        can_copy=True,
        restored=_summarize(FileVerdict.KEPT, restored),
        is_wal_database=sqlite.is_wal_database(tree.read_header(b"")),
    )


def _find_untracked_roots(paths: Iterable[bytes], local: Manifest) -> list[bytes]:
    """Replace each untracked file with its topmost directory in which Git tracks nothing."""
    used = {at for path, file in local.items() if file.is_tracked for at in list_parents(path)}
    return list({min({path, *list_parents(path)} - used, key=len, default=path) for path in paths})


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


def _summarize(verdict: FileVerdict, paths: Sequence[bytes]) -> FileGroup | None:
    names = tuple(path.decode(errors="replace")[:1024] for path in sorted(paths)[:NAMES_LIMIT])
    return FileGroup(verdict=verdict, count=len(paths), names=names) if paths else None


def _select_shipped(record: Record, subpath: bytes, local: Manifest) -> dict[bytes, ShippedFile]:
    """Return the shipped files to compare with the files of a release."""
    # A mount that was added later has brought files of which this one knows nothing.
    nested = [at for at in record.mounts if at != subpath and covers(subpath, at)]

    def may_delete(path: bytes, file: ShippedFile) -> bool:
        is_nested = any(covers(at, join(subpath, path)) for at in nested)
        # A mounted file is never deleted.
        return bool(path) and (file.is_tracked or not is_nested)

    files = record.list_below(subpath)
    return {path: file for path, file in files.items() if path in local or may_delete(path, file)}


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
        _MountWriter(data, record, subpath, list_entries(), differences).run()
        deleted = (path for path in differences.writes if differences.records[path] is None)
        record.note_deleted(join(subpath, path) for path in deleted)
        record.update(subpath, differences.records)
        if overwritten:
            same = (at for at, id_ in record.overwritten.items() if id_ == shipment.retained_id)
            record.overwritten = dict.fromkeys((*same, *overwritten), shipment.retained_id)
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
    local = select_files(list_entries(), shipment)
    shipped, tree = _select_shipped(record, subpath, local), _ReadOnce(data, subpath)
    # Nested mounts share files, and the shipment of another mount may have written them.
    done = {at for at, at_ns in record.mounts.items() if at_ns > shipment.at_ns}
    done |= {at for at, id_ in record.overwritten.items() if id_ == shipment.retained_id}
    for path in shipped.keys() | local.keys() if done else ():
        if not done.isdisjoint((full := join(subpath, path), *list_parents(full))):
            shipped.pop(path, None)
            local.pop(path, None)
    rules = Rules(
        shipment.choices,
        shipment.copied_paths,
        is_in_git=shipment.scopes != ALL_FILES,
        is_rollback=shipment.is_rollback,
        restored=_list_restored(record, subpath, tree),
    )
    differences = three_way.compare(shipped, local, tree, rules)
    for path in () if shipment.retained_id else differences.select(FileVerdict.OVERWRITTEN):
        differences.verdicts[path] = FileVerdict.CONFLICT
        del differences.records[path]
    return differences, [join(subpath, at) for at in differences.select(FileVerdict.OVERWRITTEN)]


class _MountWriter:
    """Writes and deletes the files of one shipment."""

    def __init__(
        self,
        data: Path,
        record: Record,
        subpath: bytes,
        entries: Sequence[Entry],
        differences: Differences,
    ) -> None:
        self._data = data
        self._record = record
        self._subpath = subpath
        self._entries = {entry.path: entry for entry in entries}
        self._differences = differences
        self._shipped = record.list_below(subpath)
        self._tree = MountTree(data, subpath)

    def run(self) -> None:
        """Make the changes. The record lists them as pending until the caller saves it again."""
        files = {path: self._differences.records[path] for path in self._differences.writes}
        if not files:
            return
        # If the disk is full, that shows before anything has changed.
        with _stage(self._data, [self._entries[path] for path in files if files[path]]) as staged:
            self._record.pending = {join(self._subpath, path): files[path] for path in files}
            self._record.save(self._data)
            for number, (path, file) in enumerate(files.items()):
                trash = self._data.with_name(_STAGING) / f"deleted-{number}"
                if file is None:
                    self._delete(path, trash)
                else:
                    self._write(path, file, staged[path], trash)
            self._tree.sync()

    def _is_forced(self, path: bytes) -> bool:
        return self._differences.verdicts[path] is FileVerdict.OVERWRITTEN

    def _check_unchanged(self, path: bytes) -> None:
        """Narrow the time in which a running task's write could be lost to that of one file."""
        old, on_disk = self._shipped.get(path), self._tree.read(path)
        if on_disk == DIRECTORY:
            on_disk = next(self._tree.list_files(path), MISSING)
        if not self._is_forced(path) and on_disk not in (MISSING, old and old.digest):
            raise Retryable("a file has changed while the project's files were being written")

    def _delete(self, path: bytes, trash: Path) -> None:
        self._check_unchanged(path)
        self._tree.move_out(path, trash)
        for parent in list_parents(path):
            is_mounted = join(self._subpath, parent) in self._record.mounts
            if parent and parent not in self._entries and not is_mounted:
                self._tree.remove_if_empty(parent)

    def _write(self, path: bytes, file: ShippedFile, staged: Path, trash: Path) -> None:
        entry, old, tree = self._entries[path], self._shipped.get(path), self._tree
        status, mode = tree.stat(path), entry.mode
        if status is not None and stat.S_ISREG(status.st_mode) and stat.S_ISREG(mode):
            mode = _merge_mode(status.st_mode, old, file)
            is_same = old is not None and old.digest == file.digest and not self._is_forced(path)
            if is_same or tree.read(path) == file.digest:
                tree.set_attributes(path, mode)
                return
        self._check_unchanged(path)
        tree.create_parents(path, self._entries, force=self._is_forced(path))
        if status is not None and stat.S_ISDIR(status.st_mode):
            tree.move_out(path, trash)
            status = None
        # A task that mounts the file would keep the old one, and its later writes would be lost.
        if status and stat.S_ISREG(mode) and join(self._subpath, path) in self._record.mounts:
            self._record.rewriting = join(self._subpath, path)
            self._record.save(self._data)
            if tree.rewrite(path, entry.data, mode):
                return
        owner = tree.find_parent_owner(path) if status is None else (status.st_uid, status.st_gid)
        _set_staged_attributes(staged, mode, owner)
        tree.install(staged, path)


def _merge_mode(mode: int, old: ShippedFile | None, new: ShippedFile) -> int:
    """Return the mode of a file on the node, with any local change to its executable bit."""
    if old is not None and old.is_executable == new.is_executable:
        return mode
    return mode | (mode & 0o444) >> 2 if new.is_executable else mode & ~0o111


@contextlib.contextmanager
def _stage(data: Path, entries: Sequence[Entry]) -> Iterator[Mapping[bytes, Path]]:
    """Write files durably next to a volume's data directory, and yield their places by path."""
    staging, staged = data.with_name(_STAGING), dict[bytes, Path]()
    delete(staging)
    if entries:
        size_bytes = sum(len(entry.data) + BLOCK_BYTES for entry in entries)
        SpaceGuard(str(data.parent)).check(size_bytes, len(entries))
    staging.mkdir(0o700)
    try:
        for entry in (entry for entry in entries if not stat.S_ISDIR(entry.mode)):
            path = staged[entry.path] = staging / str(len(staged))
            if stat.S_ISLNK(entry.mode):
                os.symlink(entry.data, path)
                continue
            with path.open("xb") as file:
                file.write(entry.data)
                file.flush()
                os.fsync(file.fileno())
        yield staged
    finally:
        delete(staging)


def _set_staged_attributes(staged: Path, mode: int, owner: tuple[int, int]) -> None:
    """Give a file that `_stage` has written its owner and permissions."""
    if os.geteuid() == 0:
        os.lchown(staged, *owner)
    if not stat.S_ISLNK(mode):
        staged.chmod(without_set_id(mode))
