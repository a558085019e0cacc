"""Compares three versions of a mount's files: last shipped, local, and on the node.

    local       on the node   result
    changed     unchanged     written
    unchanged   changed       kept
    changed     changed       a conflict, unless both are identical

In a Git checkout, the table applies only to tracked files. The others belong to the application
once they have been seeded. They are never deleted, and are written only as `Rules.copied_paths`.
A file that leaves the release but stays on the node becomes one of them.

A node uses this both to respond to a deploy's probe, and again when it writes the files. Only the
content counts on the node, because many images change owners and permissions when they start.
"""

from __future__ import annotations

from collections.abc import Container, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Protocol

from skep.domain.messages.paths import FileVerdict
from skep.domain.rows.shipments import FileChoices
from skep.domain.shipping import Manifest, ShippedFile, covers, list_parents

MISSING, DIRECTORY, OTHER = b"", b"directory", b"other"
"""What `Tree.read` returns in place of a digest."""


class Tree(Protocol):
    """A mount's files on a node. Symbolic links are never followed."""

    def read(self, path: bytes) -> bytes:
        """Return the digest of a file, or MISSING, DIRECTORY or OTHER."""

    def list_files(self, path: bytes) -> Iterator[bytes]:
        """Yield everything below a directory, except for directories."""

    def list_journals(self, path: bytes) -> list[bytes]:
        """Return the journal files that exist next to a file, if it is a SQLite database."""


@dataclass(frozen=True)
class Rules:
    """Which local changes may be written."""

    choices: FileChoices = field(default_factory=FileChoices)
    copied_paths: Sequence[str] = ()
    """See `Shipment.copied_paths`."""
    is_in_git: bool = True
    is_rollback: bool = False
    restored: Container[bytes] = ()
    """The files that differ from the shipped version because of a restore."""
    may_edit: bool = True
    """Whether a shipped file may be edited without a choice."""
    may_add: bool = True
    """Whether a file may be added or deleted without a choice."""
    absent: frozenset[bytes] = frozenset()
    """The paths that are not checked out, so that deleting their files needs a choice."""


@dataclass
class Differences:
    """The result of a comparison."""

    verdicts: dict[bytes, FileVerdict] = field(default_factory=dict)
    """The files that need attention."""
    records: dict[bytes, ShippedFile | None] = field(default_factory=dict)
    """The files that count as shipped, or as deleted, once `writes` have been written."""

    @property
    def writes(self) -> list[bytes]:
        """The files to delete, followed by the files to write."""
        paths = self.select(FileVerdict.DEPLOYED, FileVerdict.OVERWRITTEN)
        return sorted(paths, key=lambda path: self.records[path] is not None)

    def select(self, *verdicts: FileVerdict) -> list[bytes]:
        """Return the files that have one of these verdicts."""
        return [path for path, verdict in self.verdicts.items() if verdict in verdicts]


def compare(shipped: Manifest, local: Manifest, tree: Tree, rules: Rules) -> Differences:
    """Decide what becomes of each file that was shipped, or is local."""
    comparison = _Comparison(tree, rules)
    for path in (*sorted(shipped.keys() - local.keys()), *sorted(local)):
        comparison.add(path, shipped.get(path), local.get(path))
    result = comparison.result
    # SQLite would apply the journals of the old database to the new one, and corrupt it.
    for path in result.select(FileVerdict.OVERWRITTEN):
        for journal in tree.list_journals(path):
            database, new = local.get(path), local.get(journal)
            is_shipped = database and new and database.is_tracked == new.is_tracked
            result.verdicts[journal] = FileVerdict.OVERWRITTEN
            result.records[journal] = new if is_shipped else None
    return result


