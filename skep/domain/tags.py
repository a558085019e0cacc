"""Finds newer image tags.

Tags are not semantic versions: "-alpine" is not a pre-release, and "19beta3" is not an update of
"17". Tags are therefore compared only if they have the same form, which is the text before the
dotted numbers, the count of these numbers, and the text after them.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import NamedTuple

# Java went from 11 to 17. After a larger gap, the number is from another scheme, such as a year.
MAJOR_GAP_LIMIT = 6
# From here on, the first number is a year, a date or a build number, and may have larger gaps.
_FIRST_COUNTER = 100
# An abbreviated commit hash may consist of digits only.
_COMMIT_LENGTH = 7
_VERSION = re.compile(r"([A-Za-z_.-]{0,64})([0-9]{1,14}(?:\.[0-9]{1,14}){0,7})(?!\.?[0-9])(.*)")
_SUFFIX = re.compile(r"[A-Za-z0-9_.-]{0,127}")


class Version(NamedTuple):
    """A tag that contains dotted numbers."""

    numbers: tuple[int, ...]
    tag: str
    form: tuple[str, int, str]
    is_padded: bool
    """Whether a number has a leading zero, like the month in "20.04.1"."""


def parse_version(tag: str) -> Version | None:
    """Parse a tag such as "v1.2-alpine". Return None if it is not a version, such as "latest"."""
    match = _VERSION.fullmatch(tag)
    if match is None or not _SUFFIX.fullmatch(match[3]):
        return None
    parts = match[2].split(".")
    if len(parts) == 1 and len(parts[0]) == _COMMIT_LENGTH:
        return None
    is_padded = any(part != str(int(part)) for part in parts)
    return Version(tuple(map(int, parts)), tag, (match[1], len(parts), match[3]), is_padded)


def parse_same_form(current: Version, tags: Iterable[str]) -> list[Version]:
    """Return the tags that can be compared with `current`."""
    return [other for other in map(parse_version, tags) if other and other.form == current.form]


def find_newer(current: Version, versions: Iterable[Version]) -> tuple[str, str]:
    """Return the highest newer tags in the same and in a later major version, or "" for each.

    `versions` must have the form of `current`.
    """
    ordered = sorted({current, *versions})
    same_major = [version for version in ordered if version.numbers[0] == current.numbers[0]]
    uses_dates = any(version.is_padded for version in same_major)
    dates = set() if uses_dates else {v.numbers[0] for v in ordered if v.is_padded}
    latest = highest = same_major[-1]
    for version in ordered:
        major = version.numbers[0]
        if major > current.numbers[0] and _is_successor(major, latest.numbers[0], dates):
            latest = version
    return (
        highest.tag if highest.numbers > current.numbers else "",
        latest.tag if latest is not highest else "",
    )


def _is_successor(major: int, previous: int, dates: set[int]) -> bool:
    if previous >= _FIRST_COUNTER and len(str(major)) == len(str(previous)):
        return True
    return major - previous <= MAJOR_GAP_LIMIT and major not in dates
