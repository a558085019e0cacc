"""Compares three versions of a mount's files: last shipped, local, and on the node.

    local       on the node   result
    changed     unchanged     written
    unchanged   changed       kept
    changed     changed       a conflict, unless both are identical

A node uses this both to respond to a deploy's probe, and again when it writes the files. Only the
content counts on the node, because many images change owners and permissions when they start.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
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


@dataclass(frozen=True)
class Rules:
    """Which local changes may be written. Changes to the files that Git tracks always may."""

    scopes: Sequence[str] = ()
    """See `Shipment.scopes`."""
    choices: FileChoices = field(default_factory=FileChoices)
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
    """The files that need attention. Deletions come first."""
    records: dict[bytes, ShippedFile | None] = field(default_factory=dict)
    """The files that count as shipped, or as deleted, once `writes` have been written."""

    @property
    def writes(self) -> list[bytes]:
        """The files to write or delete, in that order."""
        return self.select(FileVerdict.DEPLOYED, FileVerdict.OVERWRITTEN)

    def select(self, *verdicts: FileVerdict) -> list[bytes]:
        """Return the files that have one of these verdicts."""
        return [path for path, verdict in self.verdicts.items() if verdict in verdicts]


def compare(shipped: Manifest, local: Manifest, tree: Tree, rules: Rules) -> Differences:
    """Decide what becomes of each file that was shipped, or is local."""
    comparison = _Comparison(tree, rules)
    for path in (*sorted(shipped.keys() - local.keys()), *sorted(local)):
        comparison.add(path, shipped.get(path), local.get(path))
    return comparison.result


class _Comparison:
    def __init__(self, tree: Tree, rules: Rules) -> None:
        self.result = Differences()
        self._tree = tree
        self._rules = rules
        self._scopes = [scope.encode() for scope in rules.scopes]
        self._sides = {path.encode(): True for path in rules.choices.use_local}
        self._sides |= {path.encode(): False for path in rules.choices.use_node}
        self._leaving: set[bytes] = set()

    def add(self, path: bytes, old: ShippedFile | None, new: ShippedFile | None) -> None:
        either = new or old
        assert either is not None, path
        chosen = (self._sides[at] for at in (path, *list_parents(path)) if at in self._sides)
        prefers_local = next(chosen, None)
        is_included = either.is_tracked or any(covers(scope, path) for scope in self._scopes)
        if is_included:
            verdict = self._judge(path, old, new, prefers_local)
        else:
            verdict = self._judge_untracked(path, old, new, prefers_local)
        if verdict is not None:
            self.result.verdicts[path] = verdict
        if is_included and verdict not in _OPEN:
            self.result.records[path] = self._describe(path, old, new)
        if new is None and verdict in _LEAVING:
            self._leaving.add(path)

    def _describe(
        self, path: bytes, old: ShippedFile | None, new: ShippedFile | None
    ) -> ShippedFile | None:
        """Return the record of a file. A developer may have copied it from the node."""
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
        has_new_mode = (
            old is not None and new is not None and old.is_executable != new.is_executable
        )
        if on_node == _digest(new) or (new is None and on_node == DIRECTORY):
            if not has_new_mode:
                return None
        elif not is_edited:
            # Naming a directory does not discard what the application has changed in it.
            if self._sides.get(path):
                return FileVerdict.OVERWRITTEN
            if not has_new_mode or on_node in (MISSING, DIRECTORY, OTHER):
                return FileVerdict.KEPT
        elif not self._is_unchanged(path, old, on_node):
            return _CONFLICTS[prefers_local]
        if prefers_local is not None:
            return FileVerdict.DEPLOYED if prefers_local else FileVerdict.DECLINED
        if new is None and not self._rules.absent.isdisjoint((path, *list_parents(path))):
            return FileVerdict.ABSENT
        is_allowed = self._rules.may_edit if old and new else self._rules.may_add
        return FileVerdict.DEPLOYED if is_allowed else FileVerdict.UNDECIDED

    def _judge_untracked(
        self,
        path: bytes,
        old: ShippedFile | None,
        new: ShippedFile | None,
        prefers_local: bool | None,
    ) -> FileVerdict | None:
        if path and old is not None and old.is_tracked:
            # After `git rm --cached`, the release no longer has the file, which would delete it.
            return FileVerdict.DECLINED if prefers_local is False else FileVerdict.UNDECIDED
        if prefers_local is False:
            return None
        is_same = _digest(old) == _digest(new)
        if self._tree.read(path) == _digest(new):
            has_new_mode = old and new and old.is_executable != new.is_executable
            return FileVerdict.UNTRACKED if has_new_mode else None
        return FileVerdict.KEPT if is_same else FileVerdict.UNTRACKED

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
_LEAVING = (FileVerdict.DEPLOYED, FileVerdict.OVERWRITTEN, FileVerdict.UNDECIDED)


def _digest(file: ShippedFile | None) -> bytes:
    return MISSING if file is None else file.digest
