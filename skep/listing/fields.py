"""The fields of objects in lists: each is defined once, for tables, JSON, YAML and templates.

To add a column, add a `Field` to the list's fields, which are in this package or beside the
command. Its value is for scripts, and `text` for people, such as `ago` for a time. If Docker's
templates have another name for it, add that to `skep.cli.views.listformat`.

The web page has columns of its own: services in skep/ui/static/home.js, all others in lists.js.
Their values are fields of the documents in `skep.ui.core.viewmodels`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any, Generic, NamedTuple, TypeVar

from skep.explain.text import printable
from skep.listing.rows import Listing

T = TypeVar("T")


class Field(NamedTuple, Generic[T]):
    """A field of each row: its `key` in JSON, its `title` in tables ("" where it isn't shown), its
    `value`, and that value as `text`. Templates know all titles, also `is_hidden` ones. With a
    `look`, such as "good" or "bad", the text has a colour on terminals."""

    key: str
    title: str
    value: Callable[[T], Any]
    text: Callable[[Any], str] = lambda value: "" if value is None else str(value)
    is_hidden: bool = False
    look: Callable[[T], str] | None = None


Fields = Sequence[Field[T]]


def rows(objects: Iterable[T], fields: Fields[T]) -> list[dict[str, Any]]:
    """The objects as JSON has them."""
    return [{f.key: f.value(each) for f in fields if f.key} for each in objects]


def listing(
    objects: Sequence[T], fields: Fields[T], notes: Sequence[str] = (), *, key: str = "id"
) -> Listing:
    """The objects with all that any format shows of them."""
    columns = [field for field in fields if field.title]
    return Listing(
        columns=[(field.title, field.is_hidden) for field in columns],
        cells=[[printable(f.text(f.value(each))) for f in columns] for each in objects],
        as_json=rows(objects, fields),
        notes=notes,
        looks=[(i, [f.look(each) for each in objects]) for i, f in enumerate(columns) if f.look],
        key=key,
    )
