"""Preview identity, and the allowances that grant a preview access to external resources.

An allowance is a string of the form KIND:VALUE, such as "network:proxy". `KIND:*` covers every
value of a kind, and "all" covers everything. docs/guides/previews.md lists what each kind permits.
"""

from __future__ import annotations

import posixpath
from collections.abc import Collection, Iterable

from skep.domain.base import Struct

ALL = "all"
READ_ONLY = ":ro"
"""Suffix of a `bind` or `volume` allowance that covers only read-only mounts."""

KINDS = (
    *("alias", "bind", "config", "driver", "host", "image", "label"),
    *("name", "network", "option", "port", "secret", "volume"),
)
SCHEDULES = "option:schedule"
# Allowances are stored with every revision of a stack.
ALLOWANCES_LIMIT, ALLOWANCE_LENGTH_LIMIT = 256, 1024


class PreviewSpec(Struct, frozen=True, kw_only=True):
    """Identifies a preview. Its stack is named "<stack>-<name>"."""

    stack: str
    """Name of the production stack, such as "shop". It does not have to be deployed."""
    name: str
    """Name of the preview, such as "pr-12"."""
    allow: tuple[str, ...] = ()
    """Allowances from the caller. They must never be read from the preview's stack file."""
    is_stack_inferred: bool = False
    """Whether `stack` came from the preview's files instead of the caller. The allowances of that
    stack then do not apply, because the files could have named any stack."""


def identify_preview(
    stack: str, name: str, allow: Iterable[str] = (), *, is_stack_inferred: bool
) -> PreviewSpec | None:
    """Return the `PreviewSpec` for the preview `name`, or None if `name` is empty.

    `stack` is the full name of the preview's stack.
    """
    if not name:
        return None
    return PreviewSpec(
        stack=stack.removesuffix(f"-{name}"),
        name=name,
        allow=tuple(allow),
        is_stack_inferred=is_stack_inferred,
    )


def allowance_problem(allowance: str) -> str:
    """Return why `allowance` is invalid, or "" if it is valid."""
    kind, _, value = allowance.partition(":")
    if len(allowance) > ALLOWANCE_LENGTH_LIMIT:
        return f"an allowance must be at most {ALLOWANCE_LENGTH_LIMIT} characters"
    if allowance != ALL and (kind not in KINDS or not value):
        return (
            f"invalid allowance {allowance[:80]!r}: use KIND:VALUE, such as network:proxy, where "
            f"KIND is one of {', '.join(KINDS)}"
        )
    if "*" in value and value != "*":
        return f"{allowance[:80]!r}: patterns are not supported; use an exact value or '{kind}:*'"
    return ""


def is_allowed(needed: str, allowances: Collection[str]) -> bool:
    """Return whether `allowances` cover the allowance `needed`."""
    kind = needed.partition(":")[0]
    sufficient = {ALL, f"{kind}:*", _normalize(needed)}
    if kind in ("bind", "volume"):
        sufficient.add(_normalize(needed.removesuffix(READ_ONLY)))
    return any(_normalize(allowance) in sufficient for allowance in allowances)


def _normalize(allowance: str) -> str:
    """Normalize an allowance, so that "bind:/srv/pg/" equals "bind:/srv/pg".

    ".." components are preserved, because they may follow a symbolic link.
    """
    if not allowance.startswith("bind:/") or ".." in allowance:
        return allowance
    suffix = READ_ONLY if allowance.endswith(READ_ONLY) else ""
    return posixpath.normpath(allowance.removesuffix(suffix)) + suffix