class _Comparison:
    def __init__(self, tree: Tree, rules: Rules) -> None:
        self.result = Differences()
        self._tree = tree
        self._rules = rules
        self._copied = [path.encode() for path in rules.copied_paths]
        self._sides = {path.encode(): True for path in rules.choices.use_local}
        self._sides |= {path.encode(): False for path in rules.choices.use_node}
        self._leaving: set[bytes] = set()

    def add(self, path: bytes, old: ShippedFile | None, new: ShippedFile | None) -> None:
        chosen = (self._sides[at] for at in (path, *list_parents(path)) if at in self._sides)
        prefers_local = next(chosen, None)
        if self._follows_table(old, new):
            verdict = self._judge(path, old, new, prefers_local)
            is_restored = verdict is FileVerdict.KEPT and path in self._rules.restored
            if verdict not in _OPEN and not is_restored:
                self.result.records[path] = self._describe(path, old, new, verdict)
        elif new is None:
            return
        elif prefers_local is not False and any(covers(at, path) for at in self._copied):
            verdict, self.result.records[path] = self._judge_copy(path, old, new), new
        else:
            verdict = self._judge_untracked(path, old, new, prefers_local)
        if verdict is not None:
            self.result.verdicts[path] = verdict
        if new is None and verdict in _LEAVING:
            self._leaving.add(path)

    def _follows_table(self, old: ShippedFile | None, new: ShippedFile | None) -> bool:
        if not self._rules.is_in_git or (new is not None and new.is_tracked):
            return True
        # A rollback undoes what a release has written, even if it was the first to track the file.
        return old is not None and old.is_tracked and (new is None or self._rules.is_rollback)

    def _describe(
        self,
        path: bytes,
        old: ShippedFile | None,
        new: ShippedFile | None,
        verdict: FileVerdict | None,
    ) -> ShippedFile | None:
        """Return the record of a file. A developer may have copied it from the node."""
        if old and new is None and self._rules.is_in_git and verdict in _STAYING:
            return old._replace(is_tracked=False)
        if new is None or new.is_tracked or self._tree.read(path) != new.digest:
            return new
        return new._replace(is_adopted=old is None or old.is_adopted or old.digest != new.digest)

    def _judge(
        self,
        path: bytes,
        old: ShippedFile | None,
        new: ShippedFile | None,
        prefers_local: bool | None,
    ) -> FileVerdict | None:
        on_node = self._tree.read(path)
        is_edited = _digest(old) != _digest(new)
        has_new_mode = _has_new_mode(old, new)
        if on_node == _digest(new) or (new is None and on_node == DIRECTORY):
            if not has_new_mode:
                return None
        elif not is_edited:
            if path in self._rules.restored:
                return _CONFLICTS[prefers_local] if prefers_local is not None else FileVerdict.KEPT
            # Naming a directory does not discard what the application has changed in it.
            if self._sides.get(path):
                return FileVerdict.OVERWRITTEN
            if not has_new_mode or on_node in (MISSING, DIRECTORY, OTHER):
                return FileVerdict.KEPT
        elif not self._is_unchanged(path, old, on_node):
            # In a fresh clone, a database that Git no longer tracks looks like a deleted file.
            is_data = new is None and self._rules.is_in_git and path not in self._rules.restored
            return FileVerdict.KEPT if is_data else _CONFLICTS[prefers_local]
        if prefers_local is not None:
            return FileVerdict.DEPLOYED if prefers_local else FileVerdict.DECLINED
        if new is None and not self._rules.absent.isdisjoint((path, *list_parents(path))):
            return FileVerdict.ABSENT
        is_allowed = self._rules.may_edit if old and new else self._rules.may_add
        return FileVerdict.DEPLOYED if is_allowed else FileVerdict.UNDECIDED

    def _judge_copy(
        self, path: bytes, old: ShippedFile | None, new: ShippedFile
    ) -> FileVerdict | None:
        if (on_node := self._tree.read(path)) == new.digest:
            return FileVerdict.DEPLOYED if _has_new_mode(old, new) else None
        is_free = self._is_unchanged(path, None, on_node)
        return FileVerdict.DEPLOYED if is_free else FileVerdict.OVERWRITTEN

    def _judge_untracked(
        self, path: bytes, old: ShippedFile | None, new: ShippedFile, prefers_local: bool | None
    ) -> FileVerdict | None:
        if path and old is not None and old.is_tracked:
            # After `git rm --cached`, the release no longer has the file, which would delete it.
            return FileVerdict.DECLINED if prefers_local is False else FileVerdict.UNDECIDED
        is_edited = new.digest != _digest(old) and new.digest != self._tree.read(path)
        is_noted = prefers_local is not False and (is_edited or _has_new_mode(old, new))
        return FileVerdict.UNTRACKED if is_noted else None

    def _is_unchanged(self, path: bytes, old: ShippedFile | None, on_node: bytes) -> bool:
        """Return whether the node has what was shipped, and nothing else in a new file's way."""
        if old is not None:
            return on_node == old.digest and not old.is_adopted
        if on_node == DIRECTORY:
            return all(child in self._leaving for child in self._tree.list_files(path))
        return on_node == MISSING and all(
            parent in self._leaving or self._tree.read(parent) in (MISSING, DIRECTORY)
            for parent in list_parents(path)
        )


_CONFLICTS = {
    None: FileVerdict.CONFLICT,
    True: FileVerdict.OVERWRITTEN,
    False: FileVerdict.DECLINED,
}
_OPEN = (FileVerdict.CONFLICT, FileVerdict.UNDECIDED, FileVerdict.ABSENT)
_STAYING = (FileVerdict.KEPT, FileVerdict.DECLINED)
_LEAVING = (FileVerdict.DEPLOYED, FileVerdict.OVERWRITTEN, FileVerdict.UNDECIDED)


def _has_new_mode(old: ShippedFile | None, new: ShippedFile | None) -> bool:
    return old is not None and new is not None and old.is_executable != new.is_executable


def _digest(file: ShippedFile | None) -> bytes:
    return MISSING if file is None else file.digest
