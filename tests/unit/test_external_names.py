"""Pins the names that other programs read, so that renaming Python code cannot change them.

The names are in `tests/data/external-names.txt`. After adding a name, update the file:

    python -m tests.support.external_names

That command does not remove or change a name without `--allow-removals`. Stored and transmitted
names are the Python names (see tests/unit/api/test_wire_names.py), so renaming a field of a message
or row removes it. tests/unit/test_baseline.py decides which removals need a changelog entry.

Entries never contain Python module or class names. A type that has no external name is identified
by its members, as in `{address:str port:int}`.
"""

from __future__ import annotations

import pytest

from tests.support.external_names import collect_names, find_removed, read_pinned

UPDATE = "python -m tests.support.external_names"


@pytest.mark.slow
def test_external_names_are_pinned() -> None:
    pinned, current = read_pinned(), collect_names()
    removed = "\n".join(find_removed(pinned, current))
    added = "\n".join(sorted(current - pinned))
    assert not removed, f"removed or changed:\n{removed}\nadded:\n{added}"
    assert not added, f"not pinned; run `{UPDATE}`:\n{added}"


def test_renames_are_removals_and_new_members_are_not() -> None:
    pinned = {"struct {a:int b:str}", "key name"}
    assert find_removed(pinned, {"struct {a:int b:str c:int}", "key name"}) == []
    assert find_removed(pinned, {"struct {a:int c:str}", "key title"}) == sorted(pinned)
