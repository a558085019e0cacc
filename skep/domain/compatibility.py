"""The oldest release that this one works with, and the error for anything older.

Stored data stays readable from `OLDEST_RELEASE` on. State, peers and packages of an
earlier release are rejected before anything is changed.
"""

from __future__ import annotations

import re

from skep import __version__
from skep.errors import Rejected

OLDEST_RELEASE = "0.4.0"

FEATURE_LEVEL = 2
"""The highest `Cluster.feature_level` that this release supports."""


class EarlierRelease(Rejected):
    """A file, a package or a peer belongs to a release before `OLDEST_RELEASE`."""

    def __init__(self, subject: str) -> None:
        """`subject` begins the message, as in "the backup was written by"."""
        super().__init__(
            f"{subject} a Skep release before {OLDEST_RELEASE}, which is incompatible with "
            f'{OLDEST_RELEASE} and later; see "Migrate from an earlier release" in CHANGELOG.md'
        )


def check_package_release(release: str) -> None:
    """Raise EarlierRelease if a package with this version cannot be installed on a node."""
    if _parse_release(release) < _parse_release(OLDEST_RELEASE):
        raise EarlierRelease(f"the package (version {release[:64]}) contains")


def check_upgrade(release: str) -> None:
    """Raise Rejected if a release precedes this one, whose data it may be unable to read."""
    check_package_release(release)
    if _parse_release(release) < _parse_release(__version__):
        raise Rejected(
            f"cannot downgrade from {__version__} to {release[:64]}; to return to an earlier "
            "release, restore a backup that it made"
        )


def is_same_series(release: str, other: str) -> bool:
    """Return whether two releases differ at most in their patch level."""
    return _parse_release(release)[:2] == _parse_release(other)[:2]


def _parse_release(release: str) -> list[int]:
    return [int(number) for number in re.findall("[0-9]{1,9}", release)[:3]]
