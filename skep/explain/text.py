"""Text formatting for terminals: control characters, widths, times, durations and sizes."""

from __future__ import annotations

import time
import unicodedata
from collections.abc import Sequence

import msgspec

from skep.domain.base import ID_SHOWN, SECOND_NS
from skep.domain.tasktext import Text

NAMES_SHOWN = 6


def printable(text: Text) -> str:
    """Replace control characters with spaces, so that untrusted text cannot move the cursor."""
    return "".join(char if char.isprintable() else " " for char in str(text))


def short_id(object_id: str) -> str:
    """Return a prefix of an ID that is long enough to be unique in practice."""
    return object_id[:ID_SHOWN]


def width(text: str) -> int:
    """Return the display width of printable text, in columns."""
    return len(text) if text.isascii() else sum(map(_columns, text))


def fit(text: str, max_width: int) -> str:
    """Truncate printable text to `max_width` columns, adding an ellipsis if needed."""
    if width(text) <= max_width:
        return text
    used, prefix = 0, ""
    for char in text:
        used += _columns(char)
        if used > max_width - 1:
            break
        prefix += char
    return prefix + "…" if max_width > 0 else ""


def pad(text: str, columns: int) -> str:
    """Pad or truncate printable text to exactly `columns` columns."""
    truncated = fit(text, columns)
    return truncated + " " * (columns - width(truncated))


def format_time(time_ns: int) -> str:
    """Format a timestamp in the local time zone."""
    return time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(time_ns / SECOND_NS))


def to_seconds(time_ns: int | None) -> float | None:
    """Convert a timestamp from nanoseconds to seconds, for JSON output."""
    return None if time_ns is None else time_ns / SECOND_NS


def age(seconds: float) -> str:
    """Format a duration using a single unit, such as "5 minutes"."""
    for name, length in (("day", 86400), ("hour", 3600), ("minute", 60)):
        number = int(seconds // length)
        if number >= 1 and (number >= 2 or name != "day"):
            return pluralize(number, name)
    return pluralize(max(0, int(seconds)), "second")


def ago(at_s: float) -> str:
    """Format a Unix time relative to now, such as "5 minutes ago"."""
    return f"{age(time.time() - at_s)} ago"


def format_utc(time_ns: int) -> str:
    """Format a wall time for readers in any time zone."""
    return time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(time_ns // SECOND_NS))


def format_duration(duration_ns: int) -> str:
    """Format a duration compactly, such as "0.4 s", "12 s", "3 min", "2 h" or "4 days"."""
    seconds = max(0, duration_ns) / SECOND_NS
    if seconds < 1:
        return f"{seconds:.1f} s"
    if seconds < 120:
        return f"{seconds:.0f} s"
    if seconds < 2 * 3600:
        return f"{seconds // 60:.0f} min"
    if seconds < 2 * 86400:
        return f"{seconds // 3600:.0f} h"
    return f"{seconds // 86400:.0f} days"


def pluralize(number: int, noun: str) -> str:
    """Format a count with its noun, such as "1 task", "3 tasks" or "2 registries"."""
    plural = f"{noun[:-1]}ies" if noun.endswith("ry") else f"{noun}s"
    return f"{number} {noun if number == 1 else plural}"


def join_names(names: Sequence[str], limit: int = NAMES_SHOWN) -> str:
    """Join names with commas, abbreviating a long list with "and N more"."""
    if len(names) <= limit:
        return ", ".join(names)
    return f"{', '.join(names[:limit])} and {len(names) - limit} more"


def times(number: int) -> str:
    """Format a repeat count, such as "once" or "3 times"."""
    return "once" if number == 1 else f"{number} times"


def json_file(value: object) -> bytes:
    """Encode a value as indented JSON with a trailing newline."""
    return msgspec.json.format(msgspec.json.encode(value), indent=2) + b"\n"


def megabytes(size_bytes: int) -> str:
    """Format a size in MiB."""
    return f"{size_bytes / 2**20:.1f} MiB"


def data_size(size_bytes: int) -> str:
    """Format a size in a suitable unit, such as "151 bytes", "12 KiB" or "20.1 MiB"."""
    if size_bytes < 2**10:
        return pluralize(size_bytes, "byte")
    return f"{size_bytes / 2**10:.0f} KiB" if size_bytes < 2**20 else megabytes(size_bytes)


def _columns(char: str) -> int:
    if unicodedata.category(char) in ("Mn", "Me"):
        return 0
    return 2 if unicodedata.east_asian_width(char) in "WF" else 1
