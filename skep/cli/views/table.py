"""Writes lists of objects as tables, JSON, YAML, or by a template.

Nothing slow is imported here: a manager may have made the rows.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping, Sequence

from skep.cli.options import ListOptions
from skep.cli.terminal import output
from skep.listing.rows import Listing

TYPE_CHECKING = False
if TYPE_CHECKING:
    from skep.listing.fields import Fields, T

# The beginning of an id, which is enough to distinguish it.
ID_SHOWN = 12
# Between columns, and the width below which none is cut.
GAP = 3
LEAST = 12
# The colours of terminals.
_CODES = {"good": "32", "busy": "33", "bad": "31", "": "39"}


def show(objects: Sequence[T], fields: Fields[T], options: ListOptions, *, key: str = "id") -> None:
    """Write a list as the command's options ask for it; -q prints the field `key` alone."""
    from skep.listing.fields import listing

    write(listing(objects, fields, key=key), options)


def write(found: Listing, options: ListOptions) -> None:
    """The same for objects that are rows already."""
    if options.quiet:
        for row in found.as_json:
            print(row[found.key])
    elif options.format in ("json", "yaml"):
        output.write(found.as_json, shape=options.format)
    else:
        write_text(found, options)
        if options.format == "table":
            for line in found.notes:
                output.note(line)


def write_text(found: Listing, options: ListOptions) -> None:
    """Write a list as a table, or by a template."""
    titles = [title for title, _ in found.columns]
    cells = [
        [_shown(text, title, options) for title, text in zip(titles, row, strict=True)]
        for row in found.cells
    ]
    if options.format == "table":
        kept = [place for place, (_, is_hidden) in enumerate(found.columns) if not is_hidden]
        rows = [[row[place] for place in kept] for row in [titles, *cells]]
        if sys.stdout.isatty() and os.environ.get("TERM") != "dumb":
            columns = 0 if options.no_trunc else os.get_terminal_size(sys.stdout.fileno()).columns
            looks = {kept.index(place): of for place, of in found.looks if place in kept}
            rows = on_terminal(rows, columns, {} if os.environ.get("NO_COLOR") else looks)
        print(output.table(rows[0], rows[1:]))
        return
    from skep.cli.views import listformat

    named = [list(zip(titles, row, strict=True)) for row in cells]
    for line in listformat.written(options.format, list(zip(named, found.as_json, strict=True))):
        print(line)


def on_terminal(
    rows: Sequence[Sequence[str]], columns: int, looks: Mapping[int, Sequence[str]]
) -> list[list[str]]:
    """The rows of a table, the titles first, as they fit into a terminal's `columns` (0: any
    number), with the colours of `looks`, by column. Columns without a text are left out first, then
    ids, and then the widest ones are cut, but no names."""
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    kept = [*range(len(widths))]

    def excess() -> int:
        return sum(widths[place] + GAP for place in kept) - GAP - columns if columns else 0

    for place in reversed(range(len(widths))):
        if excess() > 0 and not any(row[place] for row in rows[1:]) and len(rows) > 1:
            kept.remove(place)
    if excess() > 0 and "NAME" in rows[0] and rows[0][0] == "ID":
        kept.remove(0)
    wide = [place for place in kept if rows[0][place] != "NAME"]
    while wide and excess() > 0:
        widest = max(wide, key=widths.__getitem__)
        if widths[widest] <= LEAST:
            break
        widths[widest] -= 1

    def cell(number: int, place: int) -> str:
        text, width = rows[number][place], widths[place]
        text = text if len(text) <= width else f"{text[: width - 1]}…"
        if place not in looks:
            return text
        # All cells of the column have as many control codes, and so the same width.
        code = _CODES[looks[place][number - 1] if number else ""]
        return f"\x1b[{code}m{text.ljust(width)}\x1b[0m"

    return [[cell(number, place) for place in kept] for number in range(len(rows))]


def _shown(text: str, title: str, options: ListOptions) -> str:
    return text[:ID_SHOWN] if title == "ID" and not options.no_trunc else text
