"""A rendered list that can be printed without importing the domain types."""

from __future__ import annotations

import collections

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from typing import Any, NamedTuple

    class Listing(NamedTuple):
        """A list of objects, rendered for every output format."""

        columns: Sequence[tuple[str, bool]]
        """Title of each column, and whether it is hidden."""
        cells: Sequence[Sequence[str]]
        """Text of each cell, row by row."""
        as_json: Sequence[Mapping[str, Any]]
        """The rows for JSON and YAML output."""
        notes: Sequence[str] = ()
        """Messages to show to the user alongside a table."""
        looks: Sequence[tuple[int, Sequence[str]]] = ()
        """Column indexes, each with the severity of its cells: "good", "busy", "bad" or ""."""
        key: str = "id"
        """The field that identifies an object in commands."""
else:
    # Importing typing for NamedTuple would slow down CLI startup noticeably.
    _FIELDS = "columns cells as_json notes looks key"
    Listing = collections.namedtuple("Listing", _FIELDS, defaults=((), (), "id"))
