"""The fields of web UI forms. `static/forms.js` renders them."""

from __future__ import annotations

import enum
from collections.abc import Iterable
from typing import Literal

from skep.domain.base import Struct
from skep.domain.rows.users import UserRole

Kind = Literal["text", "password", "multiline", "number", "checkbox", "select"]
Option = str | tuple[str, str]
"""A choice of a select field: its value, or its value and its label."""


class Field(Struct, frozen=True, kw_only=True):
    """One input of a form. A checkbox is sent as a boolean, and all others as strings."""

    name: str
    label: str
    kind: Kind = "text"
    help: str = ""
    placeholder: str = ""
    value: object = None
    """The initial value."""
    is_required: bool = False
    options: tuple[Option, ...] = ()
    shown_if: tuple[str, tuple[object, ...]] | None = None
    """Another field's name, and the values of it for which this field is shown and sent."""
    role: UserRole = UserRole.VIEWER
    """The lowest role that sees the field. The manager must reject its use by lower roles."""


def list_options(members: Iterable[enum.Enum]) -> tuple[Option, ...]:
    """Return the options for the members of an enum."""
    return tuple(str(member.value) for member in members)
