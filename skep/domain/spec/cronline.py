"""Validation of cron expressions such as "30 2 * * mon-fri".

`cronsim` computes the run times (see `schedules`), but its errors only name the invalid field, and
it accepts some misleading expressions. Every expression is therefore validated here first.
"""

from __future__ import annotations

import re
from dataclasses import dataclass

from skep.errors import Rejected

LINE_LIMIT = 200
SHORTHANDS = {
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
    "@monthly": "0 0 1 * *",
    "@weekly": "0 0 * * 0",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@hourly": "0 * * * *",
}
NUMBER = re.compile(r"[0-9]{1,4}")
# Extensions that cronsim supports and cron does not, such as the last or the second Friday of a
# month.
LAST_WEEKDAY = re.compile(r"([0-7])L")
NTH_WEEKDAY = re.compile(r"([^#]*)#[1-5]")


@dataclass(frozen=True)
class Field:
    """One of the five cron fields. `size` counts distinct values, as Sunday is both 0 and 7."""

    plural: str
    first: int
    last: int
    size: int
    names: tuple[str, ...] = ()


MONTHS = ("JAN", "FEB", "MAR", "APR", "MAY", "JUN", "JUL", "AUG", "SEP", "OCT", "NOV", "DEC")
WEEKDAYS = ("SUN", "MON", "TUE", "WED", "THU", "FRI", "SAT")
MINUTE = Field("minutes", 0, 59, 60)
HOUR = Field("hours", 0, 23, 24)
DAY = Field("days", 1, 31, 31)
MONTH = Field("months", 1, 12, 12, MONTHS)
WEEKDAY = Field("days of the week", 0, 7, 7, WEEKDAYS)
FIELDS = (MINUTE, HOUR, DAY, MONTH, WEEKDAY)


def parse_cron(text: str) -> str:
    """Validate a cron expression and return its five fields, separated by single spaces.

    Raises:
        Rejected: The expression is malformed or misleading.
    """
    if len(text) > LINE_LIMIT:
        raise Rejected(f"must be at most {LINE_LIMIT} characters")
    words = text.split()
    _check_prefix(words[0] if words else "")
    if len(words) == 1:
        words = SHORTHANDS.get(words[0].lower(), words[0]).split()
    if len(words) != len(FIELDS):
        hint = "; seconds are not supported" if len(words) == len(FIELDS) + 1 else ""
        raise Rejected(f"a schedule must have five fields, not {len(words)}{hint}")
    for field, word in zip(FIELDS, words, strict=True):
        for item in word.split(","):
            _check_item(field, item)
    return " ".join(words)


def _check_prefix(word: str) -> None:
    if word.startswith("@") and word.lower() not in SHORTHANDS:
        hint = "; use */5 * * * * for every 5 minutes" if word.lower() == "@every" else ""
        raise Rejected(f"{word} is not supported{hint}")
    if "=" in word:
        raise Rejected(
            f"{word} is not supported as a prefix; set the time zone with the 'zone' key"
        )


def _check_item(field: Field, item: str) -> None:
    """Validate one comma-separated item of a field."""
    if not item:
        raise Rejected(f"the list of {field.plural} has an empty item")
    if "?" in item:
        raise Rejected("? is not supported; use *")
    span, slash, step = item.upper().partition("/")
    if slash:
        _check_step(field, step)
    elif _is_extension(field, span):
        return
    if span == "*":
        return
    start, dash, end = span.partition("-")
    first = _value(field, start, item)
    if dash and (last := _value(field, end, item)) < first:
        raise Rejected(f"range {item} is reversed; use {_wrapped(field, first, last)}")


def _check_step(field: Field, text: str) -> None:
    step = _number(field, text, text)
    if step < 1:
        raise Rejected("a step must be at least 1")
    if step >= field.size:
        raise Rejected(
            f"a step of {step} must be less than the field's {field.size} {field.plural}; use "
            f"{field.first}, which has the same effect"
        )


def _is_extension(field: Field, span: str) -> bool:
    if field is DAY:
        return span in ("L", "LW")
    if field is not WEEKDAY:
        return False
    nth = NTH_WEEKDAY.fullmatch(span)
    if nth is not None:
        _value(field, nth[1], span)
    return nth is not None or LAST_WEEKDAY.fullmatch(span) is not None


def _value(field: Field, text: str, item: str) -> int:
    """Parse a number or name of the field."""
    if text in field.names:
        return field.names.index(text) + field.first
    if field.names and text[:3] in field.names and text.isalpha():
        raise Rejected(f"{item}: names must have three letters, such as {text[:3].lower()}")
    value = _number(field, text, item) if text else -1
    if not field.first <= value <= field.last:
        raise Rejected(f"{item}: {field.plural} must be between {field.first} and {field.last}")
    return value


def _number(field: Field, text: str, item: str) -> int:
    if text in ("H", "W") or (field is DAY and text.endswith("W")):
        raise Rejected(f"{text[-1]} is not supported; use a number")
    if NUMBER.fullmatch(text) is None:
        raise Rejected(
            f"invalid value {item} for {field.plural}: must consist of the digits 0 to 9"
        )
    return int(text)


def _wrapped(field: Field, first: int, last: int) -> str:
    """Return the valid cron syntax for a wraparound range."""
    if field is WEEKDAY and last == 0:
        return f"{first}-7"
    start = 1 if field is WEEKDAY else field.first
    parts = [(first, field.last), (start, last)]
    return ",".join(f"{low}-{high}" if low < high else f"{low}" for low, high in parts)
