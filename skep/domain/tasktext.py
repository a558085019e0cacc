"""Text that comes from a task or its files, and may therefore contain the task's secrets.

Call `quote` where such text enters Skep, and build messages with `+` or `join_text`, which keep it
separate from Skep's own words:

    error = "health check failed: " + quote(output)
    f"{error}"     # "health check failed: [redacted]"
    reveal(error)  # "health check failed: wrong password hunter2"

Everything else, such as an f-string, a log call or an exception's message, gets only the summary.
tests/unit/completeness/test_task_text.py lists the modules that may reveal the content.
"""

from __future__ import annotations

import typing
from collections.abc import Callable, Iterable
from typing import Any, TypeVar, cast

import msgspec

from skep.domain.base import Struct, replace

T = TypeVar("T")

PLACEHOLDER = "[redacted]"


class TaskText(Struct, frozen=True, kw_only=True):
    """A message that quotes a task. It acts as its summary, unless it is revealed."""

    summary: str
    """The message without the quotations. It does not depend on their content."""
    _task_text: str

    def __str__(self) -> str:
        """Return the summary."""
        return self.summary

    def __repr__(self) -> str:
        """Return a representation that contains only the summary."""
        return f"TaskText({self.summary!r})"

    def __format__(self, format_spec: str) -> str:
        """Format the summary."""
        return format(self.summary, format_spec)

    def __rich_repr__(self) -> list[Any]:
        """Override msgspec's hook for pretty-printers, which lists every field."""
        return [self.summary]

    def __contains__(self, part: str) -> bool:
        """Return whether the summary contains `part`."""
        return part in self.summary

    def __len__(self) -> int:
        """Return the length of the longer form, for size limits."""
        return max(len(self.summary), len(self._task_text))

    def __getitem__(self, limits: slice) -> TaskText:
        """Truncate both forms."""
        if not isinstance(limits, slice):
            raise TypeError("task text can only be truncated")
        return TaskText(summary=self.summary[limits], _task_text=self._task_text[limits])

    def __add__(self, other: Text) -> TaskText:
        """Append text."""
        return TaskText(
            summary=self.summary + str(other), _task_text=self._task_text + reveal(other)
        )

    def __radd__(self, other: str) -> TaskText:
        """Prepend text."""
        return TaskText(summary=other + self.summary, _task_text=other + self._task_text)


Text = str | TaskText
"""A message that may quote a task. A plain `str` contains only Skep's own words and names."""

# Every encoded `TaskText` contains this key.
_MARKER = b"_task_text"
_CONTAINERS = (tuple, Struct)


def quote(content: Text, summary: str = PLACEHOLDER) -> Text:
    """Mark text as coming from a task, unless it is empty or already marked.

    Args:
        content: The output, file name or error.
        summary: What to show instead wherever the content is not allowed.
    """
    if isinstance(content, TaskText) or not content:
        return content
    return TaskText(summary=summary, _task_text=content)


def reveal(text: Text) -> str:
    """Return a message with its quotations, for a user who may change the task's stack."""
    return text._task_text if isinstance(text, TaskText) else text


def join_text(separator: Text, texts: Iterable[Text]) -> Text:
    """Join messages like `str.join`, keeping their quotations separate."""
    result: Text = ""
    for index, text in enumerate(texts):
        result = result + separator + text if index else text
    return result


def edit_text(text: Text, edit: Callable[[str], str]) -> Text:
    """Apply a pure function, such as one that removes control characters, to both forms."""
    if isinstance(text, str):
        return edit(text)
    return quote(edit(text._task_text), edit(text.summary))


def edit_quotation(text: Text, edit: Callable[[str], str]) -> Text:
    """Apply a pure function to the form with quotations. The summary must not depend on them."""
    return text if isinstance(text, str) else quote(edit(text._task_text), text.summary)


def error_text(error: BaseException) -> Text:
    """Return an exception's message, including the quotations that `str` omits."""
    message = error.args[0] if len(error.args) == 1 else None
    return message if isinstance(message, TaskText) else str(error)


def is_text_type(annotation: Any) -> bool:
    """Return whether a field's annotation is `Text`, or a collection of it."""
    return annotation is TaskText or any(map(is_text_type, typing.get_args(annotation)))


def may_contain_task_text(encoded: bytes) -> bool:
    """Return False if an encoded message contains no `TaskText`, without decoding it."""
    return _MARKER in encoded


def drop_task_text(value: T) -> T:
    """Replace every `TaskText` in an object or a tuple with its summary.

    Only fields of type `Text` change. Objects that contain no task text are returned as they are.
    """
    return cast("T", _convert(value, str))


def reveal_task_text(value: T) -> T:
    """Like `drop_task_text`, but replace every `TaskText` with its content; see `reveal`."""
    return cast("T", _convert(value, reveal))


def _convert(value: Any, convert: Callable[[TaskText], str]) -> Any:
    if isinstance(value, TaskText):
        return convert(value)
    # Encoding is much faster than visiting every field in Python.
    if not isinstance(value, _CONTAINERS) or _MARKER not in msgspec.msgpack.encode(value):
        return value
    if isinstance(value, tuple):
        return tuple([_convert(item, convert) for item in value])
    fields = {name: _convert(getattr(value, name), convert) for name in value.__struct_fields__}
    return replace(value, **fields)
