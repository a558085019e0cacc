"""Field definitions for object lists, shared by tables, JSON, YAML and templates.

To add a column, add a `Field` to the list's fields, either in this package or next to the command.
Its `value` is for scripts, and its `text` is for users, such as `ago` for a timestamp. If Docker's
templates use a different name for it, add that name to `skep.cli.views.listformat`.

The web UI defines its own columns: services in skep/ui/static/home.js, and everything else in
lists.js. Their values are fields of the documents in `skep.ui.core.viewmodels`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any, Generic, NamedTuple, TypeVar

from skep.explain.text import printable
from skep.listing.rows import Listing

T = TypeVar("T")


class Field(NamedTuple, Generic[T]):
    """A column definition for an object list."""

    key: str
    """Key in JSON and YAML output, or "" to omit the field there."""
    title: str
    """Column title in tables, or "" to omit the column."""
    value: Callable[[T], Any]
    """Returns the field's value for an object."""
    text: Callable[[Any], str] = lambda value: "" if value is None else str(value)
    """Formats the value for display."""
    is_hidden: bool = False
    """Whether the column is only available to templates."""
    severity: Callable[[T], str] | None = None
    """Returns a severity such as "good" or "bad", which colors the text on terminals."""


Fields = Sequence[Field[T]]


def rows(objects: Iterable[T], fields: Fields[T]) -> list[dict[str, Any]]:
    """Return the objects as JSON rows."""
    return [{field.key: field.value(obj) for field in fields if field.key} for obj in objects]


def listing(
    objects: Sequence[T], fields: Fields[T], notes: Sequence[str] = (), *, key: str = "id"
) -> Listing:
    """Render the objects as a `Listing`, which supports every output format."""
    columns = [field for field in fields if field.title]
    return Listing(
        columns=[(field.title, field.is_hidden) for field in columns],
        cells=[[printable(f.text(f.value(obj))) for f in columns] for obj in objects],
        as_json=rows(objects, fields),
        notes=notes,
        looks=[
            (i, [f.severity(obj) for obj in objects]) for i, f in enumerate(columns) if f.severity
        ],
        key=key,
    )
