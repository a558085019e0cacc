"""A minimal index, for tests of the code that keeps indexes current."""

from __future__ import annotations

from typing import cast

from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Object
from skep.manager.database.store.core.tables import View


class NameIndex:
    """An index of unique node names. `changes` counts the changes applied to it."""

    kinds: tuple[type[Object], ...] = (Node,)

    def __init__(self) -> None:
        self.names: dict[str, str] = {}
        self.changes = 0

    def change(self, view: View, old: Object | None, new: Object | None) -> None:
        self.changes += 1
        if old is not None:
            assert self.names.pop(old.id) == cast("Node", old).name
        if new is not None:
            name = cast("Node", new).name
            assert name not in self.names.values()
            self.names[new.id] = name

    def settle(self, view: View, at_once: int | None = None) -> bool:
        self.check(view)
        return True

    def check(self, view: View) -> None:
        assert self.names == {row.id: row.name for row in view.all(Node)}
